#!/usr/bin/env python3
"""A small site to look at: one server, five clients, services that come and go. Everything is on loopback.

    tests/ui/demo.py path/to/lictor          starts the agents, then plays until it is interrupted

The pages are those of the tree: edit a file in agent/endpoints/ui, and load the page again.
"""
import json
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

SITE = {  # node: (address, {service: (port, tags, check's name, what it says while it passes)})
    "harbour-7": ("127.0.0.1", {
        "postgres": (5432, ["primary"], "accepts connections", "127.0.0.1:5432 accepted after 1 ms"),
        "mqtt": (1883, [], "answers a ping", "PINGRESP after 2 ms"),
        "cold-store": (502, ["modbus"], "temperature", "register 40001: 4.2 °C"),
        "backup": (0, [], "last backup", "3 h ago, 1.2 GB"),
        "orders": (8081, ["v2.14"], "GET /health", "HTTP GET http://127.0.0.1:8081/health: 200 OK")}),
    "till-1": ("127.0.0.21", {"till": (8080, ["v2.14"], "GET /health", "HTTP GET http://127.0.0.1:8080/health: 200 OK"),
                              "label-printer": (9100, ["zebra"], "paper and ribbon", "ready")}),
    "till-2": ("127.0.0.22", {"till": (8080, ["v2.14"], "GET /health", "HTTP GET http://127.0.0.1:8080/health: 200 OK"),
                              "card-reader": (8443, [], "terminal", "paired, firmware 4.1")}),
    "till-3": ("127.0.0.23", {"till": (8080, ["v2.13"], "GET /health", "HTTP GET http://127.0.0.1:8080/health: 200 OK"),
                              "label-printer": (9100, ["zebra"], "paper and ribbon", "ready")}),
    "gate": ("127.0.0.24", {"camera": (554, ["rtsp"], "stream", "25 frames/s"),
                            "plate-reader": (8090, [], "GET /", "HTTP GET http://127.0.0.1:8090/: 200 OK")}),
    "office": ("127.0.0.25", {"postgres": (5432, ["replica"], "accepts connections", "127.0.0.1:5432 accepted after 2 ms"),
                              "camera": (554, ["rtsp"], "stream", "25 frames/s")}),
}
KEYS = {
    "till/settings.json": '{\n  "currency": "EUR",\n  "receipt": { "copies": 1, "footer": "Thank you" },\n  "timeout_s": 30,\n  "vat": [7, 19]\n}\n',
    "till/features/loyalty": "on", "till/features/self-checkout": "off",
    "cold-store/limit": "7.0", "cold-store/alarm/mail": "night@harbour.example\n",
    "gate/opening-hours": "mon-fri 05:30-22:00\nsat 06:00-20:00\n",
    "service/orders/leader": "till-1", "lictor/plugins/modbus": "sha256:5a1c0f",
}
PAGES = pathlib.Path(__file__).parents[2] / "agent/endpoints/ui"
STORY = [  # minute, node, service, status, output
    (2, "till-3", "label-printer", "warning", "ribbon at 4 %"),
    (4, "office", "postgres", "critical", "dial tcp 127.0.0.1:5432: connect: connection refused"),
    (6, "office", "postgres", "passing", None),
    (7, "gate", "plate-reader", "critical", "Get \"http://127.0.0.1:8090/\": context deadline exceeded"),
    (8, "gate", "plate-reader", "passing", None),
    (9, "harbour-7", "cold-store", "warning", "register 40001: 7.6 °C, the limit is 7.0 °C"),
    (12, "gate", "plate-reader", "critical", "Get \"http://127.0.0.1:8090/\": context deadline exceeded"),
    (13, "gate", "plate-reader", "passing", None),
    (15, "till-3", "label-printer", "critical", "out of labels since 14:02\nhead open: no\nribbon at 1 %"),
    (18, "office", "postgres", "critical", "dial tcp 127.0.0.1:5432: connect: connection refused"),
]


def call(address, method, path, body=None, **query):
    url = f"http://{address}:23500{path}" + ("?" + urllib.parse.urlencode(query) if query else "")
    data = body.encode() if isinstance(body, str) else json.dumps(body).encode() if isinstance(body, dict) else body
    request = urllib.request.Request(url, method=method, data=data)
    with urllib.request.urlopen(request, timeout=10) as answer:
        return answer.read()


def tell(node, service, status, output):
    address, services = SITE[node]
    call(address, "PUT", f"/v1/agent/check/update/service:{service}", {"Status": status, "Output": output or services[service][3]})


def until_it_answers(address):
    while True:
        try:
            if len(call(address, "GET", "/v1/status/leader")) > 2:
                return
        except OSError:
            time.sleep(0.1)


def main():
    lictor, folder = sys.argv[1], pathlib.Path(tempfile.mkdtemp(prefix="site."))
    agents = []
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for node, (address, services) in SITE.items():
            own = ["-dev", f"-ui-dir={PAGES}"] if node == "harbour-7" else [f"-data-dir={folder / node}", "-retry-join=127.0.0.1"]
            ports = ["-http-port=23500", "-dns-port=23600", "-server-port=23300", "-serf-lan-port=23301", "-serf-wan-port=23302"]
            log = open(folder / f"{node}.log", "w")
            command = [lictor, "agent", *own, f"-node={node}", f"-bind={address}", f"-client={address}", *ports]
            agents.append(subprocess.Popen(command, stdout=log, stderr=log))
            until_it_answers(address)
            for service, (port, tags, check, output) in services.items():
                check = {"Name": check, "TTL": "24h", "Status": "passing"}
                call(address, "PUT", "/v1/agent/service/register", {"Name": service, "Port": port, "Tags": tags, "Check": check})
                tell(node, service, "passing", output)
        for key, value in KEYS.items():
            call("127.0.0.1", "PUT", f"/v1/kv/{key}", value)
        call("127.0.0.1", "PUT", "/v1/kv/till/logo.png", bytes([137, 80, 78, 71, 13, 10, 26, 10]) + bytes(range(90)))
        print(f"http://127.0.0.1:23500/ui/ has the site; logs are in {folder}", flush=True)
        started = time.monotonic()
        for minute, node, service, status, output in STORY:
            time.sleep(max(0, started + minute * 60 - time.monotonic()))
            tell(node, service, status, output)
        while True:
            time.sleep(60)
    except KeyboardInterrupt:
        pass
    finally:
        for agent in agents:
            agent.terminate()


if __name__ == "__main__":
    main()
