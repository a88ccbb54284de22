#!/usr/bin/env python3
"""A hub and 20 sites on loopback, with a bad rollout to watch. Runs until it is interrupted, then deletes its files.

    tests/ui/demo_fleet.py path/to/lictor

The hub serves the UI from this checkout: edit a file in agent/endpoints/ui, and reload the page.
"""
import contextlib
import pathlib
import signal
import sys
import tempfile
import time

from agent_site import Site
from browser import until
from fleet_sites import Sites, closed_port, service

PAGES = pathlib.Path(__file__).resolve().parents[2] / "agent/endpoints/ui"
# The labels of each group of sites, and its size.
GROUPS = [("ring=0", "country=de", 2), ("ring=1", "country=de", 8), ("ring=1", "country=fr", 6), ("ring=1", "country=ch", 4)]
STAGES = ["-stages=ring=0,50%", "-wait=20s", "-on-failure=halt"]


def say(text: str) -> None:
    print(text, flush=True)


def start_sites(sites: Sites) -> list[Site]:
    shops: list[Site] = []
    for ring, country, count in GROUPS:
        invitation = sites.invite(f"-label={ring}", f"-label={country}")
        for _ in range(count):
            shops.append(sites.start(f"shop-{len(shops) + 1:02}", invitation, {"profile": "edge"}))
    return shops


def scanner(port: int) -> str:
    """A service only for ring 1, so that the first stage cannot reveal its wrong port."""
    return service("scanner", port).replace("  service {", '  sites = { ring = "1" }\n  service {')


def play(hub: Site, sites: Sites, wrong_port: int) -> None:
    say(f"Starting 20 sites. The hub's UI is at {hub.ui}#/fleet")
    shops = start_sites(sites)
    # The hub's HTTP port stands in for the applications at the sites.
    sites.wait_for(len(shops), sites.apply(service("till", hub.http) + scanner(hub.http)))
    shops[6].register("label-printer", "critical", "out of labels since 14:02")
    shops[11].register("cold-store", "warning", "7.6 °C, the limit is 7.0 °C")
    shops[-1].agent.terminate()
    sites.start("shop-21", sites.invite("-approve", "-label=ring=1"), {"profile": "edge"})
    say("All sites run revision 1. shop-20 is now offline, and shop-21 awaits approval.")
    say(f"For commands such as `lictor site list`: export CONSUL_HTTP_ADDR=127.0.0.1:{hub.http}")
    time.sleep(15)

    revision = sites.apply(service("till", hub.http, "v2") + scanner(wrong_port), *STAGES)
    say(f"Revision {revision} has a wrong port that only ring 1 uses. Watch its rollout at {hub.ui}#/rollout")
    until(lambda: time.sleep(1) or hub.api("GET", "/v1/fleet/rollout")["Rollout"]["Phase"] in ("halted", "undone"), float("inf"))
    say("The rollout has stopped. If it has halted, undo it in the UI or with `lictor rollout undo`. Press Ctrl-C to end the demo.")
    signal.pause()


def main() -> None:
    for ending in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lictor-demo.")))
        hub = Site(sys.argv[1], folder, flags=["-datacenter=hub", f"-ui-dir={PAGES}"])
        stack.callback(hub.kill)
        play(hub, stack.enter_context(Sites(hub)), stack.enter_context(closed_port()))


if __name__ == "__main__":
    main()
