"""The applications on each node: they send requests to the local agent, and record every outcome."""

import base64
import collections
import functools
import itertools
import json
import os
import random
import socket
import struct
import time

from agents import REQUEST_ERRORS, REQUEST_SECONDS_MAX, expect, wait_for
from network import clock, in_background, say
from workload import HUB_UPSTREAM_PORT, LOCAL_UPSTREAM_PORT

DNS_PORT, NXDOMAIN = 8600, 3
KINDS = ("kv", "health", "dns", "mesh", "mesh to hub")

FailedRequest = collections.namedtuple("FailedRequest", "agent kind start end error")


class Ledger:
    """Writes a ring of keys, so that the state stays bounded, and verifies each value before it replaces it.

    Every acknowledged write is therefore verified once: a full turn of the ring later, or by `verify_all`. A write
    whose outcome is unknown may or may not appear. Check-and-set keeps such a write from replacing a later one.
    """

    def __init__(self, agent, name, keys, value_bytes=8, datacenter=None):
        self.agent, self.value_bytes, self.datacenter = agent, value_bytes, datacenter or agent.datacenter
        self.permitted = {f"load/{agent.name}/{name}/{number}": {None} for number in range(keys)}
        self.turn = itertools.cycle(self.permitted)
        self.acknowledged, self.losses = 0, []

    def read(self, key, reader):
        """Verifies the key at any agent of the datacenter, and returns its index."""
        path = f"/v1/kv/{key}?consistent&dc={self.datacenter.name}"
        status, body = reader.request("GET", path, token=reader.datacenter.tokens["app"])
        expect(status in (200, 404), f"read: {status} {body[:200].decode(errors='replace')}")
        entry = json.loads(body)[0] if status == 200 else None
        value = entry and base64.b64decode(entry["Value"] or "")
        if value not in self.permitted[key]:
            expected = [each and each[:24] for each in self.permitted[key]]
            self.losses.append(f"{reader.name} has {value and value[:24]} in {key}, instead of one of {expected}")
            self.permitted[key] = {value}
        return entry["ModifyIndex"] if entry else 0

    def write(self):
        key = next(self.turn)
        index = self.read(key, self.agent)
        value = b"%d:%s" % (self.acknowledged, base64.b64encode(os.urandom(self.value_bytes * 3 // 4)))
        self.permitted[key].add(value)
        path = f"kv/{key}?cas={index}&dc={self.datacenter.name}"
        is_written = self.agent.api("PUT", path, value, self.agent.datacenter.tokens["app"])
        expect(is_written, f"check-and-set of {key} at index {index} was rejected")
        self.permitted[key] = {value}
        self.acknowledged += 1
        self.read(key, self.agent)

    def verify_all(self):
        """Reads every key at every server, each of which answers from its own copy."""
        for server in self.datacenter.servers:
            for key in self.permitted:
                wait_for(f"a read of {key}", functools.partial(self.read, key, server))


class Client:
    """Sends one request of each kind in every interval. Each kind has a thread, so a slow one delays no other."""

    def __init__(self, agent, ledgers, interval):
        self.agent, self.ledgers, self.interval = agent, ledgers, interval
        self.requests = dict(zip(KINDS, (self.kv, self.health, self.dns, self.mesh, self.mesh_to_hub), strict=True))
        if agent.datacenter.name == "hub":
            del self.requests["mesh to hub"]
        self.sent, self.failures, self.threads, self.is_running = collections.Counter(), [], [], False
        self.last_success_start = dict.fromkeys(self.requests, 0)

    def start(self):
        """Starts to record once every kind of request works."""
        for kind, request in self.requests.items():
            wait_for(f"the first {kind} request at {self.agent.name}", request)
        self.is_running = True
        self.threads = [in_background(self.repeat, kind) for kind in self.requests]

    def repeat(self, kind):
        while self.is_running:
            start = time.monotonic()
            self.sent[kind] += 1
            try:
                self.requests[kind]()
                self.last_success_start[kind] = start
            except REQUEST_ERRORS as error:
                self.failures.append(FailedRequest(self.agent, kind, start, time.monotonic(), str(error)))
                with open(self.agent.log.with_name("failed-requests.log"), "a") as log:
                    log.write(f"{describe(self.failures[-1])}\n")
            time.sleep(self.interval * random.uniform(0.5, 1.5))

    def expect_success_since(self, moment, kinds=KINDS):
        self.agent.require_running()
        for kind in self.requests.keys() & kinds:
            errors = [failure.error for failure in self.failures if failure.kind == kind]
            expect(self.last_success_start[kind] > moment, f"{kind} at {self.agent.name}: {errors[-1:]}")

    def kv(self):
        for ledger in self.ledgers:
            ledger.write()

    def health(self):
        instances = self.agent.api("GET", "health/service/db?passing", token=self.agent.datacenter.tokens["app"])
        expect(instances, "no passing instance")

    def dns(self):
        resolve(self.agent, "db.service.consul")

    def mesh(self):
        self.through_upstream(LOCAL_UPSTREAM_PORT, self.agent.datacenter.name)

    def mesh_to_hub(self):
        self.through_upstream(HUB_UPSTREAM_PORT, "hub")

    def through_upstream(self, port, datacenter):
        status, body = self.agent.request("GET", "/", port=port)
        expect((status, body) == (200, datacenter.encode()), f"{status} {body[:200].decode(errors='replace').strip()}")


def resolve(agent, name, seconds=REQUEST_SECONDS_MAX):
    """Returns the DNS response to a question for an A record, which must have an answer."""
    labels = b"".join(bytes([len(label)]) + label for label in f"{name}.".encode().split(b"."))
    with agent.host.entered():
        resolver = socket.socket(type=socket.SOCK_DGRAM)
    with resolver:
        resolver.settimeout(seconds)
        resolver.connect(("127.0.0.1", DNS_PORT))
        resolver.send(struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack("!2H", 1, 1))
        response = resolver.recv(4096)
    _, flags, _, answers = struct.unpack_from("!4H", response)
    expect(flags & 15 != NXDOMAIN, "NXDOMAIN")
    expect(flags & 15 == 0 and answers, f"response code {flags & 15} with {answers} answers")
    return response


def failed_requests(clients):
    return sorted((failure for client in clients for failure in client.failures), key=lambda failure: failure.start)


def describe(failure):
    when = f"sent at {clock(failure.start)}, failed after {failure.end - failure.start:.1f} s"
    return f"{failure.kind} at {failure.agent.name}, {when}: {failure.error}"


def wait_for_success(clients, kinds=KINDS):
    """Returns once each client has completed a new request of each kind."""
    now = time.monotonic()
    for client in clients:
        wait_for("requests to succeed", functools.partial(client.expect_success_since, now, kinds))


def stop_and_verify(clients):
    """Stops the clients, and returns a problem for each acknowledged write that is or was missing."""
    for client in clients:
        client.is_running = False
    for thread in (thread for client in clients for thread in client.threads):
        thread.join()
    ledgers = [ledger for client in clients for ledger in client.ledgers]
    for ledger in ledgers:
        ledger.verify_all()
    losses = [f"lost write: {loss}" for ledger in ledgers for loss in ledger.losses]
    say(f"{sum(ledger.acknowledged for ledger in ledgers)} acknowledged writes, of which {len(losses)} are lost")
    return losses
