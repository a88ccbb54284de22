#!/usr/bin/env python3
"""Worsens one condition at a time until three secured servers stop writing or failing over. Needs root.

Exits with 1 if lictor stops earlier than Consul, or within its operating range.
"""

import argparse
import base64
import concurrent.futures
import dataclasses
import functools
import itertools
import json
import os
import pathlib
import signal
import sys
import time
from collections.abc import Callable
from typing import TypeVar

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "fleet"))

from agents import REQUEST_ERRORS, Agent, Datacenter, expect, wait_for
from conditions import (
    MILD,
    UNLIMITED,
    Conditions,
    Link,
    link_pairs,
    remove_cgroups,
    slow_down,
)
from network import Failure, run, run_isolated, say

T = TypeVar("T")

PROGRAMS = ("lictor", "consul")
SERVER_LIMITS = Conditions(round_trip_ms=300, bandwidth_kbit=1000, loss_percent=5, flush_ms=1000, cpu_percent=10)
CLIENT_LIMITS = dataclasses.replace(SERVER_LIMITS, round_trip_ms=2000, bandwidth_kbit=64, loss_percent=10)
SETTLE_SECONDS, LADDER_STEP_SECONDS, COMBINED_STEP_SECONDS, GOSSIP_SECONDS = 10, 90, 180, 90
WRITES, SMALL_BYTES, LARGEST_BYTES = 3, 100, 512 << 10
ALIVE = 1


@dataclasses.dataclass(frozen=True)
class Ladder:
    """Increasingly bad values for one field of `Conditions`."""

    field: str
    unit: str
    rungs: tuple[float, ...]
    value_bytes: int = SMALL_BYTES

    def rungs_in_range(self) -> int:
        return self.rungs.index(getattr(SERVER_LIMITS, self.field)) + 1

    def describe(self, passed: int) -> str:
        return f"{self.rungs[passed - 1]:g}{self.unit}" if passed else "none"


LADDERS = {
    "round-trip": Ladder("round_trip_ms", " ms", (20, 300, 1000, 2000, 4000, 8000)),
    "bandwidth": Ladder("bandwidth_kbit", " kbit/s", (10_000, 1000, 256, 64, 16), value_bytes=16 << 10),
    "loss": Ladder("loss_percent", "%", (1, 5, 15, 30, 50)),
    "flush": Ladder("flush_ms", " ms", (20, 300, 1000, 2000, 4000, 8000)),
    "cpu": Ladder("cpu_percent", "% of a core", (10, 3, 1, 0.3, 0.1)),
}


class Cluster:
    """Three servers, and the steps that test them. Both programs get the same configuration and requests."""

    lan_numbers = itertools.count(1)

    def __init__(self, name: str, binary: str, directory: pathlib.Path, conditions: Conditions) -> None:
        self.binary, self.directory, self.conditions = binary, directory, conditions
        self.datacenter = Datacenter(name, next(self.lan_numbers), 3, 0, directory)
        self.servers: list[Agent] = self.datacenter.servers
        self.gossip_key = base64.b64encode(os.urandom(32)).decode()
        self.deadline, self.errors, self.snapshot = 0.0, list[str](), b""

    def form(self) -> None:
        """Elects the first leader without limits, and then applies the conditions."""
        links = link_pairs(self.servers, UNLIMITED)
        for server in self.servers:
            self.start(server, UNLIMITED)
        for server in self.servers:
            server.wait_until_ready()
        wait_for(f"{self.datacenter.name} to be healthy", self.datacenter.expect_healthy)
        for link in links:
            link.conditions = self.conditions
        for server in self.servers:
            slow_down(server, self.conditions)
        time.sleep(SETTLE_SECONDS)

    def start(self, agent: Agent, conditions: Conditions) -> None:
        token = self.datacenter.tokens["management"]
        identity = self.directory / f"dc1-{'server' if agent.is_server else 'client'}-consul-0"
        agent.configure(
            "node",
            node_name=agent.name,
            primary_datacenter="dc1",
            server=agent.is_server,
            bootstrap_expect=3 if agent in self.servers[:3] else 0,
            bind_addr=agent.host.address,
            data_dir=str(agent.data),
            retry_join=[server.host.address for server in self.servers if server is not agent],
            disable_update_check=True,
            encrypt=self.gossip_key,
            acl={"enabled": True, "default_policy": "deny", "tokens": {"master": token, "agent": token}},
            ca_file=str(self.directory / "consul-agent-ca.pem"),
            cert_file=f"{identity}.pem",
            key_file=f"{identity}-key.pem",
            **dict.fromkeys(("verify_incoming", "verify_outgoing", "verify_server_hostname"), True),
        )
        agent.binary = self.binary
        agent.start()
        slow_down(agent, conditions)

    def stop(self) -> None:
        for agent in self.datacenter.agents:
            if agent.process:
                agent.process.kill()

    def passes(self, name: str, step: Callable[[], object], seconds: float) -> bool:
        """Runs a step and prints its result."""
        start, problem = time.monotonic(), ""
        self.deadline, self.errors = start + seconds, []
        try:
            step()
        except (Failure, *REQUEST_ERRORS) as error:
            problem = f": {error}"
        result = f"{'FAILED' if problem else 'ok':6} {time.monotonic() - start:5.1f} s, {len(self.errors)} retries"
        say(f"{self.datacenter.name:23} {name:18} {result}{problem}")
        return not problem

    def retry(self, attempt: Callable[[], T]) -> T:
        while True:
            try:
                return attempt()
            except REQUEST_ERRORS as error:
                self.errors.append(str(error).strip())
            if time.monotonic() + 1 > self.deadline:
                # The last error is often only the deadline.
                raise Failure("; then ".join(dict.fromkeys(self.errors[-2:])))
            time.sleep(0.5)

    def request(self, agent: Agent, method: str, path: str, body: bytes = b"", wanted: bytes | None = None) -> bytes:
        """Retries until the request succeeds. Only the step's deadline interrupts a slow attempt."""

        def attempt() -> bytes:
            agent.require_running()
            token, seconds = self.datacenter.tokens["management"], max(0.001, self.deadline - time.monotonic())
            status, response = agent.request(method, f"/v1/{path}", body or None, token, seconds=seconds)
            expect(status == 200 and wanted in (None, response), f"{method} {path}: {status} {response[:120]!r}")
            return bytes(response)

        return self.retry(attempt)

    def follower(self) -> Agent:
        leader = self.retry(self.datacenter.leader)
        return next(server for server in self.servers if server.process and server is not leader)

    def write(self, size_bytes: int = SMALL_BYTES, count: int = WRITES, agent: Agent | None = None) -> None:
        """Writes through the agent or a follower, and reads the last value back."""
        agent = agent or self.follower()
        for _ in range(count):
            value = os.urandom(size_bytes)
            self.request(agent, "PUT", f"kv/{size_bytes}", value, b"true")
        expect(self.request(agent, "GET", f"kv/{size_bytes}?raw&consistent") == value, "an acknowledged write is lost")

    def fail_over(self) -> None:
        self.retry(self.datacenter.leader).stop(signal.SIGKILL)
        for server in self.servers:
            if server.process:
                self.request(server, "PUT", "kv/failover", b"1", b"true")

    def lock(self) -> None:
        put = functools.partial(self.request, self.follower(), "PUT")
        holder, rival = (json.loads(put("session/create", b'{"TTL": "60s"}'))["ID"] for _ in range(2))
        put(f"kv/lock?acquire={holder}", wanted=b"true")
        expect(put(f"kv/lock?acquire={rival}") == b"false", "two sessions acquired the lock")
        put(f"session/renew/{holder}")
        put(f"kv/lock?release={holder}")
        put(f"kv/lock?acquire={rival}", wanted=b"true")

    def catch_up(self) -> None:
        killed, value = [server for server in self.servers if not server.process], os.urandom(128 << 10)
        expect(killed, "no server was killed")
        try:
            self.request(self.retry(self.datacenter.leader), "PUT", "kv/missed", value, b"true")
        finally:
            self.start(killed[0], self.conditions)
        self.request(killed[0], "GET", "kv/missed?raw&stale", wanted=value)
        self.wait_for_vote(killed[0])

    def add_server(self) -> None:
        server = Agent(self.datacenter, 4, True, self.directory)
        for peer in self.servers:
            Link([server], [peer], self.conditions)
        self.servers.append(server)
        self.datacenter.agents.append(server)
        self.start(server, self.conditions)
        self.wait_for_vote(server)

    def wait_for_vote(self, server: Agent) -> None:
        def attempt() -> None:
            peers = json.loads(self.request(server, "GET", "operator/raft/configuration"))["Servers"]
            expect(any(peer["Node"] == server.name and peer["Voter"] for peer in peers), "the server is not a voter")

        self.retry(attempt)

    def save(self) -> None:
        self.request(self.follower(), "PUT", "kv/snapshot", b"saved", b"true")
        self.snapshot = self.request(self.follower(), "GET", "snapshot")

    def restore(self) -> None:
        expect(self.snapshot, "no snapshot was saved")
        self.request(self.follower(), "PUT", "kv/snapshot", b"changed", b"true")
        for server in self.servers:
            self.request(server, "GET", "kv/snapshot?raw&stale", wanted=b"changed")
        self.request(self.follower(), "PUT", "snapshot", self.snapshot)
        for server in self.servers:
            self.request(server, "GET", "kv/snapshot?raw&stale", wanted=b"saved")
        self.write(count=1)

    def add_client(self, client: Agent, conditions: Conditions) -> None:
        Link([client], self.servers, conditions)
        self.datacenter.agents.append(client)
        self.start(client, conditions)
        self.retry(lambda: self.expect_alive(client))

    def watch_gossip(self, client: Agent) -> None:
        end = time.monotonic() + GOSSIP_SECONDS
        while time.monotonic() < end:
            self.expect_alive(client)
            time.sleep(0.5)

    def expect_alive(self, client: Agent) -> None:
        for server in self.servers:
            states = {each["Name"]: each["Status"] for each in json.loads(self.request(server, "GET", "agent/members"))}
            expect(states.get(client.name) == ALIVE, f"{server.name} does not list the client as alive")


def climb(options: argparse.Namespace, directory: pathlib.Path, condition: str, program: str) -> int:
    """Returns the number of rungs before the first failure. Each rung has a new cluster."""
    ladder = LADDERS[condition]
    for passed, rung in enumerate(ladder.rungs):
        name = f"{program}-{condition}-{rung:g}".replace(".", "p")
        cluster = Cluster(name, getattr(options, program), directory, Conditions(**{ladder.field: rung}))
        cluster.form()
        steps = ("writes", functools.partial(cluster.write, ladder.value_bytes)), ("failover", cluster.fail_over)
        works = all(cluster.passes(*step, LADDER_STEP_SECONDS) for step in steps)
        cluster.stop()
        if not works:
            return passed
    return len(ladder.rungs)


def compare(options: argparse.Namespace, directory: pathlib.Path) -> list[str]:
    cases = list(itertools.product(options.conditions, options.programs))
    pool = concurrent.futures.ThreadPoolExecutor(len(cases))
    passed = dict(zip(cases, pool.map(lambda case: climb(options, directory, *case), cases), strict=True))
    problems, rows = [], [["Worst rung passed", "operating range", *options.programs, "last rung"]]
    for condition in options.conditions:
        ladder, results = LADDERS[condition], {program: passed[condition, program] for program in options.programs}
        rows.append([condition, *map(ladder.describe, (ladder.rungs_in_range(), *results.values(), len(ladder.rungs)))])
        targets = {"within its range": ladder.rungs_in_range(), "earlier than Consul": results.get("consul", 0)}
        if missed := [text for text, rungs in targets.items() if results.get("lictor", rungs) < rungs]:
            problems.append(f"{condition}: lictor stops {' and '.join(missed)}")
    for row in rows:
        say("".join(f"{cell:19}" for cell in row).rstrip())
    return problems


def combine(options: argparse.Namespace, directory: pathlib.Path, program: str) -> list[str]:
    """Runs every step with all limits at once. Only lictor's failures are problems."""
    server_limits, client_limits = (MILD, MILD) if options.combined == "mild" else (SERVER_LIMITS, CLIENT_LIMITS)
    cluster = Cluster(program, getattr(options, program), directory, server_limits)
    client = Agent(cluster.datacenter, 5, False, directory)
    steps: dict[str, Callable[[], None]] = {
        "small writes": cluster.write,
        "lock": cluster.lock,
        "512 KiB value": lambda: cluster.write(LARGEST_BYTES, count=1),
        "failover": cluster.fail_over,
        "catch-up": cluster.catch_up,
        "new voter": cluster.add_server,
        "snapshot save": cluster.save,
        "snapshot restore": cluster.restore,
        "client joins": lambda: cluster.add_client(client, client_limits),
        "client stays alive": lambda: cluster.watch_gossip(client),
        "client writes": lambda: cluster.write(agent=client),
    }
    cluster.form()
    failed = [name for name, step in steps.items() if not cluster.passes(name, step, options.step_seconds)]
    cluster.stop()
    return failed if program == "lictor" else []


def main(options: argparse.Namespace, directory: pathlib.Path) -> list[str]:
    os.chdir(directory)
    for command in ("ca create", "cert create -server", "cert create -client"):
        run(options.consul, "tls", *command.split())
    if not options.combined:
        return compare(options, directory)
    pool = concurrent.futures.ThreadPoolExecutor()
    return list(itertools.chain(*pool.map(functools.partial(combine, options, directory), options.programs)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lictor", type=os.path.abspath, help="an optimized binary")
    parser.add_argument("consul", type=os.path.abspath)
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--conditions", nargs="+", choices=LADDERS, default=list(LADDERS))
    mode.add_argument("--combined", nargs="?", const="limits", choices=["limits", "mild"], help="all five at once")
    parser.add_argument("--step-seconds", type=float, default=COMBINED_STEP_SECONDS, help="the deadline in --combined")
    parser.add_argument("--logs", help="a directory that gets the agents' logs and delayed flushes")
    arguments = parser.parse_args()
    run_isolated(functools.partial(main, arguments), arguments.logs, remove_cgroups)
