"""Browser flows for the pages that show nodes and service instances."""
from agent_site import Site
from browser import Browser, until
from fleet_flows import MARKUP, sign_in, token_with

LONG_TAG = "traefik.http.routers.web.rule=" + "||".join(f"Host(`shop{number}.example.com`)" for number in range(6))


def instances_show_their_id_and_long_tags(site: Site, browser: Browser) -> None:
    ids = ["web-blue", "web_" + "0123456789" * 6]
    for one in ids:
        site.api("PUT", "/v1/agent/service/register", {"Name": "web", "ID": one, "Port": 80, "Tags": [LONG_TAG, "v2"]})
    for _ in browser.each_size():
        browser.open(site.ui)
        browser.sees("web", ".rows")
        browser.assert_unclipped()
        browser.press("web")
        for text in (*ids, LONG_TAG):
            browser.sees(text, ".instance")
        browser.assert_unclipped()


def register(site: Site, node: str, service: str, status: str = "passing", output: str = "") -> None:
    site.api("PUT", "/v1/catalog/register", {
        "Node": node, "Address": "127.0.0.1", "NodeMeta": {"rack": MARKUP},
        "Service": {"Service": service, "ID": f"{service}-a", "Port": 80, "Tags": [LONG_TAG]},
        "Checks": [{"Name": "disk", "Status": "passing", "Output": "41% used", "Notes": "Prune old images"},
                   {"Name": f"{service} port", "ServiceID": f"{service}-a", "Status": status, "Output": output}]})


def sees_states(browser: Browser, css: str, *states: str) -> None:
    script = "return [...document.querySelectorAll(arguments[0])].map(one => one.getAttribute('aria-label'))"
    until(lambda: browser.js(script, f"{css} .state") == list(states))


def a_node_has_its_own_page(site: Site, browser: Browser) -> None:
    for _ in browser.each_size():
        register(site, "worker-1", "web")
        browser.open(site.ui + "#/nodes")
        browser.sees("2 passing", ".headline")
        sees_states(browser, ".rows", "passing", "passing")

        register(site, "worker-10", "billing")
        session = site.api("PUT", "/v1/session/create", {"Node": "worker-1", "Name": "deploy", "NodeChecks": ["disk"]})
        browser.press("worker-1")
        for section, text in [("Node checks", "41% used"), ("Node checks", "Prune old images"), ("Services", "web-a"),
                              ("Sessions", session["ID"]), ("Metadata", MARKUP)]:
            browser.sees(text, f"[aria-label='{section}']")
        assert "billing" not in browser.text()
        sees_states(browser, "h1", "passing")
        register(site, "worker-1", "web", "critical", "connection refused")
        browser.sees("connection refused", ".check.failing")
        sees_states(browser, "h1", "failing")
        browser.assert_unclipped()

        browser.press("web")
        browser.sees("none of 1 instance")
        browser.press("worker-1")
        for node in ("worker-1", "worker-10"):
            site.api("PUT", "/v1/catalog/deregister", {"Node": node})
        browser.sees("This node is not in the catalog")
        browser.assert_unclipped()


def a_node_page_says_what_acls_hide(site: Site, browser: Browser) -> None:
    register(site, "worker-1", "web", "critical")
    sign_in(site, browser, "#/nodes/worker-1", token_with(site, "node", 'node "worker-1" { policy = "read" }'))
    browser.sees("hidden by ACLs", "[aria-label=Services]")
    browser.sees("do not have permission", "[aria-label=Sessions]")
    sees_states(browser, "h1", "unknown")
    for _ in browser.each_size():
        browser.assert_unclipped()
    browser.open(site.ui + "#/nodes/harbour")
    browser.sees("You do not have permission to read this node.")
