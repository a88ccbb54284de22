"""Browser flows for the fleet pages. Each uses the flow's agent as a hub, and connects real sites to it."""
import itertools
import json
import re
import time

from agent_site import MASTER, Site
from browser import Browser, until
from fleet_sites import Sites, closed_port, service

MARKUP = "<img src=x onerror=\"document.title='broken in'\">"
TAB, ENTER = "\ue004", "\ue007"
# Reports are paced, and a rejected device retries with a backoff.
SLOW_S = 90


def sees_sites(browser: Browser, *names: str) -> None:
    until(lambda: browser.text(".sites b").split() == list(names))


def assert_fits_phone(browser: Browser) -> None:
    browser.size(320, 640)
    width = browser.js("return document.documentElement.scrollWidth")
    browser.size(1280, 800)
    assert width <= 320, f"{browser.js('return location.hash')} is {width} pixels wide"


def press_by_keyboard(browser: Browser, text: str) -> None:
    """Moves the focus to the next element whose first line is the text, and presses Enter."""
    for _ in range(40):
        if browser.js("return document.activeElement.matches('a, button') && document.activeElement.innerText.trim().split('\\n')[0]") == text:
            browser.keys(ENTER)
            return
        browser.keys(TAB)
    raise AssertionError(f"the keyboard cannot reach {text!r}")


def sign_in(hub: Site, browser: Browser, page: str, token: str) -> None:
    browser.open(hub.ui + page)
    browser.type("input[name=token]", token)
    browser.press("Sign in")


def switch_token(browser: Browser, token: str) -> None:
    browser.press("Sign out")
    browser.type("input[name=token]", token)
    browser.press("Sign in")


def token_with(hub: Site, name: str, rules: str) -> str:
    hub.api("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    return hub.api("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})["SecretID"]


def the_first_site_is_invited(hub: Site, browser: Browser) -> None:
    def invitation_status(body: dict, has_page_key: bool) -> int:
        return browser.js("""
            const [body, hasPageKey] = arguments;
            const headers = { 'X-Lictor-UI': 'signed-in' };
            return import(document.querySelector('link[href$="page-key.js"]').href).then(async ({ pageKey }) => {
              if (hasPageKey) headers['X-Lictor-UI-Key'] = await pageKey();
              return (await fetch('../v1/operator/invitation', { method: 'PUT', headers, body })).status;
            })""", json.dumps(body), has_page_key)

    sign_in(hub, browser, "", token_with(hub, "operator", 'operator = "write"'))
    browser.press("Fleet")
    browser.sees("lictor invite -site", "pre")
    assert not browser.text("main button"), "inviting also requires acl:write"

    switch_token(browser, MASTER)
    browser.type("input[name=site]", "shop-1; reboot")
    assert not browser.js("return document.querySelector('main form').checkValidity()"), "the name goes into a command"
    browser.clear("input[name=site]")
    browser.type("input[name=site]", "shop-1")
    browser.press("Create invitation")
    command = until(lambda: browser.text(".copy").strip())
    match = re.fullmatch(r"lictor init -start -join=([\w.:-]+) -datacenter=shop-1", command)
    assert match, command
    assert_fits_phone(browser)

    refused = [({"Site": True}, False), ({}, True), ({"Server": True}, True), ({"Wan": True}, True)]
    assert [invitation_status(*request) for request in refused] == [403] * len(refused)
    [invitation] = hub.api("GET", "/v1/operator/invitations")
    assert (invitation["Kind"], invitation["Names"], invitation["Uses"]) == ("site", "shop-1", 1)
    # Only a hub's page requests the rollout.
    until(lambda: browser.js("return performance.getEntriesByType('resource').some(one => one.name.includes('/fleet/rollout'))"))
    assert browser.text(".copy").strip() == command, "the command stays when the datacenter becomes a hub"
    with Sites(hub) as sites:
        sites.start("shop-1", match[1])
        browser.sees("shop-1", ".sites b", SLOW_S)


def failing_sites_are_grouped_by_cause(hub: Site, browser: Browser) -> None:
    with Sites(hub) as sites:
        first, second = sites.invite("-label=ring=0"), sites.invite("-label=ring=1")
        shops = [sites.start("shop-1"), sites.start("shop-2"), sites.start("depot")]
        for shop, invitation, status in zip(shops, (first, second, second), ("critical", "critical", "warning")):
            shop.register("till", status, MARKUP + "x" * 100)
            # Only the first report of a connection is sent without a delay.
            until(lambda shop=shop, status=status: shop.api("GET", f"/v1/health/state/{status}"))
            shop.run("join", "-wan", invitation)
        browser.open(hub.ui)
        browser.sees("2 sites are failing", "h1", SLOW_S)
        browser.press("Fleet")
        browser.sees("till is failing at 2 sites", ".cause h2")
        browser.sees("<img src=x", ".cause pre", SLOW_S)
        sees_sites(browser, "depot", "shop-1", "shop-2")
        assert_fits_phone(browser)
        browser.click(".cause")
        sees_sites(browser, "shop-1", "shop-2")
        browser.press("Show all")
        browser.press("1 site has a warning")
        sees_sites(browser, "depot")
        browser.press("All")
        browser.keys("/", *"ring=1")
        sees_sites(browser, "depot", "shop-2")
        browser.keys(*" shop")
        sees_sites(browser, "shop-2")
        press_by_keyboard(browser, "shop-2")
        check_site_page(shops[1], browser)

        browser.press("Fleet")
        browser.press("History")
        browser.sees("site joined", ".history")
        assert_fits_phone(browser)
        browser.press("depot")
        browser.sees("Events about site depot", ".filter")
        until(lambda: "shop-1" not in browser.text(".history"))

        shops[2].agent.terminate()
        browser.press("Fleet")
        browser.sees("1 site is offline", "h1", SLOW_S)
        browser.press("1 site is offline")
        sees_sites(browser, "depot")
        browser.press("depot")
        browser.sees("Offline for", ".headline")
        assert "Metrics" not in browser.text("main")


def check_site_page(site: Site, browser: Browser) -> None:
    browser.sees("<img src=x", "[aria-label=Problems]", SLOW_S)
    assert not browser.js("return document.querySelector('main img')"), "a report became markup"
    version = site.api("GET", "/v1/agent/self")["Config"]["LictorVersion"]
    for fact in (" s ago", f"lictor {version}", "Clock skew"):
        browser.sees(fact, ".facts")
    browser.sees("ring=1", ".headline")
    assert_fits_phone(browser)
    browser.press("Metrics")
    browser.sees("runtime.sys_bytes", ".metrics")
    assert_fits_phone(browser)
    browser.press("Log")
    # The stream opens some time after the click, and has only later lines.
    numbers = itertools.count()
    until(lambda: site.register(f"logged-{next(numbers)}") or "service=logged" in browser.text(".log"))
    browser.press("Node logs")
    browser.sees("site connection established", "[aria-label='Node logs']")
    assert_fits_phone(browser)
    browser.press("Report")
    browser.press("till")
    browser.sees("Discovery returns none of 1 instance")
    assert browser.js("return document.querySelector('.site select').value") == "shop-2"


def rollouts_are_controlled(hub: Site, browser: Browser) -> None:
    def phase() -> str:
        return hub.api("GET", "/v1/fleet/rollout")["Rollout"]["Phase"]

    with Sites(hub) as sites, closed_port() as wrong_port:
        sites.start("shop-1", sites.invite("-label=ring=0"))
        sites.start("shop-2", sites.invite("-label=ring=1"))
        sites.wait_for(2, sites.apply(service("till", hub.http)))
        bad = sites.apply(service("till", wrong_port, "v2"), "-stages=ring=0", "-wait=1s", "-on-failure=halt")
        sign_in(hub, browser, "#/fleet", token_with(hub, "observer", 'operator = "read"'))
        browser.sees(f"the rollout of revision {bad} has halted", "h1", SLOW_S)
        browser.sees(f"till is failing at 1 site since revision {bad}", ".cause h2")
        browser.click(".rollout")
        browser.sees("1 failed", ".stages")
        browser.sees("failed in stage 1 (ring=0); shop-1", ".note")
        browser.sees("not started", ".stages")
        browser.sees("till", "[aria-label='Failed sites'] .said")
        browser.sees("could not be loaded. Permission denied", ".changes")
        assert not browser.text("main button"), "a token without write access is offered an action"

        switch_token(browser, MASTER)
        browser.sees("Undo", "main button")
        browser.sees("changed service till", ".changes")
        assert_fits_phone(browser)
        browser.press("Undo")
        browser.press("Undo")
        browser.sees("was undone", "h1")
        assert phase() == "undone"

        good = sites.apply(service("till", hub.http, "v3"), "-stages=ring=0", "-wait=1h")
        browser.sees(f"revision {good} is running", "h1")
        browser.sees("1 healthy", ".stages", SLOW_S)
        press_by_keyboard(browser, "Pause")
        browser.sees("is paused", "h1")
        assert phase() == "paused"
        browser.press("Resume")
        browser.sees("is running", "h1")
        assert phase() == "running"


def a_rollout_shows_its_changes(hub: Site, browser: Browser) -> None:
    def keys(ring: int, values: str) -> str:
        return f"""assignment "base" {{
          sites = {{ ring = "{ring}" }}
          keys "app/" {{ values = {{ same = "1", {values} }} }}
        }}"""

    with Sites(hub) as sites:
        sites.invite()
        sites.apply(keys(0, 'old = "1", password = "hunter1"') + service("till", hub.http))
        browser.open(hub.ui + "#/rollout")
        browser.sees("added service till", ".changes")
        added = ", ".join(f'zone{number} = "1"' for number in range(9))
        sites.apply(keys(1, f'password = "hunter2", {added}') + service("till", hub.http, "v2"), f"-message={MARKUP}")
        browser.press("Show 2 more changes")
        for _ in browser.each_size():
            for text in (MARKUP, "added key app/zone8", "changed key app/password", "removed key app/old",
                         "changed service till", "from sites with ring=0 to sites with ring=1"):
                browser.sees(text, ".changes")
            assert not re.search("hunter|app/same", browser.text())
            browser.assert_unclipped()


def a_failure_after_a_complete_rollout_is_shown(hub: Site, browser: Browser) -> None:
    with Sites(hub) as sites, closed_port() as wrong_port:
        sites.start("shop-1", sites.invite())
        sites.wait_for(1, sites.apply(service("till", hub.http)))
        browser.open(hub.ui + "#/rollout")
        browser.sees("is complete", "h1")
        bad = sites.apply(service("till", wrong_port, "v2"))
        browser.sees(f"revision {bad} is complete, but 1 site has failed", "h1", SLOW_S)
        browser.sees("till is failing", "[aria-label='Failures after the rollout']")
        assert_fits_phone(browser)
        browser.press("Services")
        browser.sees(f"revision {bad} has failed at 1 site", "h1")
        browser.press("Fleet")
        browser.press("History")
        browser.sees("site failed after the rollout", ".history")


def sites_that_wait_for_a_window_are_shown(hub: Site, browser: Browser) -> None:
    with Sites(hub) as sites:
        sites.start("shop-1", sites.invite("-label=tz=UTC"))
        sites.wait_for(1, sites.apply(service("till", hub.http)))
        start, end = (f"{(time.gmtime().tm_hour + hours) % 24:02}:30" for hours in (6, 7))
        hub.run("site", "window", "write", f"-start={start}", f"-end={end}", "-time-zone-label=tz", "nights")
        waiting = sites.apply(service("till", hub.http, "v2"))
        browser.open(hub.ui + "#/fleet")
        browser.sees("1 site waits for its maintenance window. The next window opens", ".rollout")
        browser.click(".rollout")
        browser.sees("1 site waits", ".note")
        assert_fits_phone(browser)
        browser.press("Show sites")
        browser.sees("waits for window nights", ".sites")
        browser.press("shop-1")
        browser.sees(f"Revision {waiting} waits for the maintenance window nights", ".note")

        hub.run("site", "label", "shop-1", "tz=Nowhere")
        browser.sees("The maintenance window nights cannot open", ".note")
        browser.press("Fleet")
        browser.sees("The maintenance window of 1 site cannot open", "h1")


def the_hold_after_a_restore_is_shown(hub: Site, browser: Browser) -> None:
    with Sites(hub) as sites:
        sites.start("shop-1", sites.invite())
        saved = sites.apply(service("till", hub.http))
        sites.wait_for(1, saved)
        backup = str(hub.folder / "backup.snap")
        hub.run("snapshot", "save", backup)
        current = sites.apply(service("till", hub.http, "v2"))
        sites.wait_for(1, current)
        hub.run("snapshot", "restore", backup)
        sign_in(hub, browser, "#/fleet", MASTER)
        browser.sees("Delivery is on hold", "h1", SLOW_S)
        assert "is complete" not in browser.text("main")
        browser.click(".hold a")
        browser.sees(f"lictor rollout confirm {saved}", ".note")
        browser.sees(f"online, reported revision {current}", "[aria-label='Sites that would change']", SLOW_S)
        assert not browser.text("main button"), "an action is offered that the hold forbids"
        assert_fits_phone(browser)
        browser.press("shop-1")
        browser.sees("on hold", ".facts")

        hub.run("rollout", "confirm", str(saved))
        browser.press("Fleet")
        browser.sees(f"revision {saved} is complete", ".rollout")


def devices_are_approved_replaced_and_rejected(hub: Site, browser: Browser) -> None:
    def pending_device(name: str) -> str:
        sites.start(name, invitation)
        [site] = until(lambda: hub.api("GET", f"/v1/sites?status=pending&search={name}"), SLOW_S)
        return site["Pending"][0]["Fingerprint"]

    def decide(fingerprint: str, action: str) -> dict:
        browser.sees(fingerprint, ".device .facts")
        browser.press(action)
        assert_fits_phone(browser)
        browser.press(action)
        browser.sees("No device is waiting")
        return hub.api("GET", "/v1/site/shop-1")

    with Sites(hub) as sites:
        invitation = sites.invite("-approve")
        first = pending_device("shop-1")
        sign_in(hub, browser, "#/fleet", token_with(hub, "operator", 'operator = "write"'))
        browser.press("1 device awaits approval")
        browser.sees("Reject", ".device button")
        assert "Approve" not in browser.text(".device button"), "approving also requires acl:write"

        switch_token(browser, MASTER)
        assert decide(first, "Approve")["Device"]["Fingerprint"] == first
        second = pending_device("shop-1")
        browser.sees(first, ".device .note")
        assert decide(second, "Replace")["Device"]["Fingerprint"] == second
        third = pending_device("shop-1")
        site = decide(third, "Reject")
        assert site["Device"]["Fingerprint"] == second and third not in json.dumps(site)
