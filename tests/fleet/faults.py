"""The soak's faults. Each one is a context manager: entering it causes the fault, and leaving it heals the fault."""

import collections
import contextlib
import functools
import random
import signal
import time

from agents import REQUEST_ERRORS
from network import clock, say

# `is_local` tells whether the fault may also fail requests within the datacenter.
Fault = collections.namedtuple("Fault", "datacenter is_local start end heal")


@contextlib.contextmanager
def killed(*agents):
    for agent in agents:
        agent.stop(signal.SIGKILL)
    yield
    for agent in agents:
        agent.start()


@contextlib.contextmanager
def frozen(agent):
    agent.process.send_signal(signal.SIGSTOP)
    yield
    agent.process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def unplugged(agent):
    agent.host.set_plugged(False)
    yield
    agent.host.set_plugged(True)


@contextlib.contextmanager
def powered_off(*agents):
    """Unlike a killed process, a host without power does not close or refuse connections."""
    for agent in agents:
        agent.host.set_plugged(False)
    with killed(*agents):
        yield
        for agent in agents:
            agent.host.set_plugged(True)


@contextlib.contextmanager
def dropping(lan, match):
    lan.drop_on_uplink(match)
    yield
    lan.heal_uplink()


class Faults:
    """Deals the kinds of faults like a shuffled deck, so that each kind occurs before any repeats.

    One hub server and every third site are never restarted, because a restart would hide a leak. A datacenter has only
    one fault at a time.
    """

    def __init__(self, fleet, seed):
        self.fleet, self.random = fleet, random.Random(seed)
        self.spared = [fleet.hub.servers[-1], *(agent for site in fleet.sites[2::3] for agent in site.agents)]
        self.deck, self.active, self.all = [], [], []

    def kinds(self):
        """Returns functions that each plan a fault: its name, datacenter, locality, seconds and context manager."""
        node_faults = {"kill -9": killed, "power cut": powered_off, "freeze": frozen, "unplug": unplugged}
        uplink_faults = {"cut uplink": "", "25% loss": "numgen random mod 4 0", "no UDP": "meta l4proto udp"}
        return [
            *(functools.partial(self.on_node, self.hub, *each) for each in node_faults.items()),
            *(functools.partial(self.on_node, self.any_site, *each) for each in node_faults.items()),
            *(functools.partial(self.on_node, self.large_site, *each) for each in list(node_faults.items())[:3]),
            *(functools.partial(self.on_uplink, self.any_site, *each) for each in uplink_faults.items()),
            *(functools.partial(self.on_uplink, self.hub, *each) for each in list(uplink_faults.items())[:2]),
            functools.partial(self.on_power, self.hub),
            functools.partial(self.on_power, self.any_site),
            functools.partial(self.on_power, self.large_site),
        ]

    def hub(self, _restarts):
        return self.fleet.hub

    def any_site(self, restarts):
        return self.pick_site(self.fleet.sites, restarts)

    def large_site(self, restarts):
        return self.pick_site([site for site in self.fleet.sites if len(site.agents) > 1], restarts)

    def pick_site(self, sites, restarts):
        busy = [fault.datacenter for fault in self.active]
        return self.random.choice(
            [site for site in sites if site not in busy and not (restarts and site.first in self.spared)]
        )

    def on_node(self, pick, name, fault):
        restarts = fault in (killed, powered_off)
        datacenter = pick(restarts)
        agents = [agent for agent in datacenter.agents if not (restarts and agent in self.spared)]
        agent, prefers_leader, role = self.random.choice(agents), self.random.random() < 0.5, ""
        with contextlib.suppress(*REQUEST_ERRORS):
            leader = datacenter.leader()
            agent = leader if prefers_leader and leader in agents else agent
            role = "the leader " if agent is leader and len(datacenter.servers) > 1 else ""
        return f"{name} of {role}{agent.name}", datacenter, True, self.random.randint(10, 45), fault(agent)

    def on_uplink(self, pick, name, match):
        datacenter = pick(False)
        # A site's fault outlasts the time after which the hub marks the site as offline.
        seconds = 45 if datacenter is self.fleet.hub else 110
        return f"{name} at {datacenter.name}", datacenter, False, seconds, dropping(datacenter.lan, match)

    def on_power(self, pick):
        datacenter = pick(True)
        agents = [agent for agent in datacenter.agents if agent not in self.spared]
        name = f"power cut of {', '.join(agent.name for agent in agents)}"
        return name, datacenter, True, self.random.randint(10, 45), powered_off(*agents)

    def start_next(self):
        self.heal(time.monotonic())
        if not self.deck:
            self.deck = self.kinds()
            self.random.shuffle(self.deck)
        name, datacenter, is_local, seconds, context = self.deck.pop()()
        start, heal = time.monotonic(), contextlib.ExitStack()
        heal.enter_context(context)
        self.active.append(Fault(datacenter, is_local, start, start + seconds, heal))
        self.all.append(self.active[-1])
        say(f"fault {len(self.all)}: {name}, until {clock(start + seconds)}")

    def heal(self, until):
        """Heals the faults that end by that time."""
        for fault in [fault for fault in self.active if fault.end <= until]:
            self.active.remove(fault)
            fault.heal.close()
