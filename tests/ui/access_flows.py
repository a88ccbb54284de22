"""The forms of the Access page."""
from agent_site import MASTER, Site
from browser import Browser
from faults import hold_requests, release_requests
from fleet_flows import sign_in


def a_token_form_loses_nothing(site: Site, browser: Browser) -> None:
    token = site.api("PUT", "/v1/acl/token", {"Description": "ci", "Policies": [{"Name": "global-management"}], "ExpirationTTL": "1h"})
    path = f"/v1/acl/token/{token['AccessorID']}"
    sign_in(site, browser, f"#/access/tokens/{token['AccessorID']}", MASTER)
    browser.sees("Edit")
    hold_requests(browser, "acl/token/")
    browser.press("Edit")
    browser.sees("Loading")
    assert "Save" not in browser.text()
    release_requests(browser, fail=True)
    hold_requests(browser, "acl/(policies|roles)")
    browser.type("[name=about]", " runner")

    # A live update renders the page again, and another client changes another field.
    site.register("web", "critical")
    browser.sees("(1)", "title")
    site.api("PUT", path, {**token, "ServiceIdentities": [{"ServiceName": "db"}]})
    browser.press("Save")
    browser.sees("ci runner", "h1")
    saved = site.api("GET", path)
    assert all(saved[field] == token[field] for field in ("Policies", "ExpirationTime", "SecretID")) and saved["ServiceIdentities"]
    release_requests(browser)

    browser.press("Edit")
    browser.type("[name=about]", " 2")
    site.api("PUT", path, {**saved, "Description": "theirs"})
    browser.press("Save")
    browser.sees("Description has changed")
    browser.press("Cancel")
    browser.answer("accept")


def a_token_gets_identities_and_the_longest_lifetime(site: Site, browser: Browser) -> None:
    sign_in(site, browser, "#/access/tokens/new", MASTER)
    browser.press("Add a service identity")
    browser.type("[name=ServiceName]", "web")
    browser.type("[name=Datacenters]", "dc1, dc2")
    browser.press("Add a node identity")
    browser.type("[name=NodeName]", "till")
    browser.click("[name=lives] option:last-child")
    for _ in browser.each_size():
        browser.assert_unclipped()
    browser.press("Create")
    browser.press("Done")
    for text in ("service web in dc1, dc2", "node till in dc1", "Expires on"):
        browser.sees(text)
    browser.press("Edit")
    browser.press("Remove")
    browser.press("Save")
    browser.sees("service web in dc1, dc2")
    assert "node till in" not in browser.text()
