"""The device's main job: it is a site of a hub, runs a plugin check, answers DNS and renders a template."""

import json
import socket
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from lab import LICTOR, http, run, start, until, write
from machine import DEVICE, HOST, Machine

HUB = "127.0.0.1"
RENDERED = "/etc/haproxy/price"
TILL_QUESTION = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x04till\x07service\x06consul\0\0\x01\0\x01"

INSTALL = """
dpkg --force-depends --install /lictor.deb
install -d -o lictor /etc/haproxy
install -D -m 644 -t /etc/systemd/system/lictor.service.d /usr/share/lictor/systemd/templates.conf
systemctl daemon-reload
"""


class Till(BaseHTTPRequestHandler):
    """The service that the plugin checks."""

    requests = 0

    def do_GET(self) -> None:
        Till.requests += 1
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def acl(token: str) -> dict[str, Any]:
    return {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": token, "default": token}}


class Site:
    """Starts a hub on the host, and configures the device as the only server of its site `shop`."""

    def __init__(self) -> None:
        server = {"server": True, "bootstrap_expect": 1, "bind_addr": HUB}
        hub = {"datacenter": "hub", "data_dir": "hub", "wan": {"addresses": [HOST]}, "acl": acl(str(uuid.uuid4()))}
        start("hub", LICTOR, "agent", "-config-file", write("hub.json", server | hub))
        invitation = until("an invitation", lambda: run(LICTOR, "invite", "-site")).splitlines()[0]
        self.config: dict[str, Any] = server | {
            "bind_addr": "10.0.2.15",
            "client_addr": "0.0.0.0",
            "datacenter": "shop",
            "node_name": "device",
            "profile": "edge",
            "retry_join_wan": [invitation],
            "acl": acl(str(uuid.uuid4())),
        }

    def api(self, method: str, path: str, body: object = None) -> Any:
        return http(method, f"http://{DEVICE}:8500/v1/{path}", body)

    def via_hub(self, method: str, path: str, body: object = None) -> Any:
        return http(method, f"http://{HUB}:8500/v1/{path}{'&' if '?' in path else '?'}dc=shop", body)

    def reported_problems(self) -> list[str]:
        report = http("GET", f"http://{HUB}:8500/v1/site/shop")["Report"]
        return [problem["Name"] for problem in report["Problems"]]


class Shop(Site):
    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.machine, self.price = machine, "1"
        till = ThreadingHTTPServer((HUB, 0), Till)
        threading.Thread(target=till.serve_forever, daemon=True).start()
        url = f"http://{HOST}:{till.server_port}/"
        # Emulated plugins need more CPU time than real ones.
        plugin = {"bundled": True, "allow": {"urls": [url]}, "limits": {"cpu": "20s", "wall": "60s"}}
        check = {"plugin": "http-json", "interval": "2s", "timeout": "60s", "config": {"url": url}}
        self.config |= {
            "enable_local_script_checks": True,
            "plugin": {"http-json": plugin},
            "service": {"name": "till", "port": 80, "check": check},
            "template": [{"contents": '{{ key "price" }}', "destination": RENDERED}],
        }

    def install(self) -> None:
        self.machine.shell(INSTALL)
        self.machine.write("/etc/lictor.d/shop.json", json.dumps(self.config))
        self.machine.shell("systemctl enable --now lictor; sync")

    def change_price(self) -> None:
        self.price = str(int(self.price) + 1)
        until("a write from the hub", lambda: self.via_hub("PUT", "kv/price", self.price))

    def expect_job(self) -> None:
        checked = Till.requests
        until("a run of the plugin", lambda: Till.requests > checked)
        until("a passing check", lambda: self.api("GET", "agent/checks")["service:till"]["Status"] == "passing")
        until("the service in DNS", resolves_till)
        until("a read from the hub", lambda: self.via_hub("GET", "kv/price?raw") == self.price)
        until("the template", lambda: self.machine.shell(f"cat {RENDERED}") == self.price)
        restarts = self.machine.shell("systemctl show --value -p NRestarts lictor")
        assert restarts == "0", f"systemd has restarted the agent {restarts} times"


def resolves_till() -> bool:
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        client.sendto(TILL_QUESTION, (DEVICE, 8600))
        return client.recv(512)[7] == 1
