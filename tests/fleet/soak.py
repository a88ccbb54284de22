#!/usr/bin/env python3
"""Runs a secured fleet with checks, mesh traffic, rollouts and a fault every minute. Needs root.

Exits with 1 if an acknowledged write is lost, an agent exits, the healed fleet does not converge, or memory,
descriptors or disk use grow in the second half.
"""

import argparse
import collections
import functools
import math
import os
import time

from agents import REQUEST_ERRORS, expect, in_parallel, wait_for
from clients import (
    KINDS,
    Client,
    Ledger,
    describe,
    failed_requests,
    stop_and_verify,
    wait_for_success,
)
from faults import Faults
from network import Failure, in_background, run_isolated, say
from usage import Usage, cpu_seconds
from workload import Fleet

SAMPLE_SECONDS, REQUEST_SECONDS, FAULT_SECONDS, ROLLOUT_SECONDS, RECOVERY_SECONDS = 5, 5, 60, 180, 60
STAGES = "-stages=2,50%,100%", "-wait=15s", "-failures=25%"

# A small write is verified after 5 minutes of faults. The large ones make each server compact its log, which takes
# 4 MiB, at least twice in each quarter of an hour.
SMALL_KEYS, LARGE_KEYS, LARGE_BYTES = 60, 2, 56 << 10

# In a shorter run, the logs and caches are still filling up in the second half.
FLAT_MINUTES_MIN = 40


class InitializedFleet(Fleet):
    """Every agent is set up by `lictor init`, and the hub's definitions run with node tokens."""

    def found(self, agent):
        addresses = [f"-address={server.host.address}" for server in self.hub.servers]
        flags = addresses if agent.datacenter is self.hub else [f"-join={self.site_invitation}"]
        agent.initialize(f"-datacenter={agent.datacenter.name}", *flags)
        agent.datacenter.tokens["management"] = (agent.config / "management.token").read_text().strip()

    def join(self, agent, invitation):
        agent.initialize(f"-join={invitation}")


def shape(number):
    """A tenth of the sites have three servers, and a fifth have a client agent."""
    return (3, 0) if number % 10 == 1 else (1, 1) if number % 5 == 2 else (1, 0)


class Rollouts:
    """Starts a rollout every few minutes, unless the previous one still runs, and records how each one ends."""

    def __init__(self, fleet, server):
        self.fleet, self.server, self.outcomes = fleet, server, {}

    def expect_finished(self):
        rollout = self.server.get("fleet/rollout")["Rollout"]
        state = rollout["Phase"]
        expect(state != "running", f"the rollout of revision {rollout['To']} is running")
        if rollout["To"] not in self.outcomes:
            self.outcomes[rollout["To"]] = state
            say(f"the rollout of revision {rollout['To']} is {state} {rollout['Failure'] or ''}".rstrip())

    def repeat(self, end):
        due = time.monotonic()
        while time.monotonic() < end:
            try:
                self.expect_finished()
                if time.monotonic() >= due:
                    self.fleet.apply(self.server, *STAGES, "-detach")
                    due = time.monotonic() + ROLLOUT_SECONDS
            except REQUEST_ERRORS:
                pass
            except Failure as failure:
                say(f"could not start a rollout, and will retry: {str(failure).splitlines()[-1]}")
            time.sleep(SAMPLE_SECONDS)

    def judge(self):
        """A fault may undo a rollout, but most rollouts must complete."""
        counts = collections.Counter(state for revision, state in self.outcomes.items() if revision > 1)
        say(f"rollouts during the faults: {dict(counts)}")
        return [] if counts["complete"] * 2 > counts.total() else ["half or more of the rollouts did not complete"]


def print_requests(clients, faults):
    """Requests may fail during a fault. Lists the failed local requests that no fault of their datacenter explains."""
    failures = failed_requests(clients)
    sent, failed = (
        sum((client.sent for client in clients), collections.Counter()),
        collections.Counter(each.kind for each in failures),
    )
    say(f"failed requests: {', '.join(f'{failed[kind]} of {sent[kind]} {kind}' for kind in KINDS)}")

    def is_explained(failure):
        local = (fault for fault in faults if fault.is_local and fault.datacenter is failure.agent.datacenter)
        return any(fault.start <= failure.end and failure.start <= fault.end + RECOVERY_SECONDS for fault in local)

    others = [failure for failure in failures if failure.kind != "mesh to hub" and not is_explained(failure)]
    say(f"{len(others)} local requests failed without a fault of a node in their datacenter")
    for failure in others[:20]:
        say(f"  {describe(failure)}")


def endure(faults, usage, clients, end):
    """Causes the faults and takes the samples."""
    next_fault = time.monotonic() + SAMPLE_SECONDS
    while (now := time.monotonic()) < end:
        faults.heal(now)
        usage.sample()
        if now >= next_fault:
            writes = sum(ledger.acknowledged for client in clients for ledger in client.ledgers)
            say(f"{(end - now) / 60:.0f} minutes left: {writes} acknowledged writes; in total {usage.totals()}")
            faults.start_next()
            next_fault += FAULT_SECONDS
        time.sleep(SAMPLE_SECONDS)


def recover(fleet, clients, rollouts):
    """Returns a problem unless the healed fleet becomes healthy, serves all requests and completes another rollout."""
    start = time.monotonic()
    try:
        fleet.wait_until_healthy()
        wait_for_success(clients)
        say(f"all sites are online and all requests work, {time.monotonic() - start:.0f} s after the last fault")
        wait_for("the last rollout to end", rollouts.expect_finished, 900)
        fleet.roll_out("-stages=1,100%", "-wait=5s")
    except Failure as failure:
        return [str(failure)]
    say(f"every node has converged on edition {fleet.edition}")
    return []


def main(options, directory):
    say(f"soaking {options.lictor} for {options.minutes:g} minutes with seed {options.seed}")
    fleet = InitializedFleet(options.lictor, [shape(number + 1) for number in range(options.sites)], directory)
    fleet.build()
    ledgers = {
        agent: [
            Ledger(agent, "small", SMALL_KEYS),
            Ledger(agent, "large", LARGE_KEYS, LARGE_BYTES // len(agent.datacenter.agents)),
        ]
        for agent in fleet.agents
    }
    clients = [Client(agent, ledgers[agent], REQUEST_SECONDS) for agent in fleet.agents]
    in_parallel(Client.start, clients)

    seconds, cpu_before = options.minutes * 60, cpu_seconds()
    end, faults = time.monotonic() + seconds, Faults(fleet, options.seed)
    usage, rollouts = Usage(fleet, seconds, directory / "logs/usage.csv"), Rollouts(fleet, faults.spared[0])
    applying = in_background(rollouts.repeat, end)
    endure(faults, usage, clients, end)
    say(f"{len(faults.all)} faults; the run used {(cpu_seconds() - cpu_before) / seconds:.2f} cores")
    faults.heal(math.inf)
    applying.join()

    growth = usage.judge(faults.spared)
    if options.minutes < FLAT_MINUTES_MIN:
        say(f"growth is not judged in a run of less than {FLAT_MINUTES_MIN} minutes")
        growth = []
    problems = recover(fleet, clients, rollouts) + rollouts.judge()
    if options.lose_a_write:
        fleet.sites[0].first.api("DELETE", f"kv/load/{fleet.sites[0].first.name}/small/0")
    problems += stop_and_verify(clients)
    print_requests(clients, faults.all)
    panics = [agent.name for agent in fleet.agents if b"panicked at" in agent.log.read_bytes()]
    return problems + growth + [f"the log of {name} has a panic" for name in panics]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("lictor", type=os.path.abspath, help="a `full` binary, preferably optimized")
    parser.add_argument("minutes", type=float)
    parser.add_argument("--sites", type=int, default=30, choices=range(3, 201), metavar="3..200")
    parser.add_argument("--seed", type=int, default=1, help="selects the faults")
    parser.add_argument("--logs", help="a directory that gets the agents' logs, and all samples as usage.csv")
    parser.add_argument("--lose-a-write", action="store_true", help="delete a written key, to see that the run fails")
    arguments = parser.parse_args()
    run_isolated(functools.partial(main, arguments), arguments.logs)
