#!/usr/bin/env python3
"""Measures how a site is managed while stalled and slow visitors fill its uplink. Needs root.

A hub and a site run in two network namespaces. Their link has a limited rate, a round trip of 50 ms, and a queue that
holds 2 seconds of traffic. Half of the visitors stall, and the others read 1 KiB per second. Each scenario prints one
row, and the exit code is 1 if a scenario misses a target.
"""

import argparse
import contextlib
import ctypes
import http.client
import json
import os
import pathlib
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time

ADDRESSES = {"hub": "10.78.0.1", "site": "10.78.0.2"}
API_PORT, GATEWAY_PORT, SERVICE_PORT, SIDECAR_PORT = 8500, 8080, 9000, 21000
CLONE_NEWNET = 0x40000000
PAGE = b"p" * 20_000
ROLLOUT_BYTES = 256 << 10
WRITE_SECONDS_MAX, PAGE_SECONDS_MAX, ROLLOUT_SECONDS_MAX = 2, 10, 60
FAILED = float("inf")

# Who serves the visitors, and whether they upload. The visitors use the gateway of the other side.
DIRECTIONS = {"download": ("site", False), "upload": ("site", True), "from-site": ("hub", False)}


def wait_for(condition, seconds):
    """Returns the seconds until the condition holds, or FAILED."""
    start = time.monotonic()
    while time.monotonic() - start < seconds:
        with contextlib.suppress(OSError, http.client.HTTPException):
            if condition():
                return time.monotonic() - start
        time.sleep(0.1)
    return FAILED


def seconds_of(action):
    """Returns the duration of one successful attempt, or FAILED."""
    start = time.monotonic()
    with contextlib.suppress(OSError, http.client.HTTPException):
        if action():
            return time.monotonic() - start
    return FAILED


def in_background(work, *arguments):
    """Runs the work until it ends or its socket fails."""

    def run():
        with contextlib.suppress(OSError):
            work(*arguments)

    threading.Thread(target=run, daemon=True).start()


class Host:
    """A network namespace with one agent."""

    def __init__(self, name, folder, cleanup):
        self.name, self.folder, self.cleanup = name, folder, cleanup
        self.namespace = f"visitors-{name}-{os.getpid()}"
        self.binary = self.agent = None
        subprocess.run(["ip", "netns", "add", self.namespace], check=True)
        cleanup.callback(subprocess.run, ["ip", "netns", "delete", self.namespace])
        self.run("ip", "link", "set", "lo", "up", "mtu", "1500")
        # Small socket buffers let a stall reach the agents within seconds.
        self.run("sh", "-c", "echo 4096 16384 65536 | tee /proc/sys/net/ipv4/tcp_wmem /proc/sys/net/ipv4/tcp_rmem")

    def command(self, *words):
        return ["ip", "netns", "exec", self.namespace, *words]

    def run(self, *words, text=None):
        return subprocess.run(self.command(*words), input=text, check=True, stdout=subprocess.PIPE, text=True).stdout

    def enter(self):
        """Moves this thread, and the sockets that it opens from now on, into the namespace."""
        with open(f"/run/netns/{self.namespace}") as namespace:
            if ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) != 0:
                sys.exit(f"could not enter {self.namespace}")

    def start(self, binary, *more):
        self.binary = binary
        identity = [f"-node={self.name}", f"-datacenter={self.name}", f"-bind={ADDRESSES[self.name]}"]
        words = ["agent", "-server", "-bootstrap", f"-data-dir={self.folder / self.name}", *identity, *more]
        with open(self.folder / f"{self.name}.log", "w") as log:
            self.agent = subprocess.Popen(self.command(binary, *words), stdout=log, stderr=log)
        self.cleanup.enter_context(self.agent)
        self.cleanup.callback(self.agent.kill)
        if wait_for(lambda: self.request("PUT", "/v1/kv/ready", b"1") == b"true", 30) == FAILED:
            sys.exit((self.folder / f"{self.name}.log").read_text())

    def request(self, method, path, body=None, port=API_PORT):
        self.enter()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PAGE_SECONDS_MAX)) as connection:
            connection.request(method, path, body)
            return connection.getresponse().read().strip()

    def write_config_entry(self, **entry):
        self.run(self.binary, "config", "write", "-", text=json.dumps(entry))

    def heap_mib(self):
        status = pathlib.Path(f"/proc/{self.agent.pid}/status").read_text()
        return int(status.split("RssAnon:")[1].split()[0]) / 1024


def connect_hosts(hub, site, rate, transport, cleanup):
    weather = [sys.executable, pathlib.Path(__file__).with_name("weather.py"), hub.namespace, site.namespace, "25", "0"]
    link = cleanup.enter_context(subprocess.Popen(weather, stdout=subprocess.PIPE))
    cleanup.callback(link.kill)
    link.stdout.readline()
    for number, host in enumerate((hub, site), 1):
        other = ADDRESSES["site" if host is hub else "hub"]
        shaping = ["tbf", "rate", rate, "burst", "8k", "latency", "2s"]
        host.run("tc", "qdisc", "add", "dev", f"far{number}-{link.pid}", "root", *shaping)
        # As behind a NAT, a proxy cannot connect directly when a tunnel is refused.
        host.run("ip", "rule", "add", "to", other, "ipproto", "tcp", "dport", str(SIDECAR_PORT), "prohibit")
    if transport == "tcp":
        hub.run("ip", "rule", "add", "to", ADDRESSES["site"], "ipproto", "udp", "blackhole")


def start_agents(hub, site, server, options):
    """Connects the site, and lets the other side's gateway reach the service on `server`."""
    service = f'service {{ name = "camera" port = {SERVICE_PORT} connect {{ sidecar_service {{}} }} }}'
    gateway = 'service { name = "front" kind = "ingress-gateway" address = "127.0.0.1" }'

    def role(host):
        return "-hcl=connect { sidecars = true gateways = true } " + (service if host is server else gateway)

    hub.start(options.lictor, role(hub))
    invitation = hub.run(hub.binary, "invite", "-site").splitlines()[0]
    site.start(options.site or options.lictor, role(site), f"-retry-join-wan={invitation}")
    if server is hub:
        rules = 'service_prefix "camera" { policy = "read" } node_prefix "" { policy = "read" }'
        hub.request("PUT", "/v1/sites/policy/camera", json.dumps({"Rules": rules}))
    front = site if server is hub else hub
    for host, name in ((server, "camera"), (front, "camera"), (front, "remote")):
        host.write_config_entry(Kind="service-defaults", Name=name, Protocol="http")
    redirect = {"Service": "camera", "Datacenter": server.name}
    front.write_config_entry(Kind="service-resolver", Name="remote", Redirect=redirect)
    listener = {"Port": GATEWAY_PORT, "Protocol": "http", "Services": [{"Name": "remote", "Hosts": ["*"]}]}
    front.write_config_entry(Kind="ingress-gateway", Name="front", Listeners=[listener])
    return front


def send_forever(connection):
    while True:
        connection.sendall(bytes(16 << 10))


def read_slowly(connection):
    while connection.recv(1024):
        time.sleep(1)


def serve(listener, sockets):
    """Serves the page and an endless video, and accepts uploads slowly or not at all."""

    def respond(connection):
        request = connection.recv(4096)
        if request.startswith(b"GET /video"):
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000000\r\n\r\n")
            send_forever(connection)
        elif request.startswith(b"PUT /slow"):
            read_slowly(connection)
        elif request.startswith(b"GET / "):
            connection.sendall(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(PAGE) + PAGE)

    while True:
        sockets.append(listener.accept()[0])
        in_background(respond, sockets[-1])


def visit(is_upload, is_slow):
    connection = socket.create_connection(("127.0.0.1", GATEWAY_PORT))
    if is_upload:
        path = b"/slow" if is_slow else b"/stalled"
        connection.sendall(b"PUT %s HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000000000\r\n\r\n" % path)
        in_background(send_forever, connection)
    else:
        connection.sendall(b"GET /video HTTP/1.1\r\nHost: a\r\n\r\n")
        if is_slow:
            in_background(read_slowly, connection)
    return connection


def roll_out(hub, site, folder):
    """Returns the seconds until the site has a new revision."""
    files = folder / "fleet" / "files"
    files.mkdir(parents=True)
    (files / "blob").write_bytes(content := b"<" + os.urandom(ROLLOUT_BYTES) + b">")
    (files.parent / "fleet.hcl").write_text('assignment "all" {\n keys "new/" { source = "files" }\n}\n')
    hub.run(hub.binary, "fleet", "apply", str(files.parent))
    return wait_for(lambda: site.request("GET", "/v1/kv/new/blob?raw") == content, ROLLOUT_SECONDS_MAX)


def measure(transport, direction, options, cleanup):
    """Runs one scenario. Returns whether it met the targets."""
    folder = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    hub, site = Host("hub", folder, cleanup), Host("site", folder, cleanup)
    connect_hosts(hub, site, options.rate, transport, cleanup)
    server_name, is_upload = DIRECTIONS[direction]
    server = hub if server_name == "hub" else site
    front = start_agents(hub, site, server, options)
    server.enter()
    sockets = [socket.create_server(("127.0.0.1", SERVICE_PORT), backlog=1024)]
    cleanup.callback(lambda: [each.close() for each in sockets])
    in_background(serve, sockets[0], sockets)

    def page():
        return front.request("GET", "/", port=GATEWAY_PORT) == PAGE

    def write():
        return hub.request("PUT", "/v1/kv/price?dc=site", b"7") == b"true"

    if wait_for(page, 60) == FAILED:
        sys.exit("the page does not load without visitors:\n" + (folder / f"{front.name}.log").read_text())
    heaps_before = hub.heap_mib(), site.heap_mib()
    for number in range(options.visitors):
        sockets.append(visit(is_upload, is_slow=number % 2 == 1))
        time.sleep(0.02)
    writes, pages, end = [], [], time.monotonic() + options.seconds
    while time.monotonic() < end:
        pages.append(seconds_of(page))
        for _ in range(4):
            writes.append(seconds_of(write))
            time.sleep(0.5)
    rollout = roll_out(hub, site, folder)
    print(
        f"| {transport} | {direction} | {statistics.median(writes):.2f} s | {max(writes):.2f} s | {max(pages):.1f} s "
        f"| {rollout:.1f} s | {hub.heap_mib() - heaps_before[0]:.0f} MiB | {site.heap_mib() - heaps_before[1]:.0f} MiB |",
        flush=True,
    )
    return max(writes) < WRITE_SECONDS_MAX and max(pages) < PAGE_SECONDS_MAX and rollout != FAILED


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lictor", help="the binary of the hub, and by default of the site")
    parser.add_argument("--site", help="another binary for the site")
    parser.add_argument("--visitors", type=int, default=200)
    parser.add_argument("--rate", default="1mbit", help="the rate in each direction, as tc spells it")
    parser.add_argument("--seconds", type=int, default=30, help="how long to measure writes and pages")
    parser.add_argument("--transports", nargs="+", choices=["quic", "tcp"], default=["quic", "tcp"])
    parser.add_argument("--directions", nargs="+", choices=DIRECTIONS, default=list(DIRECTIONS))
    options, results = parser.parse_args(), []
    print("| Transport | Visitors | Median write | Slowest write | Slowest page | Rollout | Hub memory | Site memory |")
    print("|---|---|---|---|---|---|---|---|", flush=True)
    for transport in options.transports:
        for direction in options.directions:
            with contextlib.ExitStack() as cleanup:
                results.append(measure(transport, direction, options, cleanup))
    sys.exit(0 if all(results) else 1)


main()
