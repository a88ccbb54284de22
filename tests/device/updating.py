"""Updates an emulated device with a read-only root from its hub: first undisturbed, and then with power cuts."""

import argparse
import math
import os
import random
import statistics
import time
from collections import Counter
from pathlib import Path

from appliance import Appliance
from lab import passed, until
from probe import Sample
from releases import VERSIONS, Releases
from shop import Site
from update import Phase, TrialEndedError, Update

# The last cut hits the cleanup or the return. With its own restart, an update thus stays within the 3 restarts that a
# node tolerates before it suspends a revision.
CUTS_PER_UPDATE = 3
EARLY_PHASES = [Phase.DOWNLOAD, Phase.UNPACKING, Phase.RESTART, Phase.TRIAL, Phase.CONFIRMATION]
# The deletions of a cleanup stay in the write cache for longer than this.
CLEANUP_TIME_S = 1
# With this many cuts, every phase must get one.
CUTS_FOR_ALL_PHASES = 30
ENDED_TRIALS_MAX = 5


def describe_memory(update: Update, idle: Sample) -> str:
    def peak(samples: list[Sample]) -> str:
        return f"{(max(it.anonymous_bytes for it in samples) - idle.anonymous_bytes) / 2**20:+.1f}" if samples else "none"

    staging = [sample for phase in Phase if phase < Phase.RESTART for sample in update.samples[phase]]
    parts = {
        "staging": [sample for sample in staging if sample.processes <= update.before.processes],
        "validation": [sample for sample in staging if sample.processes > update.before.processes],
        "restart and trial": update.samples[Phase.RESTART] + update.samples[Phase.TRIAL],
        "afterward, with the supervisor": update.samples[Phase.CONFIRMATION],
    }
    peaks = "; ".join(f"{name} {peak(samples)}" for name, samples in parts.items())
    return f"idle {idle.anonymous_bytes / 2**20:.1f}; {peaks}"


class Scenario:
    def __init__(self, device: Appliance, releases: Releases, timeout_s: int, seed: int) -> None:
        self.device, self.releases, self.timeout_s = device, releases, timeout_s
        self.random = random.Random(seed)
        self.durations_s: dict[str, dict[Phase, float]] = {}
        self.aimed: Counter[Phase] = Counter()
        # The phase of each cut, and the version that ran after it.
        self.cuts: list[tuple[Phase, str]] = []
        self.ended_trials = 0

    def measure(self, name: str, is_kept: bool, idle: Sample) -> None:
        update = Update(self.device, self.releases, name, is_kept, self.timeout_s)
        update.wait_for(Phase.CONFIRMATION, delay_s=3)
        before, after = update.before, self.device.probe.latest
        received, sent = after.received_bytes - before.received_bytes, after.sent_bytes - before.sent_bytes
        passed(f"{name} update: {received + sent:,} bytes ({received:,} received, {sent:,} sent)")
        passed(f"{name} update: MiB of anonymous memory: {describe_memory(update, idle)}")
        assert (self.device.running_version(), self.device.release_tag()) == ("new", name)
        if not is_kept:
            update.undo()
        update.finish()
        durations_s = {phase: update.duration_s(phase) for phase in Phase}
        seconds = ", ".join(f"{phase.name.lower()} {value:.1f}" for phase, value in durations_s.items() if value)
        passed(f"{name} update: {'confirmed' if is_kept else 'undone'}; seconds: {seconds}")
        self.durations_s[name] = durations_s | {Phase.CONFIRMATION: self.timeout_s / 2, Phase.CLEANUP: CLEANUP_TIME_S}

    def cut_updates(self, count: int) -> None:
        """Rolls out each release until its share of the cuts is used up, and undoes all but its last rollout."""
        # The device copies the old binary from its root, which takes about as long as applying a delta.
        self.durations_s["back"] = self.durations_s["delta"] | {Phase.DOWNLOAD: 0}
        for position, name in enumerate(VERSIONS, 1):
            later_updates = math.ceil(count / CUTS_PER_UPDATE * (len(VERSIONS) - position) / len(VERSIONS))
            share = count - CUTS_PER_UPDATE * later_updates
            while share > 0 and self.device.probe.latest.confirmed("Name") != name:
                self._cut_update(name, cuts_left=share - len(self.cuts))

    def _cut_update(self, name: str, cuts_left: int) -> None:
        is_kept = cuts_left <= CUTS_PER_UPDATE
        # The device keeps the downloads of an undone release, so only its first rollout could be cut in that phase.
        self.device.machine.shell("rm -f /var/lib/lictor/releases/files/*")
        update = Update(self.device, self.releases, name, is_kept, self.timeout_s)
        try:
            for phase in self._choose_phases(name, min(cuts_left, CUTS_PER_UPDATE) - 1):
                self._cut(update, phase)
            update.wait_for(Phase.CONFIRMATION)
            if not is_kept:
                update.undo()
            if cuts_left > 0:
                self._cut(update, Phase.CLEANUP if is_kept else Phase.RETURN)
            update.finish()
        except TrialEndedError as reason:
            self.ended_trials += 1
            assert self.ended_trials <= ENDED_TRIALS_MAX, f"too many trials have ended; the last release {reason}"
            passed(f"the release {name} {reason}, so it is rolled out again")
            update.undo()
            update.finish()

    def _choose_phases(self, name: str, count: int) -> list[Phase]:
        """Prefers the phases with the fewest cuts, and then the download, which only some releases have."""
        hits = Counter(phase for phase, _ in self.cuts)
        phases = [phase for phase in EARLY_PHASES if self.durations_s[name][phase]]
        phases.sort(key=lambda phase: (hits[phase], phase != Phase.DOWNLOAD, self.aimed[phase], self.random.random()))
        return sorted(phases[: max(count, 0)])

    def _cut(self, update: Update, aim: Phase) -> None:
        self.aimed[aim] += 1
        # A phase can be shorter than it was in the undisturbed update. The speed of a download varies most.
        delay_s = self.random.uniform(0, (0.4 if aim == Phase.DOWNLOAD else 0.9) * self.durations_s[update.name][aim])
        update.wait_for(aim, delay_s)
        phase = update.cut_power()
        print(f"  cut {len(self.cuts) + 1}: {phase.name.lower()} of the release {update.name}", flush=True)
        self.cuts.append((phase, self.device.boot()))
        passed(f"the {self.cuts[-1][1]} version and all keys after {self.device.boot_times_s[-1]:.0f} s")

    def print_cuts(self) -> None:
        print(f"  {'Phase':<14}Cuts  Then old  Then new")
        for phase in Phase:
            old, new = (self.cuts.count((phase, version)) for version in ("old", "new"))
            if old + new or Phase.WAITING < phase < Phase.FINISHED:
                print(f"  {phase.name.lower():<14}{old + new:>4}{old:>10}{new:>10}", flush=True)


def parse_options() -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(os.environ["CALLER_DIRECTORY"], text)

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("pages", choices=["4k", "16k"])
    parser.add_argument("--new", type=path, metavar="RELEASE", help="the release directory of the new version")
    parser.add_argument("--cuts", type=int, default=30, help="0 runs only the undisturbed updates")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--timeout", type=int, default=60, metavar="SECONDS", help="the timeout of each trial")
    parser.add_argument("--cache", type=path, default=Path.cwd(), metavar="DIRECTORY", help="keeps the signed releases")
    return parser.parse_args()


def main() -> None:
    options, began = parse_options(), time.monotonic()
    releases = Releases(options.cache, options.release, options.new)
    for name in VERSIONS if options.cuts else ("delta", "full"):
        releases.create(name)
    passed(f"signed releases in {time.monotonic() - began:.0f} s")
    site = Site()
    site.config["fleet"] = {"release_keys": [releases.public_key]}
    device = Appliance(site, options.release, releases.digests, options.pages, options.seed)
    assert device.boot() == "old"
    assert "Read-only file system" in device.machine.shell("! touch /usr/bin/lictor")
    until("the site at the hub", lambda: site.via_hub("GET", "kv/ledger/0"))
    passed(f"a site with a read-only root after {device.boot_times_s[0]:.0f} s")
    idle = device.idle_sample()

    scenario = Scenario(device, releases, options.timeout, options.seed)
    scenario.measure("full", is_kept=False, idle=idle)
    scenario.measure("delta", is_kept=not options.cuts, idle=idle)
    if not options.new:
        print("  note: without --new, the delta is smaller than that of any real change", flush=True)
    if options.cuts:
        try:
            scenario.cut_updates(options.cuts)
        finally:
            scenario.print_cuts()
    assert (VERSIONS[device.probe.latest.confirmed("Name")], device.running_version()) == ("new", "new")
    boot_s = statistics.median(device.boot_times_s)
    passed(f"the new version is confirmed, with all {len(device.keys)} keys; median boot {boot_s:.0f} s")
    missed = {*EARLY_PHASES, Phase.CLEANUP, Phase.RETURN} - {phase for phase, _ in scenario.cuts}
    assert options.cuts < CUTS_FOR_ALL_PHASES or not missed, f"no cut has hit these phases: {missed}"


main()
