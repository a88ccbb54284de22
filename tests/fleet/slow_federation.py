#!/usr/bin/env python3
"""Kills the leaders of two datacenters with slow links and disks, which are federated by satellite. Needs root.

Exits with 1 unless a plugin check, a template, a lock and a remote DNS lookup keep working in both datacenters.
"""

import argparse
import functools
import os
import pathlib
import signal
import socket
import socketserver
import subprocess
import time
import uuid
from collections.abc import Callable

from agents import (
    RENDERED_DIRECTORY,
    REQUEST_ERRORS,
    Agent,
    Datacenter,
    Unexpected,
    expect,
    in_parallel,
    wait_for,
)
from clients import Client, describe, failed_requests, resolve
from conditions import MILD, Conditions, Link, link_pairs, remove_cgroups, slow_down
from network import Failure, in_background, run_isolated, say
from workload import PLUGIN, PLUGIN_CHECK, REDIS, REDIS_PORT, RULES, Backend

SERVERS = Conditions(round_trip_ms=100, bandwidth_kbit=5000, flush_ms=300)
SATELLITE = Conditions(round_trip_ms=650, bandwidth_kbit=2000, loss_percent=0.5)
APP_RULES = RULES["app"] + ' session_prefix "" { policy = "write" } agent_prefix "" { policy = "read" }'

# The time after a leader's death covers an election and the expiry of a session that is no longer renewed.
BEFORE_SECONDS, AFTER_SECONDS = 20, 60
UPDATE_SECONDS_MAX, DNS_SECONDS_MAX = 30, 5


class Redis(socketserver.ThreadingTCPServer):
    """The target of the plugin check. While it is down, it closes each connection."""

    daemon_threads, datacenter, is_up = True, "", True

    def verify_request(self, *_: object) -> bool:
        return self.is_up


class Application(Client):
    """Uses the four features through a datacenter's client agent, and records the slowest use of each."""

    def __init__(self, agent: Agent, remote: Agent) -> None:
        super().__init__(agent, [], 1)
        self.remote = remote
        uses = {"plugin check": self.check, "template": self.template, "lock": self.lock, "remote DNS": self.dns}
        self.requests = {kind: functools.partial(self.measure, kind, use) for kind, use in uses.items()}
        self.slowest = dict.fromkeys(uses, 0.0)
        with agent.host.entered():
            self.redis = Redis(("127.0.0.1", REDIS_PORT), Backend)
        in_background(self.redis.serve_forever, None)
        self.holder = self.run_locked("sleep infinity")
        self.session = wait_for(f"the lock at {agent.name}", self.lock_session)

    def measure(self, kind: str, use: Callable[[], None]) -> None:
        start = time.monotonic()
        try:
            use()
        except Failure as failure:
            raise Unexpected(failure) from failure
        finally:
            self.slowest[kind] = max(self.slowest[kind], time.monotonic() - start)

    def check(self) -> None:
        self.redis.is_up = not self.redis.is_up
        status = "passing" if self.redis.is_up else "critical"

        def attempt() -> None:
            found = [check["Status"] for check in self.agent.get("health/checks/cache")]
            expect(found == [status], f"the catalog has {found}")

        wait_for(f"a {status} check", attempt, UPDATE_SECONDS_MAX)

    def template(self) -> None:
        value, file = str(uuid.uuid4()), self.agent.rendered / "edition"
        wait_for("a write", lambda: self.agent.api("PUT", "kv/config/edition", value), UPDATE_SECONDS_MAX)
        wait_for("the file", lambda: expect(file.read_text() == value, "the value is outdated"), UPDATE_SECONDS_MAX)

    def lock(self) -> None:
        expect(self.holder.poll() is None, f"`lictor lock` exited with {self.holder.returncode}")
        expect(wait_for("the lock", self.lock_session, UPDATE_SECONDS_MAX) == self.session, "the session has changed")

    def dns(self, service: str = "web") -> None:
        """Like the resolver of glibc, repeats a question once after a timeout."""
        name = f"{service}.service.{self.remote.datacenter.name}.consul"
        try:
            response = resolve(self.agent, name, DNS_SECONDS_MAX)
        except TimeoutError:
            response = resolve(self.agent, name, DNS_SECONDS_MAX)
        expect(socket.inet_aton(self.remote.host.address) in response, "the answer has another address")

    def lock_session(self) -> str:
        session = self.agent.get("kv/load/job/.lock")[0].get("Session")
        expect(session, "the lock is free")
        return str(session)

    def run_locked(self, command: str) -> subprocess.Popen[bytes]:
        with self.agent.host.entered(), open(self.agent.log.with_suffix(".lock.log"), "a") as log:
            words = [self.agent.binary, "lock", "load/job", command]
            return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def hand_over_lock(self) -> None:
        successor = self.run_locked("true")
        self.holder.terminate()
        what = "the next holder"
        wait_for(what, lambda: expect(successor.poll() == 0, f"exit code {successor.returncode}"), UPDATE_SECONDS_MAX)


def found(primary: Datacenter, secondary: Datacenter, conditions: Conditions) -> None:
    start_server(primary.first, conditions, f"-datacenter={primary.name}")
    primary.tokens["management"] = (primary.first.config / "management.token").read_text().strip()
    secondary.tokens = primary.tokens
    primary.first.wait_until_ready()
    for role, rules in (("app", APP_RULES), ("services", RULES["services"])):
        primary.first.api("PUT", "acl/policy", {"Name": role, "Rules": rules})
        primary.first.api("PUT", "acl/token", {"SecretID": primary.tokens[role], "Policies": [{"Name": role}]})
    invitation = primary.first.cli("invite", "-wan")
    start_server(secondary.first, conditions, f"-datacenter={secondary.name}", f"-join={invitation}")
    secondary.first.wait_until_ready()


def start_server(server: Agent, conditions: Conditions, *flags: str) -> None:
    server.initialize(*flags)
    slow_down(server, conditions)
    say(f"started {server.name}")


def grow(conditions: Conditions, datacenter: Datacenter) -> None:
    """Adds the other servers and the client agent."""
    for server in datacenter.servers[1:]:
        start_server(server, conditions, f"-join={datacenter.first.cli('invite', '-server')}")
        server.wait_until_ready()
    client, token = datacenter.agents[-1], datacenter.tokens["services"]
    check = {"plugin": "redis", **PLUGIN_CHECK, "interval": "2s"}
    services = {"name": "web"}, {"name": "uncached"}, {"name": "cache", "check": check}
    wait_for(f"three voters in {datacenter.name}", datacenter.expect_voters)
    datacenter.first.api("PUT", "kv/config/edition", "first")
    client.configure(
        "application",
        acl={"tokens": {"default": datacenter.tokens["app"]}},
        plugin={"redis": {"path": str(PLUGIN), "allow": {"network": [REDIS]}}},
        services=[{**service, "token": token} for service in services],
        template=[{"contents": "{{ key `config/edition` }}", "destination": f"{RENDERED_DIRECTORY}/edition"}],
    )
    client.initialize(f"-join={datacenter.first.cli('invite')}")
    client.wait_until_ready()
    say(f"{datacenter.name} has three voters and a client agent")


def observe(applications: list[Application], seconds: float) -> None:
    for application in applications:
        application.slowest = dict.fromkeys(application.slowest, 0.0)
    time.sleep(seconds)
    for application in applications:
        times = ", ".join(f"{kind} {slowest:.1f} s" for kind, slowest in application.slowest.items())
        say(f"slowest at {application.agent.name}: {times}; {len(application.failures)} failures so far")


def stop(application: Application) -> list[str]:
    """Returns a problem for each feature that has failed."""
    application.is_running = False
    for thread in application.threads:
        thread.join()
    problems = []
    for kind, count in application.sent.items():
        if failures := [failure for failure in failed_requests([application]) if failure.kind == kind]:
            problems.append(f"{len(failures)} of {count} uses, first the {describe(failures[0])}")
    # Cached DNS answers could hide a broken WAN connection.
    final = {"lock handover": application.hand_over_lock, "lookup of a new name": lambda: application.dns("uncached")}
    for name, step in final.items():
        try:
            step()
        except (Failure, *REQUEST_ERRORS) as error:
            problems.append(f"{name} at {application.agent.name}: {error}")
    return problems


def main(options: argparse.Namespace, directory: pathlib.Path) -> list[str]:
    conditions = MILD if "servers" in options.mild else SERVERS
    primary, secondary = datacenters = [Datacenter(f"dc{number}", number, 3, 1, directory) for number in (1, 2)]
    Link(primary.agents, secondary.agents, MILD if "wan" in options.mild else SATELLITE)
    for datacenter in datacenters:
        link_pairs(datacenter.servers, conditions)
        for agent in datacenter.agents:
            agent.binary = options.lictor
    found(primary, secondary, conditions)
    in_parallel(functools.partial(grow, conditions), datacenters)
    clients = primary.agents[-1], secondary.agents[-1]
    applications = [Application(*clients), Application(*reversed(clients))]
    in_parallel(Application.start, applications)
    observe(applications, BEFORE_SECONDS)
    for datacenter in datacenters:
        leader = wait_for(f"the leader of {datacenter.name}", datacenter.leader)
        leader.stop(signal.SIGKILL)
        say(f"killed {leader.name}, the leader of {datacenter.name}")
        observe(applications, AFTER_SECONDS)
    for agent in (*primary.agents, *secondary.agents):
        agent.require_running()
    return [problem for problems in in_parallel(stop, applications) for problem in problems]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lictor", type=os.path.abspath, help="a `full` binary")
    parser.add_argument("--mild", nargs="+", default=[], choices=["servers", "wan"], help="make these parts fast")
    parser.add_argument("--logs", help="a directory that gets the agents' logs and every failure")
    arguments = parser.parse_args()
    run_isolated(functools.partial(main, arguments), arguments.logs, remove_cgroups)
