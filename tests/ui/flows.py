#!/usr/bin/env python3
"""What people do with the pages, done in a real browser. Needs chromium and chromedriver.

    tests/ui/flows.py path/to/lictor [flow...]
"""
import pathlib
import re
import sys
import tempfile
import time
import urllib.request

from browser import Browser, free_ports, until
from agent_site import DENY, MASTER, Site
from catalog_flows import (a_node_has_its_own_page, a_node_page_says_what_acls_hide,
                           instances_show_their_id_and_long_tags)
from access_flows import a_token_form_loses_nothing, a_token_gets_identities_and_the_longest_lifetime
from datacenter_flows import actions_stay_at_their_hub_or_site, actions_stay_in_their_datacenter
from draft_flows import an_edited_key_is_not_discarded_silently, an_edited_key_outlasts_the_session
from fleet_flows import (a_failure_after_a_complete_rollout_is_shown, devices_are_approved_replaced_and_rejected, failing_sites_are_grouped_by_cause,
                         rollouts_are_controlled, sites_that_wait_for_a_window_are_shown, the_first_site_is_invited, the_hold_after_a_restore_is_shown,
                         a_rollout_shows_its_changes)
from plots import measured_values_are_plotted
from site_plots import the_values_of_a_site_are_plotted_at_the_hub
from status_flows import a_finding_is_a_problem, failing_template_is_a_problem, hung_agent_is_detected, instances_show_their_tags

FROM_CHANGE_TO_SCREEN_S = 1.5
MANY_NODES_OPEN_S = 2
FILES_BYTES_MAX = 80 * 1024
LIBRARIES_BYTES_MAX = 10 * 1024
GATEWAYS = {"connect": {"gateways": True}}


def failure_appears_by_itself(site, browser):
    site.register("web")
    browser.open(site.ui)
    browser.sees("No problems found")
    site.tell("web", "critical", "connection refused")
    told = time.monotonic()
    browser.sees("web is failing", "h1")
    took = time.monotonic() - told
    assert took < FROM_CHANGE_TO_SCREEN_S, f"seen after {took:.2f} s"
    browser.sees("connection refused", ".cause")
    until(lambda: browser.js("return document.title").startswith("(1)"))
    browser.click(".cause")
    browser.sees("Discovery returns none of 1 instance")
    return f"seen after {took * 1000:.0f} ms"


def nothing_moves_under_the_finger(site, browser):
    check = {"Name": "check", "TTL": "1h", "Status": "passing"}
    for port in (1, 2, 3):
        site.api("PUT", "/v1/agent/service/register", {"Name": "web", "ID": f"web-{port}", "Port": port, "Check": check})
    browser.open(site.ui + "#/services/web")
    browser.sees("3 instances")
    places = "return [...document.querySelectorAll('.instance > header .copy')].map(one => one.innerText)"
    before = browser.js(places)
    browser.click(".instance .more")
    site.tell("web-3", "critical", "gone")
    browser.sees("2 of 3 instances")
    assert browser.js(places) == before
    assert browser.js("return document.querySelectorAll('.more[aria-expanded=true]').length") == 1, "what was open stays open"


def service_rests_for_a_reason(site, browser):
    site.register("web")
    browser.open(site.ui + "#/services/web")
    browser.click(".instance .more")
    browser.type("input[name=reason]", "new disk")
    browser.press("Begin maintenance")
    browser.sees("new disk", ".check")
    browser.sees("none of 1 instance")
    browser.press("End maintenance")
    browser.sees("Discovery returns 1 instance")


def text_stays_text(site, browser):
    evil = "<img src=x onerror=\"document.title='broken in'\"><script>document.title='broken in'</script>"
    site.register("odd", "critical", evil, Tags=[evil], Meta={"note": evil})
    site.api("PUT", "/v1/kv/odd%2F%3Cb%3E", evil.encode())
    for place, where in [("#/services", ".cause"), ("#/services/odd", ".check"), ("#/keys/odd/%3Cb%3E", ".value pre"), ("#/agent", ".said")]:
        browser.open(site.ui + place)
        browser.sees("<img src=x", where)
        assert browser.js("return document.title") != "broken in"


def key_is_made_changed_and_brought_back(site, browser):
    browser.open(site.ui + "#/keys")
    browser.press("New key")
    browser.type("input[required]", "app/../odd//name")
    browser.type("textarea", "one\ntwo\n")
    browser.press("Create")
    browser.sees("ends with a line break")
    browser.press("Edit")
    browser.type("textarea", "three")
    browser.sees("+ three", ".difference")
    browser.press("Save")
    until(lambda: site.api("GET", "/v1/kv/app%2F..%2Fodd%2F%2Fname?raw") == b"one\ntwo\nthree")
    browser.sees("three", ".value > pre")
    browser.press("Delete")
    browser.press("Undo")
    browser.sees("three", ".value > pre")


def nobody_is_overwritten(site, browser):
    flags = 18446744073709551557
    site.api("PUT", f"/v1/kv/shared?flags={flags}", b"a\nb\n")
    browser.open(site.ui + "#/keys/shared")
    browser.press("Edit")
    browser.type("textarea", "mine")
    site.api("PUT", f"/v1/kv/shared?flags={flags}", b"a\ntheirs\n")
    browser.sees("Another client changed this key")
    browser.sees("+ theirs", ".note")
    browser.press("Save")
    browser.sees("Not saved")
    assert site.api("GET", "/v1/kv/shared?raw") == b"a\ntheirs\n"
    browser.press("Keep mine")
    browser.press("Save")
    until(lambda: site.api("GET", "/v1/kv/shared?raw") == b"a\nb\nmine")
    assert site.api("GET", "/v1/kv/shared")[0]["Flags"] == flags, "what nobody changed stays"


def folder_is_copied_and_deleted_alone(site, browser):
    for number in range(20):
        site.api("PUT", f"/v1/kv/test/{number}", bytes([255, number]))
    site.api("PUT", "/v1/kv/test2/other", b"stays")
    browser.open(site.ui + "#/keys/test/")
    browser.press("Copy this folder")
    browser.clear(".note input")
    browser.type(".note input", "copy/of")
    browser.press("Copy 20 keys")
    until(lambda: browser.js("return location.hash") == "#/keys/copy/of/")
    assert site.api("GET", "/v1/kv/copy/of/7?raw") == bytes([255, 7])
    browser.open(site.ui + "#/keys/test/")
    browser.press("Delete this folder")
    browser.sees("cannot be undone")
    browser.press("Delete 20 keys")
    until(lambda: site.api("GET", "/v1/kv/?keys&separator=/") == ["copy/", "test2/"])


def token_stays_with_the_agent(site, browser):
    site.register("web")
    browser.open(site.ui)
    browser.sees("Sign in to")
    assert not re.search("web|harbour|1.8.7|dc1", browser.text()), "a visitor learns nothing"
    overview = "return fetch('../v1/internal/ui/overview', { headers: { 'X-Lictor-UI': '1' } }).then(answer => answer.text())"
    assert not re.search("web|harbour", browser.js(overview)), "not even names"
    browser.type("input[name=token]", "wrong")
    browser.press("Sign in")
    browser.sees("token is not valid")
    browser.clear("input[name=token]")
    browser.type("input[name=token]", MASTER)
    browser.press("Sign in")
    browser.sees("No problems found")
    assert browser.js("return document.cookie + JSON.stringify(localStorage) + JSON.stringify(sessionStorage)") == "{}{}"
    plain = "return fetch('../v1/agent/self').then(answer => answer.status)"
    assert browser.js(plain) == 403, "a cookie alone opens nothing"
    site.stop()
    site.start()  # which ends all sessions
    browser.sees("Sign in to")


def foreign_page_changes_nothing(site, browser):
    """From another port of the same host, which cookies do not tell apart."""
    other = Site(site.lictor, pathlib.Path(tempfile.mkdtemp(dir=site.folder)))
    try:
        browser.open(site.ui)
        browser.type("input[name=token]", MASTER)
        browser.press("Sign in")
        browser.sees("No services yet")
        browser.open(f"http://127.0.0.1:{other.http}/v1/agent/self")
        send = "return fetch(arguments[0], { credentials: 'include', ...arguments[1] }).then(() => 'sent', () => 'refused')"
        address = f"http://127.0.0.1:{site.http}/v1/kv/evil"
        assert browser.js(send, address, {"method": "PUT", "body": "x", "headers": {"X-Lictor-UI": "1"}}) == "refused"
        assert browser.js(send, address, {"method": "POST", "body": "x", "mode": "no-cors"}) == "sent"
        assert browser.js(send, address.replace("kv/evil", "operator/raft/transfer-leader"), {"method": "POST", "mode": "no-cors"}) == "sent"
        got = site.api("PUT", "/v1/txn", [{"KV": {"Verb": "get-or-empty", "Key": "evil"}}])
        assert got["Results"][0]["KV"]["Value"] is None, got
        assert "blocked by CORS" in str(browser.complaints())
    finally:
        other.stop()


def token_is_made_with_a_policy(site, browser):
    browser.open(site.ui + "#/access/policies")
    browser.type("input[name=token]", MASTER)
    browser.press("Sign in")
    browser.press("New policy")
    browser.type("input[name=name]", "app-config")
    browser.type("textarea", 'key_prefix "app/" {\n  policy = "write"\n}\nmesh = "read"\npeering = "read"\n'
                             'service "db" { policy = "read" intentions = "write" }')
    browser.press("Create")
    browser.sees("app-config", "h1")
    browser.open(site.ui + "#/access/tokens/new")
    browser.type("input[name=about]", "the build server")
    find = "return [...document.querySelectorAll('fieldset label')].find(one => one.innerText.includes('app-config'))"
    browser.call(f"element/{browser.element(find)}/click", {})
    browser.press("Create")
    browser.sees("shown only once")
    secret = browser.text(".note .copy").strip()
    browser.press("Done")
    browser.sees("Read and write keys with the prefix app/", ".words")
    for rule in ("Read mesh settings", "Read peerings", "Read and write the intentions of service db"):
        browser.sees(rule, ".words")
    site.token = secret
    site.api("PUT", "/v1/kv/app/x", b"1")
    site.token = MASTER
    browser.click(".back")
    browser.press("the build server")
    browser.press("Delete")
    browser.press("Delete")
    until(lambda: "the build server" not in str(site.api("GET", "/v1/acl/tokens")))


def browsers_follow_keys(site, browser):
    """Without the pages: `EventSource` alone, across a restart of the agent."""
    site.api("PUT", "/v1/kv/app/a", b"1")
    browser.open(f"http://127.0.0.1:{site.http}/v1/status/leader")
    browser.js("""window.keys = new Map();
        new EventSource('/v1/kv/app/?recurse').onmessage = ({ data }) => {
          const { Reset, Deleted, Changed } = JSON.parse(data);
          if (Reset) keys.clear();
          Deleted.forEach(key => keys.delete(key));
          Changed.forEach(({ Key, Value }) => keys.set(Key, atob(Value)));
        }""")
    has = lambda expected: until(lambda: browser.js("return Object.fromEntries(keys)") == expected)
    has({"app/a": "1"})
    site.api("PUT", "/v1/kv/app/b", b"2")
    has({"app/a": "1", "app/b": "2"})
    site.api("DELETE", "/v1/kv/app/a")
    has({"app/b": "2"})
    site.stop()
    site.start()
    site.api("PUT", "/v1/kv/app/c", b"3")
    has({"app/c": "3"})


def cluster_and_agent_are_shown(site, browser):
    site.register("web")
    browser.open(site.ui + "#/cluster")
    browser.sees("The only server is healthy", "h1")
    browser.sees("up to date")
    browser.sees("1 member")
    browser.click(".site a:nth-child(2)")
    browser.sees("a server in dc1")
    browser.sees("MiB of memory")
    site.register("logged")
    browser.sees("service=logged", ".log")


def rules_of_the_mesh_are_written(site, browser):
    site.api("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
    browser.open(site.ui)
    until(lambda: "Mesh" in browser.text())
    browser.open(site.ui + "#/mesh")
    browser.sees("No intentions yet")
    browser.type("input[name=source]", "web")
    browser.type("input[name=destination]", "db")
    browser.press("Add")
    browser.sees("web → db", ".rows")
    browser.press("Deny")
    browser.sees("denied", ".rows")
    assert site.api("GET", "/v1/connect/intentions/check?source=web&destination=db") == {"Allowed": False}
    browser.press("Remove")
    browser.press("Remove")
    browser.sees("No intentions yet")


def mesh_page_shows_traffic_and_warnings(site: Site, browser: Browser) -> None:
    [port] = free_ports(1)
    listener = {"Port": port, "Protocol": "http", "Services": [{"Name": "db", "Hosts": ["*"]}]}
    site.api("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http", "Mode": "transparent"})
    site.api("PUT", "/v1/config", {"Kind": "ingress-gateway", "Name": "gw", "Listeners": [listener]})
    site.api("PUT", "/v1/agent/service/register", {"Kind": "ingress-gateway", "Name": "gw", "Address": "127.0.0.1"})

    def request_fails() -> bool:
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{port}/").close()
        except OSError as error:
            return getattr(error, "code", None) == 503
        return False

    until(request_fails)
    browser.open(site.ui)
    until(lambda: "Mesh" in browser.text())
    browser.open(site.ui + "#/mesh")
    browser.sees("gw → db", "[aria-label=Traffic]")
    browser.sees("100% errors", "[aria-label=Traffic]")
    browser.sees("service-defaults/db: Mode has no effect")


def lost_agent_is_said_and_found_again(site, browser):
    site.register("web")
    browser.open(site.ui)
    browser.sees("No problems found")
    site.stop()
    browser.sees("The agent is unreachable")
    browser.sees("The current status is unknown", "h1")
    browser.sees("web", ".rows")  # what was known stays
    browser.element("return document.querySelector('.lost button')")
    site.start()
    # The page may have reconnected by itself, which removes the button.
    browser.js("document.querySelector('.lost button')?.click()")
    until(lambda: "is unreachable" not in browser.text())


def keyboard_is_enough(site, browser):
    site.register("alpha")
    site.register("beta")
    browser.open(site.ui)
    browser.sees("beta")
    browser.keys("/", "b", "e", "t")
    until(lambda: "alpha" not in browser.text(".rows"))
    while not browser.js("return document.activeElement.classList.contains('row')"):
        browser.keys("\ue004")
    browser.keys("\ue007")
    browser.sees("beta", "h1")
    assert browser.js("return document.activeElement.id") == "main"


def fits_small_screens(site, browser):
    long = "a-name-that-is-much-longer-than-any-phone-is-wide-in-your-hand"
    site.register(long, "critical", "x" * 400)
    site.api("PUT", f"/v1/kv/{long}", b"y" * 400)
    browser.size(320, 640)
    try:
        for place in ["#/services", f"#/services/{long}", "#/nodes", "#/keys", f"#/keys/{long}", "#/mesh", "#/cluster", "#/agent"]:
            browser.open(site.ui + place)
            until(lambda: browser.js("return document.querySelector('h1') && !document.querySelector('.waiting')"))
            wide = browser.js("return document.documentElement.scrollWidth")
            assert wide <= 320, f"{place} is {wide} wide"
    finally:
        browser.size(1280, 800)


def words_can_be_read(site, browser):
    """Every colour on every ground it stands on, by WCAG's formula, in both themes: text 4.5, shapes 3."""
    pairs = [(text, ground) for ground in ("paper", "panel") for text in ("ink", "soft", "failing", "accent")]
    pairs += [("ink", f"{state}-pale") for state in ("failing", "warning", "passing")]
    pairs += [("soft", "failing-pale"), ("soft", "warning-pale"), ("on", "accent")]
    states = ("failing", "warning", "passing", "maintenance")
    shapes = [(state, ground) for ground in ("paper", "panel", "warning-pale") for state in states]
    browser.open(site.ui)
    least = (99, "")
    for theme in ("light", "dark"):
        browser.js("document.documentElement.dataset.theme = arguments[0]", theme)
        colour = lambda name: browser.js("return getComputedStyle(document.documentElement).getPropertyValue('--' + arguments[0])", name).strip()
        for one, ground in pairs + shapes:
            ratio = contrast(colour(one), colour(ground))
            least = min(least, (ratio, f"{one} on {ground}, {theme}"))
            assert ratio >= (4.5 if (one, ground) in pairs else 3), f"{one} on {ground}, {theme}: {ratio:.1f}"
    return f"least: {least[0]:.1f}, {least[1]}"


def contrast(one, other):
    def luminance(colour):
        digits = re.sub("^#(.)(.)(.)$", r"#\1\1\2\2\3\3", colour)
        parts = [int(digits[at:at + 2], 16) / 255 for at in (1, 3, 5)]
        red, green, blue = [part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts]
        return 0.2126 * red + 0.7152 * green + 0.0722 * blue
    high, low = sorted((luminance(one), luminance(other)), reverse=True)
    return (high + 0.05) / (low + 0.05)


def many_nodes_open_quickly(site, browser):
    for node in range(300):
        services = [{"Service": {"Node": f"site-{node:03}", "Service": {"Service": f"service-{one}", "Port": 80}}} for one in range(8)]
        checks = [{"Check": {"Check": {"Node": f"site-{node:03}", "CheckID": f"c{one}", "Name": "answers", "ServiceID": f"service-{one}",
                                       "Status": "passing", "Output": "HTTP GET http://127.0.0.1/: 200 OK"}}} for one in range(8)]
        first = {"Node": {"Node": {"Node": f"site-{node:03}", "Address": f"10.1.{node // 100}.{node % 100}"}}}
        site.api("PUT", "/v1/txn", [{kind: {"Verb": "set", **what}} for one in [first, *services, *checks] for kind, what in one.items()])
    browser.open("about:blank")
    began = time.monotonic()
    browser.call("url", {"url": site.ui})
    browser.sees("8 services on 301 nodes")
    took = time.monotonic() - began
    assert took < MANY_NODES_OPEN_S, f"open after {took:.2f} s"
    sent = browser.js("return performance.getEntriesByType('resource').find(one => one.name.includes('overview')).encodedBodySize")
    return f"open after {took * 1000:.0f} ms, with {sent / 1024:.0f} KB"


def idle_page_is_quiet(site, browser):
    """After a page has loaded, it makes only blocking queries and three small polls every 10 seconds."""
    site.register("web")
    for place in ("#/services", "#/services/web", "#/keys"):
        browser.open(site.ui + place)
        until(lambda: browser.js("return document.querySelector('h1') && !document.querySelector('.waiting')"))
        asked = "return performance.getEntriesByType('resource').filter(one => one.initiatorType === 'fetch').length"
        count, quiet_since = browser.js(asked), time.monotonic()
        while time.monotonic() < quiet_since + 4:
            if browser.js(asked) != count:
                count, quiet_since = browser.js(asked), time.monotonic()
                assert count < 18, f"{place} goes on asking"
            time.sleep(0.2)


def files_are_small(site, browser):
    browser.open(site.ui)
    browser.sees("No services yet")
    names = browser.js("return performance.getEntriesByType('resource').filter(one => one.initiatorType !== 'fetch').map(one => one.name)")
    sizes = {}
    for name in {*names, site.ui}:
        with urllib.request.urlopen(name) as answer:
            assert "immutable" in answer.headers["Cache-Control"] or name == site.ui
            sizes[name] = len(answer.read())
    whole, libraries = sum(sizes.values()), sum(size for name, size in sizes.items() if "/vendor/" in name)
    assert whole < FILES_BYTES_MAX and libraries < LIBRARIES_BYTES_MAX, f"{whole} bytes, of them {libraries} of libraries"
    return f"{whole / 1024:.1f} KB, of them {libraries / 1024:.1f} of libraries"


OPEN = [failure_appears_by_itself, nothing_moves_under_the_finger, service_rests_for_a_reason, text_stays_text, key_is_made_changed_and_brought_back,
        nobody_is_overwritten, folder_is_copied_and_deleted_alone, browsers_follow_keys, rules_of_the_mesh_are_written, mesh_page_shows_traffic_and_warnings,
        cluster_and_agent_are_shown, lost_agent_is_said_and_found_again, keyboard_is_enough,
        fits_small_screens, words_can_be_read, many_nodes_open_quickly, idle_page_is_quiet, files_are_small,
        hung_agent_is_detected, failing_template_is_a_problem, instances_show_their_tags, failing_sites_are_grouped_by_cause,
        a_finding_is_a_problem,
        a_failure_after_a_complete_rollout_is_shown, sites_that_wait_for_a_window_are_shown, the_values_of_a_site_are_plotted_at_the_hub,
        instances_show_their_id_and_long_tags, a_node_has_its_own_page, a_rollout_shows_its_changes]
WITH_TOKENS = [token_stays_with_the_agent, foreign_page_changes_nothing, token_is_made_with_a_policy, measured_values_are_plotted,
               rollouts_are_controlled, devices_are_approved_replaced_and_rejected, the_hold_after_a_restore_is_shown, the_first_site_is_invited,
               a_node_page_says_what_acls_hide, an_edited_key_is_not_discarded_silently,
               an_edited_key_outlasts_the_session, a_token_form_loses_nothing, a_token_gets_identities_and_the_longest_lifetime,
               actions_stay_in_their_datacenter, actions_stay_at_their_hub_or_site]


def run(flow, lictor, browser, folder):
    """Whether a flow went well."""
    site = Site(lictor, folder, DENY if flow in WITH_TOKENS else GATEWAYS if flow is mesh_page_shows_traffic_and_warnings else None)
    name = flow.__name__.replace("_", " ")
    began = time.monotonic()
    try:
        browser.size(1280, 800)
        said = flow(site, browser)
        complaints = browser.complaints()
        assert not complaints, f"the console says {complaints}"
        print(f"ok      {name} ({time.monotonic() - began:.1f} s){f': {said}' if said else ''}", flush=True)
        return True
    except (AssertionError, OSError) as error:
        print(f"FAILED  {name}: {error}", flush=True)
        print(f"The page said:\n{browser.text()[:1000]}\n{browser.complaints()}", flush=True)
        return False
    finally:
        site.kill()


def main():
    lictor, chosen = sys.argv[1], sys.argv[2:]
    flows = [flow for flow in OPEN + WITH_TOKENS if not chosen or flow.__name__ in chosen]
    assert flows, f"no such flow: {chosen}"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        browser = Browser(folder)
        try:
            went_well = [run(flow, lictor, browser, pathlib.Path(tempfile.mkdtemp(dir=folder))) for flow in flows]
        finally:
            browser.end()
    sys.exit(not all(went_well))


if __name__ == "__main__":
    main()
