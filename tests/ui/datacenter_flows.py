"""An action changes only the datacenter or site on whose page it began."""
import contextlib
from collections.abc import Iterator

from agent_site import DENY, MASTER, Site
from browser import Browser, until
from faults import end_fault, hold_requests, release_requests
from fleet_flows import SLOW_S, sign_in
from fleet_sites import Sites

TOKEN = "11111111-1111-4111-8111-111111111111"
# A step is the label of a button, or a selector with the text to type. The last step writes.
ACTIONS = [
    ("keys/?new=1", [("form input", "created"), "Create"]),
    ("keys/text?", ["Edit", ("textarea", "more"), "Save"]),
    ("keys/text?", ["Delete"]),
    ("keys/undone?", ["Delete", "Undo"]),
    ("keys/binary?", [("input[type=file]", __file__)]),
    ("keys/prices/?", ["Copy this folder", (".note input", "../copy"), "Copy 20 keys"]),
    ("keys/old/?", ["Delete this folder", "Delete 20 keys"]),
    ("keys/lock?", ["Release lock", "Release lock"]),
    ("nodes/harbour?", ["Invalidate", "Invalidate"]),
    ("services/lost?", ["0 checks passing", "Remove", "Remove"]),
    ("mesh?", [("[name=source]", "web"), ("[name=destination]", "db"), "Add"]),
    ("mesh?", ["Deny"]),
    ("mesh?", ["Remove", "Remove"]),
    ("access/policies/new?", [("[name=name]", "made"), "Create"]),
    ("access/roles/new?", [("[name=name]", "made"), "Create"]),
    ("access/tokens/new?", ["Create"]),
    (f"access/tokens/{TOKEN}?", ["Edit", ("[name=about]", "edited"), "Save"]),
    (f"access/tokens/{TOKEN}?", ["Delete", "Delete"]),
]
MAINTENANCE = ("services/web?", ["2 checks passing", "Begin maintenance"])
STATE = ["kv/?recurse", "session/list", "catalog/services", "agent/checks", "connect/intentions", "acl/policies", "acl/roles", "acl/tokens"]


def fill(site: Site) -> None:
    site.register("web")
    for key in ["text", "undone", *(f"{folder}/{number}" for folder in ("prices", "old") for number in range(20))]:
        site.api("PUT", f"/v1/kv/{key}", b"1")
    site.api("PUT", "/v1/kv/binary", b"\xff\x00")
    sessions = [site.api("PUT", "/v1/session/create", {"Name": "job", "Checks": []})["ID"] for _ in range(2)]
    site.api("PUT", f"/v1/kv/lock?acquire={sessions[0]}", b"1")
    site.api("PUT", "/v1/acl/token", {"AccessorID": TOKEN})
    until(lambda: "web" in site.api("GET", "/v1/catalog/services"))


def add_unreachable_instance(site: Site) -> None:
    check = {"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "critical"}
    # The leader removes any other node that gossip does not know.
    check["Notes"] = "Imported from Consul. The status is frozen until this node runs lictor."
    site.api("PUT", "/v1/catalog/register", {"Node": "away", "Address": "127.0.0.9", "Service": {"Service": "lost"}, "Check": check})


def state_of(site: Site) -> list:
    return [site.api("GET", f"/v1/{path}") for path in STATE]


def do(browser: Browser, step: str | tuple[str, str]) -> None:
    if isinstance(step, str):
        browser.press(step)
    else:
        browser.type(*step)


def go(browser: Browser, address: str) -> None:
    browser.js("window.confirm = () => true; location.hash = arguments[0]", f"#/{address}")


def try_action(browser: Browser, action: tuple, target: tuple[str, Site], other: tuple[str, Site], fail: bool) -> None:
    """Opens the other datacenter while the write is on its way."""
    (page, steps), (name, site), (other_name, other_site) = action, target, other
    if "lost" in page:
        add_unreachable_instance(site)
        add_unreachable_instance(other_site)
    if "undone" in page:
        site.api("PUT", "/v1/kv/undone", b"1")
    untouched = state_of(other_site)
    go(browser, f"{page}&dc={name}")
    for step in steps[:-1]:
        do(browser, step)
    if steps[-1] in ("Undo", "Delete", "Remove", "Release lock", "Invalidate", "Delete 20 keys"):
        browser.sees(name, ".toast" if steps[-1] == "Undo" else "main")
    before = state_of(site)
    hold_requests(browser)
    do(browser, steps[-1])
    go(browser, f"nodes?dc={other_name}")
    until(lambda: browser.js("return document.querySelector('.site select, .site small').value ?? 'dc1'") == other_name)
    release_requests(browser, fail, lasts=fail)
    if fail:
        browser.sees(f"in {name} was not confirmed", ".lost")
        browser.press("Dismiss")
        assert state_of(site) == before
        end_fault(browser)
    else:
        keys = len(before[0]) + {"Copy 20 keys": 20, "Delete 20 keys": -20}.get(steps[-1], 0)
        until(lambda: (now := state_of(site)) != before and abs(len(now[0]) - keys) <= (keys == len(before[0])))
    assert state_of(other_site) == untouched, "the other datacenter has changed"
    assert browser.js("return location.hash") == f"#/nodes?dc={other_name}", "the action has redirected the user"
    for one in (site, other_site):
        one.api("PUT", "/v1/catalog/deregister", {"Node": "away"})


@contextlib.contextmanager
def second_datacenter(first: Site, browser: Browser, *flags: str) -> Iterator[Site]:
    """dc2, with the same names as dc1 and with its own ACLs."""
    def is_connected() -> bool:
        with contextlib.suppress(AssertionError):
            return bool(first.api("GET", "/v1/catalog/nodes?dc=dc2"))

    with Sites(first) as sites:
        second = sites.start("dc2", first.run("invite", *flags), DENY)
        until(is_connected, SLOW_S)
        fill(first)
        fill(second)
        sign_in(first, browser, "#/services/web?dc=dc2", MASTER)
        browser.sees("web.service.dc2.consul")
        yield second


def try_every_action(first: Site, second: Site, browser: Browser) -> None:
    browser.press("2 checks passing")
    browser.sees("run on harbour in dc2")
    assert "Begin maintenance" not in browser.text()
    go(browser, "cluster?dc=dc2")
    browser.sees("Only the agents of dc2")
    assert not browser.text("[aria-label=Members]")
    own, remote = ("dc1", first), ("dc2", second)
    cases = [(action, *pair) for action in ACTIONS for pair in ((remote, own), (own, remote))]
    for action, target, other in [*cases, (MAINTENANCE, own, remote)]:
        for fail in (True, False):
            try:
                try_action(browser, action, target, other, fail)
            except AssertionError as error:
                raise AssertionError(f"{action} in {target[0]}, {fail=}: {error}") from error


def actions_stay_in_their_datacenter(first: Site, browser: Browser) -> None:
    with second_datacenter(first, browser, "-wan", "-no-replication") as second:
        try_every_action(first, second, browser)
        go(browser, "services?dc=dc2")
        browser.sees("No problems found")
        second.kill()
        browser.open(first.ui + "#/services?dc=dc2")
        browser.sees("dc2 is unreachable", ".lost", SLOW_S)
        go(browser, "access")
        browser.sees("New token")
        assert not browser.text(".lost")


def actions_stay_at_their_hub_or_site(hub: Site, browser: Browser) -> None:
    with second_datacenter(hub, browser, "-site") as site:
        try_every_action(hub, site, browser)
