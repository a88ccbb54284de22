"""Browser flows for the status that pages show: it must never look better than it is."""
import json
import signal

from agent_site import Site
from browser import Browser, until

TITLE = "return document.title"


def hung_agent_is_detected(site: Site, browser: Browser) -> None:
    """A stopped process keeps its connections open, so only a timeout can detect it."""
    site.register("web")
    browser.open(site.ui)
    browser.sees("No problems found", "h1")
    site.agent.send_signal(signal.SIGSTOP)
    try:
        # A blocking query alone would time out after 63 seconds.
        browser.sees("The agent is unreachable", ".lost", 45)
        browser.sees("The current status is unknown", "h1")
        until(lambda: browser.js(TITLE).startswith("(?)"))
    finally:
        site.agent.send_signal(signal.SIGCONT)
    browser.sees("No problems found", "h1", 45)
    assert not browser.text(".lost")


def failing_template_is_a_problem(site: Site, browser: Browser) -> None:
    template = {"contents": '{{ key "settings" | parseJSON }}', "destination": str(site.folder / "app.conf")}
    site.api("PUT", "/v1/kv/settings", b"not JSON")
    (site.folder / "config.json").write_text(json.dumps({"template": [template]}))
    site.api("PUT", "/v1/agent/reload")
    until(lambda: any(state["Error"] for state in site.api("GET", "/v1/agent/templates")))
    browser.open(site.ui)
    browser.sees("app.conf is failing", "h1")
    browser.sees("parseJSON", ".cause")
    until(lambda: browser.js(TITLE).startswith("(1)"))
    browser.click(".cause")
    browser.sees("parseJSON", "[aria-label=Templates]")

    site.register("web")
    site.api("PUT", "/v1/kv/settings", b"1")
    browser.press("Services")
    browser.sees("No problems found", "h1", 45)


def a_finding_is_a_problem(site: Site, browser: Browser) -> None:
    (site.folder / "config.json").write_text(json.dumps({"enable_debug": True}))
    site.api("PUT", "/v1/agent/reload")
    browser.open(site.ui)
    browser.sees("settings has a warning", "h1", 150)
    browser.click(".cause")
    browser.sees("Remedy: Remove the setting", "[aria-label=Findings]")


def instances_show_their_tags(site: Site, browser: Browser) -> None:
    tags = {5432: ["primary", "v16"], 5433: ["replica"], 5434: []}
    for port, own in tags.items():
        site.api("PUT", "/v1/agent/service/register", {"Name": "db", "ID": f"db-{port}", "Port": port, "Tags": own})
    browser.open(site.ui + "#/services/db")
    browser.sees("3 instances")
    shown = """return [...document.querySelectorAll('.instance > header')].map(header =>
        [header.querySelector('.copy').innerText, [...header.querySelectorAll('.tags i')].map(tag => tag.innerText)])"""
    assert {int(address.split(":")[1]): own for address, own in browser.js(shown)} == tags
