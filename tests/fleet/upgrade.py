#!/usr/bin/env python3
"""Upgrades a secured fleet one agent at a time, while clients send requests to every agent. Needs root.

Exits with 1 if a request fails that the restart does not excuse, a rollout fails, or any data differs afterward.
"""

import argparse
import collections
import functools
import os
import time

from agents import Datacenter, expect, wait_for
from clients import (
    KINDS,
    Client,
    Ledger,
    describe,
    failed_requests,
    stop_and_verify,
    wait_for_success,
)
from network import HUB_LAN, run, run_isolated, say
from workload import Fleet

# The servers and client agents of each site.
SHAPES = [(3, 0), (1, 1), (1, 0)]
STAGES = "-stages=1,100%", "-wait=5s"

# Upgrading must keep everything in these responses. A new version may add fields and records.
RECORDS = ["kv/kept/?recurse", "acl/tokens", "acl/policies", "connect/intentions", "config/service-defaults"]
HUB_RECORDS = ["fleet/revisions", "fleet/revision/1", "sites/policies"]

RESTARTED = "the restarted agent"
NO_SERVER = "KV and health, while the site's only server restarts"
NO_UPLINK = "mesh to the hub, while a server at either end of the uplink restarts"

# A period in which some requests may fail.
Exclusion = collections.namedtuple("Exclusion", "reason agents kinds start end")


class ManualFleet(Fleet):
    """A fleet that is secured by hand, with neither `lictor init` nor node tokens."""

    def secure(self, agent, **settings):
        verify = dict.fromkeys(("verify_incoming", "verify_outgoing", "verify_server_hostname"), True)
        if agent.datacenter is self.hub:
            settings["wan"] = {"addresses": [server.host.address for server in self.hub.servers]}
        agent.configure(
            "security",
            node_name=agent.name,
            datacenter=agent.datacenter.name,
            server=agent.is_server,
            bind_addr=agent.host.address,
            data_dir=str(agent.data),
            acl={"enabled": True, "default_policy": "deny"},
            tls={"internal_rpc": verify},
            **settings,
        )

    def found(self, agent):
        hubs = [self.site_invitation] if agent.datacenter in self.sites else []
        self.secure(agent, encrypt=run(agent.binary, "keygen"), retry_join_wan=hubs)
        agent.configure("token", acl={"tokens": {"initial_management": agent.datacenter.tokens["management"]}})
        agent.start("-bootstrap")

    def join(self, agent, invitation):
        self.secure(agent, retry_join=[invitation])
        agent.start()

    def agent_tokens(self, datacenter):
        tokens = datacenter.tokens
        return {
            "default": tokens["app"],
            "agent": tokens["agent"],
            "config_file_service_registration": tokens["services"],
        }


def inventory(agent):
    """Returns the agent's view of the records that must survive."""
    is_hub = agent.datacenter.name == "hub"
    records = {path: agent.get(path) for path in RECORDS + (HUB_RECORDS if is_hub else [])}
    records["mesh CA"] = [root["RootCert"] for root in agent.get("connect/ca/roots")["Roots"]]
    if is_hub:
        records["sites"] = [
            [site["Name"], site["Labels"], site["Device"]["Fingerprint"]] for site in agent.get("sites")
        ]
    for name, value in records.items():
        expect(value, f"{agent.name} has no {name}")
    return records


def contains(new, old, ignored=()):
    """Whether `new` has all fields and list items of `old`."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(name in new and contains(new[name], old[name], ignored) for name in old.keys() - set(ignored))
    if isinstance(old, list) and isinstance(new, list):
        return all(any(contains(candidate, item, ignored) for candidate in new) for item in old)
    return new == old


def differences(agent, before, ignored=()):
    after = wait_for(f"the records of {agent.name}", functools.partial(inventory, agent))
    changed = [name for name, old in before.items() if not contains(after[name], old, ignored)]
    return [f"{name} at {agent.name} was {before[name]!s:.600}\nand is {after[name]!s:.600}" for name in changed]


def history(fleet):
    return fleet.hub.first.get("fleet/history?limit=0")


def upgrade_agent(fleet, clients, agent, binary):
    """Restarts the agent with the binary, waits until the fleet has recovered, and returns the exclusions."""
    datacenter, role = agent.datacenter, "leader" if agent.datacenter.leader() is agent else "follower"
    run(binary, "validate", agent.config)
    start = time.monotonic()
    agent.stop()
    agent.binary = binary
    agent.start()

    def until_success(reason, agents, kinds):
        wait_for_success([client for client in clients if client.agent in agents], kinds)
        return Exclusion(reason, agents, kinds, start, time.monotonic())

    exclusions = [until_success(RESTARTED, [agent], set(KINDS) - {"mesh to hub"})]
    if datacenter.servers == [agent]:
        exclusions.append(until_success(NO_SERVER, datacenter.agents, {"kv", "health"}))
    if agent.is_server:
        wait_for("all sites to be online", fleet.expect_online)
        exclusions.append(
            until_success(NO_UPLINK, fleet.agents if datacenter is fleet.hub else datacenter.agents, {"mesh to hub"})
        )
    else:
        exclusions.append(until_success(RESTARTED, [agent], {"mesh to hub"}))
    fleet.wait_until_healthy()
    local, remote = exclusions[0].end - start, exclusions[-1].end - start
    say(
        f"upgraded {agent.name} ({role if agent.is_server else 'client'}): "
        f"its local requests worked after {local:.0f} s, and mesh requests to the hub after {remote:.0f} s"
    )
    return exclusions


def judge_requests(clients, exclusions):
    """Prints the counts of requests, and returns a problem for each failure outside the exclusions."""
    excluded, problems = collections.Counter(), []
    for failure in failed_requests(clients):
        reasons = [
            each.reason
            for each in exclusions
            if failure.agent in each.agents and failure.kind in each.kinds
            if failure.start <= each.end and failure.end >= each.start
        ]
        if reasons:
            excluded[reasons[0]] += 1
        else:
            problems.append(describe(failure))
    sent = sum((client.sent for client in clients), collections.Counter())
    say(f"requests: {', '.join(f'{sent[kind]} {kind}' for kind in KINDS)}; {len(problems)} failed, and also:")
    for reason in (RESTARTED, NO_SERVER, NO_UPLINK):
        say(f"  {excluded[reason]:5} excluded: {reason}")
    # Unlike other errors, NXDOMAIN is cached, and keeps a resolver from trying its next server.
    denials = [failure for failure in failed_requests(clients) if failure.error.startswith("NXDOMAIN")]
    return problems + [f"a service was reported as missing: {describe(failure)}" for failure in denials]


def restore_snapshots(fleet, binary, before):
    """Restores the old hub's snapshot on a new server, and an old site's snapshot at the upgraded site."""
    spare = Datacenter("hub", HUB_LAN + len(fleet.datacenters), 1, 0, fleet.directory / "spare")
    spare.first.binary, spare.first.log = binary, fleet.directory / "logs/spare.log"
    fleet.found(spare.first)
    problems = []
    for target, original in ((spare, fleet.hub), (fleet.sites[0], fleet.sites[0])):
        target.first.wait_until_ready()
        target.first.api("PUT", "kv/after-the-snapshot", b"1")
        target.first.cli("snapshot", "restore", fleet.directory / f"{original.name}.snap")
        target.tokens = original.tokens
        for server in target.servers:
            server.wait_until_ready()
            # A restore gives every record the index of the restore.
            changes = differences(server, before[original], ignored=("CreateIndex", "ModifyIndex"))
            problems += [f"after the restore, {change}" for change in changes]
            if "after-the-snapshot" in server.get("kv/?keys&consistent"):
                problems.append(f"the restore at {server.name} has kept a later key")
    say(f"restored the old snapshots of the hub and of {fleet.sites[0].name}: {len(problems)} differences")
    return problems


def build_old_fleet(binary, directory):
    """Returns the fleet and the inventory of each datacenter, of which there is also a snapshot."""
    fleet, before = ManualFleet(binary, SHAPES, directory), {}
    fleet.build()
    fleet.roll_out(*STAGES)
    for datacenter in fleet.datacenters:
        for number in range(20):
            datacenter.first.api("PUT", f"kv/kept/{number}?flags={number}", os.urandom(number * 100))
        before[datacenter] = wait_for("the records", functools.partial(inventory, datacenter.first))
        datacenter.first.cli("snapshot", "save", directory / f"{datacenter.name}.snap")
    return fleet, before


def main(options, directory):
    say(f"upgrading from {options.old} to {options.new}, {options.order}")
    fleet, before = build_old_fleet(options.old, directory)
    clients = [Client(agent, [Ledger(agent, "ring", 200)], options.interval) for agent in fleet.agents]
    for client in clients:
        client.start()
    hub, sites = fleet.hub.agents, [agent for site in fleet.sites for agent in site.agents]
    first, second = (hub, sites) if options.order == "hub-first" else (sites, hub)
    exclusions, events = [], []
    for agent in first + second:
        exclusions += upgrade_agent(fleet, clients, agent, options.new)
        # Mixed servers in each group, one whole group upgraded, and a new server with an old client agent.
        if agent in (first[0], first[-1], second[0], fleet.sites[1].first):
            fleet.roll_out(*STAGES)
            events += history(fleet)
            say(f"rolled out edition {fleet.edition} with mixed versions")
    revisions = fleet.hub.first.get("fleet/revisions")
    fleet.roll_out(*STAGES)
    problems = stop_and_verify(clients) + judge_requests(clients, exclusions)
    changes = [problem for agent in fleet.agents for problem in differences(agent, before[agent.datacenter])]
    if not contains(history(fleet), events) or not contains(fleet.hub.first.get("fleet/revisions"), revisions):
        changes.append("the hub has lost events or revisions from the time of mixed versions")
    say(f"compared keys, tokens, policies, intentions, CAs, sites, revisions and history: {len(changes)} differences")
    return problems + changes + restore_snapshots(fleet, options.new, before)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=os.path.abspath, help="the `full` binary of the previous release")
    parser.add_argument("new", type=os.path.abspath, help="the new `full` binary")
    parser.add_argument("order", choices=["hub-first", "sites-first"])
    parser.add_argument("--interval", type=float, default=0.4, help="seconds between a client's requests of one kind")
    parser.add_argument("--logs", help="a directory that gets the agents' logs")
    arguments = parser.parse_args()
    run_isolated(functools.partial(main, arguments), arguments.logs)
