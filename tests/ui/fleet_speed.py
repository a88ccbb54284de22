#!/usr/bin/env python3
"""Measures how long the pages of a large hub take to open. The sites are the simulated ones of tests/bench.

    tests/ui/fleet_speed.py path/to/lictor path/to/bench [SITES[,SITES...]]

Each page is loaded several times with an empty browser cache. The browser's clock measures the time from the start of
the navigation until the first frame that shows the page's data. With several fleet sizes, the last table compares the
largest with the smallest.
"""
import contextlib
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time

from agent_site import Site
from browser import Browser, until
from fleet_sites import Sites

LOADS = 5
# The name of each page, its address, and an element that exists only after its data has arrived.
PAGES = [
    ("start page", "#/", ".cause"),
    ("fleet", "#/fleet", ".sites .row"),
    ("failing sites", "#/fleet?show=failing", ".sites .row"),
    ("search", "#/fleet?find=shop-42", ".sites .row"),
    ("site", "#/fleet/shop-10", ".facts"),
    ("rollout", "#/rollout", ".stages .row"),
    ("approvals", "#/approvals", ".empty"),
    ("cluster", "#/cluster", "[aria-label=Members]"),
]
OBSERVER = """new MutationObserver((_, observer) => {
  if (!document.querySelector(%r)) return;
  observer.disconnect();
  requestAnimationFrame(() => (window.shownAt = performance.now()));
}).observe(document, { childList: true, subtree: true })"""
API_BYTES = "return performance.getEntriesByType('resource').filter(one => one.initiatorType === 'fetch').reduce((sum, one) => sum + one.decodedBodySize, 0)"


def devtools(browser: Browser, command: str, **parameters: object) -> dict:
    return browser.call("goog/cdp/execute", {"cmd": command, "params": parameters})


def measure(browser: Browser, url: str, element: str) -> list[float]:
    """Returns the time of each load in milliseconds."""
    script = devtools(browser, "Page.addScriptToEvaluateOnNewDocument", source=OBSERVER % element)
    times = []
    for _ in range(LOADS):
        devtools(browser, "Network.clearBrowserCache")
        browser.open(url)
        times.append(until(lambda: browser.js("return window.shownAt"), 60))
    devtools(browser, "Page.removeScriptToEvaluateOnNewDocument", **script)
    return times


def check_paging(hub: Site, browser: Browser) -> None:
    """The browser tests have too few sites for a second page."""
    names = [site["Name"] for site in hub.api("GET", "/v1/sites?limit=100")]
    browser.open(hub.ui + "#/fleet")
    until(lambda: browser.text(".sites b").split() == names[:50])
    if len(names) > 50:
        browser.press("Next page")
        until(lambda: browser.text(".sites b").split() == names[50:])


def wait_for_sites(hub: Site, simulated: subprocess.Popen, count: int, revision: int) -> None:
    def have_applied() -> bool:
        time.sleep(1)
        assert simulated.poll() is None, "`bench serve-sites` has exited"
        return hub.api("GET", "/v1/sites/summary")["Revisions"].get(str(revision)) == count

    until(have_applied, 600)


def keys(value: int) -> str:
    return f"""assignment "base" {{
  keys "config/" {{ values = {{ version = "{value}" }} }}
  values "all" {{ interval = "5m" }}
}}"""


def measure_fleet(lictor: str, bench: str, count: int) -> dict[str, float]:
    """Prints the table for one fleet size, and returns the median time of each page."""
    medians = {}
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        hub = Site(lictor, folder, flags=["-datacenter=hub", "-log-level=warn"])
        stack.callback(hub.kill)
        sites = Sites(hub)
        invitation = hub.run("invite", "-site", f"-uses={count}", "-label=ring=1", "-label=country=de")
        revision = sites.apply(keys(1))
        simulated = stack.enter_context(subprocess.Popen([bench, "serve-sites", invitation, str(count)]))
        stack.callback(simulated.terminate)
        wait_for_sites(hub, simulated, count, revision)
        wait_for_sites(hub, simulated, (count + 9) // 10, sites.apply(keys(2), "-stages=10%,50%", "-wait=1h"))

        browser = Browser(folder)
        stack.callback(browser.end)
        summary = hub.api("GET", "/v1/sites/summary")
        print(f"\n{summary['Online']} sites online, {summary['Failing']} failing, with a rollout in progress\n")
        print("| Page | Median | Slowest | API responses |\n|---|---|---|---|")
        for name, address, element in PAGES:
            times = measure(browser, hub.ui + address, element)
            medians[name] = statistics.median(times)
            print(f"| {name} | {medians[name]:.0f} ms | {max(times):.0f} ms | {browser.js(API_BYTES) / 1024:.0f} KiB |", flush=True)
        check_paging(hub, browser)
    return medians


def main() -> None:
    lictor, bench = sys.argv[1:3]
    counts = sorted(map(int, sys.argv[3].split(","))) if len(sys.argv) > 3 else [5000]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = [measure_fleet(lictor, bench, count) for count in counts]
    if len(counts) > 1:
        print(f"\n| Page | {counts[0]} sites | {counts[-1]} sites | Ratio |\n|---|---|---|---|")
        for name, few in results[0].items():
            many = results[-1][name]
            print(f"| {name} | {few:.0f} ms | {many:.0f} ms | {many / few:.2f} |")


if __name__ == "__main__":
    main()
