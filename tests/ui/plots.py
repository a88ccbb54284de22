"""The browser flow for plots of measured values. It needs the `http-json` plugin from `just plugins`."""
import http.server
import json
import pathlib
import threading

from agent_site import DENY, MASTER, Site
from browser import Browser, until

PLOT_NAMES = "return [...document.querySelectorAll('.plots svg[role=img]')].map(plot => plot.getAttribute('aria-label'))"


class Sensor(http.server.ThreadingHTTPServer):
    """A device that reports one number as JSON."""

    def __init__(self, value: float | None) -> None:
        super().__init__(("127.0.0.1", 0), SensorRequest)
        self.value = value
        self.url = f"http://127.0.0.1:{self.server_port}/"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class SensorRequest(http.server.BaseHTTPRequestHandler):
    server: Sensor

    def do_GET(self) -> None:
        body = json.dumps({"level": self.server.value}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def add_plugin_check(site: Site, sensor: Sensor) -> None:
    component = pathlib.Path(site.lictor).resolve().parent.parent / "plugins/wasm32-wasip2/release/http_json.wasm"
    assert component.exists(), f"{component} is missing: run `just plugins`"
    plugin = {"path": str(component), "allow": {"urls": [sensor.url]}, "limits": {"cpu": "2s"}}
    (site.folder / "config.json").write_text(json.dumps({**DENY, "plugin": {"json": plugin}}))
    site.api("PUT", "/v1/agent/reload")
    config = {"url": sensor.url, "pointer": "/level", "critical_above": 50}
    check = {"CheckID": "level/1 & 2", "Name": "Water level", "Plugin": "json", "Config": config, "Interval": "1s"}
    site.api("PUT", "/v1/agent/service/register", {"Name": "tank", "Check": check})


def sees_plot(browser: Browser, description: str) -> None:
    """Waits for a plot whose accessible name starts with the description."""
    until(lambda: any(name.startswith(f"Plot of value: {description}") for name in browser.js(PLOT_NAMES)), 60)


def measured_values_are_plotted(site: Site, browser: Browser) -> None:
    with Sensor(60) as sensor:
        try:
            add_plugin_check(site, sensor)
            remote = {"Name": "Remote level", "ServiceID": "tank", "Status": "critical", "Type": "plugin"}
            site.api("PUT", "/v1/catalog/register", {"Node": "pier", "Address": "127.0.0.1", "Service": {"Service": "tank"}, "Check": remote})
            browser.open(site.ui + "#/services/tank")
            browser.type("input[name=token]", MASTER)
            browser.press("Sign in")
            sees_plot(browser, "now 60, steady at 60, last ")
            browser.sees("open the web UI of the agent on pier", ".plots")
            sensor.value = 72.5
            sees_plot(browser, "now 72.5, 60 to 72.5, last ")
            browser.sees("60 to 72.5", ".plots footer")
            sensor.value = None
            browser.size(320, 640)
            for page in ("#/services/tank", "#/agent"):
                browser.open(site.ui + page)
                browser.element("return document.querySelector('.plots')")
                sees_plot(browser, "now no value, 60 to 72.5, last ")
                assert browser.js("return document.documentElement.scrollWidth") <= 320, f"{page} is wider than a phone"
        finally:
            browser.size(1280, 800)
            sensor.shutdown()
