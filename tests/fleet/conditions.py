"""Slow links, disks and CPUs for the hosts of network.py. Needs TUN devices, strace and the cgroup CPU controller."""

import collections
import dataclasses
import fcntl
import itertools
import math
import os
import pathlib
import random
import select
import struct
import subprocess
import time

from agents import Agent, expect, wait_for
from network import in_background, run

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
QUEUE_SECONDS, QUEUE_BYTES_MIN = 1, 16_000
PERIOD_US, QUOTA_US_MIN = 100_000, 1000

IS_CGROUP_V1 = os.path.exists("/sys/fs/cgroup/cpu/cpu.cfs_quota_us")
CGROUPS = pathlib.Path("/sys/fs/cgroup/cpu" if IS_CGROUP_V1 else "/sys/fs/cgroup")


@dataclasses.dataclass(frozen=True)
class Conditions:
    """The defaults limit nothing. Bandwidth and loss apply to each direction of a link."""

    round_trip_ms: float = 0
    bandwidth_kbit: float = math.inf
    loss_percent: float = 0
    flush_ms: float = 0
    cpu_percent: float = math.inf


UNLIMITED = Conditions()

# A scenario that fails under these conditions has a problem other than slowness.
MILD = Conditions(round_trip_ms=4, bandwidth_kbit=500_000, loss_percent=0.01, flush_ms=2, cpu_percent=90)


class Link:
    """Carries all packets between two groups of agents, past the router. `conditions` may change at any time.

    Threads delay the packets, because many kernels lack netem.
    """

    numbers = itertools.count()

    def __init__(self, near: list[Agent], remote: list[Agent], conditions: Conditions) -> None:
        self.conditions, self.device = conditions, f"link{next(self.numbers)}"
        ends = self.attach(near, remote), self.attach(remote, near)
        for senders, receivers in itertools.permutations(ends):
            in_background(self.forward, senders, receivers)

    def attach(self, agents: list[Agent], peers: list[Agent]) -> dict[bytes, int]:
        """Routes each agent's packets for the peers into a TUN device. Returns the devices by IP address."""
        devices = {}
        for host in (agent.host for agent in agents):
            with host.entered():
                device = os.open("/dev/net/tun", os.O_RDWR)
                fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", self.device.encode(), IFF_TUN | IFF_NO_PI))
                run("ip", "link", "set", self.device, "up")
                # Most devices use CUBIC. A machine's default may be BBR, which hides the effect of loss.
                route = "dev", self.device, "src", host.address, "congctl", "cubic"
                for peer in peers:
                    run("ip", "route", "add", peer.host.address, *route)
            devices[bytes(map(int, host.address.split(".")))] = device
        return devices

    def forward(self, senders: dict[bytes, int], receivers: dict[bytes, int]) -> None:
        """Serves one direction: a queue that drops packets when it is full, then the loss, then the delay."""
        in_flight: collections.deque[tuple[float, int, bytes]] = collections.deque()
        readable, busy_until = select.poll(), 0.0
        for device in senders.values():
            readable.register(device, select.POLLIN)
        while True:
            for device, _ in readable.poll(max(0, in_flight[0][0] - time.monotonic()) * 1000 if in_flight else None):
                packet, now, conditions = os.read(device, 2048), time.monotonic(), self.conditions
                receiver, bytes_per_second = receivers.get(packet[16:20]), conditions.bandwidth_kbit * 125
                if receiver is None or busy_until - now > max(QUEUE_SECONDS, QUEUE_BYTES_MIN / bytes_per_second):
                    continue
                busy_until = max(busy_until, now) + len(packet) / bytes_per_second
                if random.random() * 100 >= conditions.loss_percent:
                    in_flight.append((busy_until + conditions.round_trip_ms / 2000, receiver, packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                os.write(*in_flight.popleft()[1:])


def link_pairs(agents: list[Agent], conditions: Conditions) -> list[Link]:
    return [Link([one], [other], conditions) for one, other in itertools.combinations(agents, 2)]


def slow_down(agent: Agent, conditions: Conditions) -> None:
    """Limits the disk and CPU of a running agent until it exits. The run must clean up with `remove_cgroups`."""
    assert agent.process, "the agent has started"
    if conditions.flush_ms:
        delay_flushes(agent, agent.process.pid, conditions.flush_ms)
    if math.isfinite(conditions.cpu_percent):
        limit_cpu(agent, agent.process.pid, conditions.cpu_percent)


def remove_cgroups(directory: pathlib.Path) -> None:
    for group in CGROUPS.glob(f"{directory.name}-*"):
        group.rmdir()


def delay_flushes(agent: Agent, pid: int, delay_ms: float) -> None:
    calls, log = "fsync,fdatasync", agent.log.with_suffix(".flushes")
    injection = f"--trace={calls}", f"--inject={calls}:delay_exit={delay_ms:g}ms", "--signal=none"
    with open(log, "a") as output:
        tracer = subprocess.Popen(["strace", "-fqqtt", f"--attach={pid}", *injection], stderr=output)
    status, traced = pathlib.Path(f"/proc/{pid}/status"), f"TracerPid:\t{tracer.pid}\n"
    wait_for(f"strace to attach to {agent.name}", lambda: expect(traced in status.read_text(), log.read_text()), 10)


def limit_cpu(agent: Agent, pid: int, percent: float) -> None:
    quota_us = max(QUOTA_US_MIN, round(PERIOD_US * percent / 100))
    period_us = round(quota_us * 100 / percent)
    group = CGROUPS / f"{agent.home.parent.name}-{agent.name}"
    group.mkdir(exist_ok=True)
    if IS_CGROUP_V1:
        (group / "cpu.cfs_period_us").write_text(str(period_us))
        (group / "cpu.cfs_quota_us").write_text(str(quota_us))
    else:
        (group / "cpu.max").write_text(f"{quota_us} {period_us}")
    (group / "cgroup.procs").write_text(str(pid))
