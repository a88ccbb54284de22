"""Samples the memory, descriptors and disk use of agents, and decides whether they are flat in the second half.

An agent's level in a quarter of the run is the 90th percentile of its samples. That is near the top of the sawtooth of
log compaction, and ignores both short peaks and the low values after a restart. The level of the last quarter is
compared with the highest level of the two quarters before it. Servers are compared with all servers of their
datacenter, because leadership and site connections move between them. A restarted agent may never have reached its
normal level, so it is compared with all agents of the same role.
"""

import collections
import contextlib
import os
import pathlib
import statistics
import time

from network import say

# One agent may grow by the larger of `absolute` and `relative`. Noise cancels out in the median of the agents that
# were never restarted, which may grow only by `median`.
Allowance = collections.namedtuple("Allowance", "absolute relative median")
FIGURES = {
    "memory KiB": Allowance(1024, 0.10, 256),
    "descriptors": Allowance(8, 0.10, 2),
    "disk KiB": Allowance(2048, 0.15, 512),
}

# The memory of each process is flat, but the level at which it settles differs by up to 3 MiB between starts.
RESTARTED_MEMORY_KIB = 4096


def disk_kib(directory):
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                blocks += os.stat(f"{parent}/{name}").st_blocks
    return blocks // 2


def cpu_seconds():
    """Returns the CPU time of all processes of the run, including those that have ended."""
    ticks = 0
    for path in pathlib.Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            ticks += sum(map(int, path.read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def role(agent):
    return agent.datacenter.name == "hub", len(agent.datacenter.agents), agent.is_server


class Usage:
    def __init__(self, fleet, seconds, table):
        self.hub, self.agents = fleet.hub, fleet.agents
        self.start, self.seconds, self.table = time.monotonic(), seconds, table
        self.samples, self.latest = collections.defaultdict(list), {}
        table.write_text(f"seconds,agent,process,{','.join(FIGURES)}\n")

    def sample(self):
        elapsed, rows = time.monotonic() - self.start, []
        quarter, running = min(int(4 * elapsed / self.seconds), 3), [agent for agent in self.agents if agent.process]
        for agent in running:
            agent.require_running()
            process = pathlib.Path(f"/proc/{agent.process.pid}")
            memory = int((process / "status").read_text().split("RssAnon:")[1].split()[0])
            self.latest[agent] = memory, len(os.listdir(process / "fd")), disk_kib(agent.data)
            for figure, value in zip(FIGURES, self.latest[agent], strict=True):
                self.samples[agent, figure, quarter].append(value)
            rows.append(f"{elapsed:.0f},{agent.name},{process.name},{','.join(map(str, self.latest[agent]))}\n")
        at_hub = sum(self.latest[agent][1] for agent in running if agent in self.hub.agents)
        self.samples[self.hub, "descriptors", quarter].append(at_hub)
        with open(self.table, "a") as table:
            table.writelines(rows)

    def totals(self):
        sums = map(sum, zip(*self.latest.values(), strict=True))
        return ", ".join(f"{figure} {total}" for figure, total in zip(FIGURES, sums, strict=True))

    def level(self, agent, figure, quarter):
        values = sorted(self.samples[agent, figure, quarter]) or [0]
        return values[len(values) * 9 // 10]

    def earlier_level(self, agents, figure):
        return max(self.level(agent, figure, quarter) for agent in agents for quarter in (1, 2))

    def peers(self, agent, spared):
        """Returns the agents whose earlier levels are normal for this one."""
        same_role = [each for each in self.agents if role(each) == role(agent)]
        return [each for each in same_role if each.datacenter is agent.datacenter or agent not in spared]

    def judge(self, spared):
        """Prints the levels, and returns a problem for each figure that grows."""
        problems = []
        for figure, allowance in FIGURES.items():
            self.print_levels(figure, spared)
            peers = {agent: self.peers(agent, spared) for agent in self.agents}
            if figure == "descriptors":
                # The mesh connections of all sites may end up on one hub server, so only the total is stable.
                peers = {self.hub: [self.hub]} | {each: peers[each] for each in peers if each not in self.hub.agents}
            for agent, others in peers.items():
                before = self.earlier_level(others, figure)
                after = self.level(agent, figure, 3)
                is_restarted = figure == "memory KiB" and agent not in spared
                absolute = RESTARTED_MEMORY_KIB if is_restarted else allowance.absolute
                if after - before > max(absolute, allowance.relative * before):
                    problems.append(f"{figure} of {agent.name} grew from {before} to {after}")
            growth = statistics.median(
                self.level(each, figure, 3) - self.earlier_level([each], figure) for each in spared
            )
            say(f"  median growth in the last quarter without restarts: {growth:+.0f}, of {allowance.median} allowed")
            if growth > allowance.median:
                problems.append(f"{figure} of the agents without restarts grew by a median of {growth:.0f}")
        return problems

    def print_levels(self, figure, spared):
        hub = self.hub.agents
        groups = {agent.name + (", never restarted" if agent in spared else ""): [agent] for agent in hub}
        groups["median site agent, never restarted"] = [agent for agent in spared if agent not in hub]
        groups["median of the other site agents"] = [agent for agent in self.agents if agent not in hub + spared]
        say(f"{figure} in each quarter:")
        for name, agents in groups.items():
            levels = (statistics.median(self.level(agent, figure, quarter) for agent in agents) for quarter in range(4))
            say(f"  {name:36}{''.join(f'{level:9.0f}' for level in levels)}")
