#!/usr/bin/env python3
"""Upgrades a secured federation one agent at a time, while clients write to every datacenter. Needs root.

Exits with 1 if an acknowledged write is lost, requests do not recover after a restart, or replication stops.
"""

import argparse
import functools
import os
import time

from agents import Datacenter, expect, wait_for
from clients import Client, Ledger, failed_requests, stop_and_verify, wait_for_success
from network import HUB_LAN, run, run_isolated, say

# The servers and client agents of each datacenter. The secondaries reach each other only through the primary.
SHAPES = {"primary": (3, 0), "east": (3, 1), "west": (1, 0)}


class FederationClient(Client):
    """Has one kind of request for each datacenter: a write to it."""

    def __init__(self, agent, datacenters):
        super().__init__(agent, [Ledger(agent, "ring", 50, datacenter=each) for each in datacenters], 0.5)
        self.requests = {ledger.datacenter.name: ledger.write for ledger in self.ledgers}
        self.last_success_start = dict.fromkeys(self.requests, 0)


def start(agent, primary, binary):
    datacenter, management = agent.datacenter, primary.tokens["management"]
    tokens = {"agent": management, "replication": management}
    settings = {"retry_join": [server.host.address for server in datacenter.servers if server is not agent]}
    if agent is not datacenter.first:
        settings["retry_join"].append(datacenter.first.cli("invite", *(["-server"] if agent.is_server else [])))
    else:
        settings["encrypt"] = run(binary, "keygen")
        if datacenter is primary:
            tokens["initial_management"] = management
        else:
            settings["retry_join_wan"] = [primary.first.cli("invite", "-wan")]
    agent.configure(
        "node",
        node_name=agent.name,
        datacenter=datacenter.name,
        primary_datacenter=primary.name,
        server=agent.is_server,
        bind_addr=agent.host.address,
        data_dir=str(agent.data),
        acl={"enabled": True, "default_policy": "deny", "enable_token_replication": True, "tokens": tokens},
        tls={"internal_rpc": dict.fromkeys(("verify_incoming", "verify_outgoing", "verify_server_hostname"), True)},
        connect={"enabled": True},
        **settings,
    )
    agent.binary = binary
    agent.start(*(["-bootstrap"] if agent is datacenter.first else []))
    agent.wait_until_ready()


def build(binary, directory):
    datacenters = [Datacenter(name, lan, *SHAPES[name], directory) for lan, name in enumerate(SHAPES, HUB_LAN)]
    primary = datacenters[0]
    for datacenter in datacenters:
        datacenter.tokens = primary.tokens
        for agent in datacenter.agents:
            start(agent, primary, binary)
        wait_for(f"{datacenter.name} to be healthy", datacenter.expect_healthy)
    primary.first.api("PUT", "acl/policy", {"Name": "app", "Rules": 'key_prefix "load/" { policy = "write" }'})
    primary.first.api("PUT", "acl/token", {"SecretID": primary.tokens["app"], "Policies": [{"Name": "app"}]})
    return datacenters


def expect_replicas(datacenters, names):
    for server in (server for datacenter in datacenters for server in datacenter.servers):
        for path, field in [("acl/tokens", "Description"), ("config/service-defaults", "Name")]:
            missing = set(names) - {record.get(field) for record in server.get(f"{path}?stale")}
            expect(not missing, f"{server.name} lacks {missing} in {path}")


def main(options, directory):
    say(f"upgrading from {options.old} to {options.new}, {options.order}")
    datacenters = build(options.old, directory)
    primary, *secondaries = datacenters
    order = datacenters if options.order == "primary-first" else [*secondaries, primary]
    agents, upgraded = [agent for datacenter in order for agent in datacenter.agents], []
    clients = [FederationClient(agent, datacenters) for agent in agents]
    for client in clients:
        client.start()
    for agent in agents:
        run(options.new, "validate", agent.config)
        started = time.monotonic()
        agent.stop()
        agent.binary = options.new
        agent.start()
        wait_for_success(clients, SHAPES.keys())
        say(f"upgraded {agent.name}: all writes worked after {time.monotonic() - started:.0f} s")
        wait_for(f"{agent.datacenter.name} to be healthy", agent.datacenter.expect_healthy)
        agent.api("PUT", "acl/token", {"Description": agent.name})
        agent.api("PUT", "config", {"Kind": "service-defaults", "Name": agent.name})
        upgraded.append(agent.name)
        wait_for("replication", functools.partial(expect_replicas, datacenters, upgraded))
    say(f"{len(failed_requests(clients))} requests failed, including those to a stopped agent or datacenter")
    return stop_and_verify(clients)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=os.path.abspath, help="the binary of the previous release")
    parser.add_argument("new", type=os.path.abspath, help="the new binary")
    parser.add_argument("order", choices=["primary-first", "secondaries-first"])
    parser.add_argument("--logs", help="a directory that gets the agents' logs")
    arguments = parser.parse_args()
    run_isolated(functools.partial(main, arguments), arguments.logs)
