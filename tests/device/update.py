"""One rollout of a release to the device. It ends with the release confirmed, or with the device's return."""

import re
import time
from collections import defaultdict
from collections.abc import Callable
from enum import IntEnum

from appliance import Appliance
from lab import LICTOR, http, run, until
from probe import Sample
from releases import FleetDirectory
from shop import HUB

ROLLOUT = f"http://{HUB}:8500/v1/fleet/rollout"
ROLLOUT_POLL_INTERVAL_S = 2
# One wait lasts at most this many trial timeouts. That includes the site's own retry of a reverted revision.
WAIT_TIMEOUTS_MAX = 7


class Phase(IntEnum):
    WAITING = 0
    DOWNLOAD = 1
    # Includes the new binary's validation of the configuration.
    UNPACKING = 2
    RESTART = 3
    TRIAL = 4
    CONFIRMATION = 5
    CLEANUP = 6
    RETURN = 7
    FINISHED = 8


class TrialEndedError(Exception):
    """The device has left the trial by itself, which it may do after repeated power cuts."""


class Update:
    def __init__(self, device: Appliance, releases: FleetDirectory, name: str, is_kept: bool, timeout_s: int) -> None:
        """Starts the rollout. Unless the release `is_kept`, the rollout waits at its gate for `undo`."""
        self.device, self.name, self.is_kept, self.timeout_s = device, name, is_kept, timeout_s
        self.versions = releases.versions
        self.is_undone = self.has_had_trial = self.has_halted = False
        # The samples of the current boot.
        self.samples: dict[Phase, list[Sample]] = defaultdict(list)
        self.phase, self.sampled_at, self.next_rollout_poll = Phase.WAITING, time.monotonic(), 0.0
        releases.assign(name)
        device.write_key()
        device.poll()
        self.before = device.probe.latest
        # A power cut or a slow host fails the gate. With `halt`, the device keeps its assignment anyway.
        gate = ("-stages=100%", f"-wait={'1s' if is_kept else '1h'}", f"-timeout={timeout_s}s", "-on-failure=halt")
        run(LICTOR, "fleet", "apply", "-detach", *gate, str(releases.fleet))

    def duration_s(self, phase: Phase) -> float:
        return sum(sample.interval_s for sample in self.samples[phase])

    def wait_for(self, phase: Phase, delay_s: float = 0) -> None:
        """Waits until the update has spent `delay_s` in a phase, or has passed that phase."""

        def is_due() -> bool:
            spent_s = self.duration_s(phase) + time.monotonic() - self.sampled_at
            return self.phase > phase or (self.phase == phase and spent_s >= delay_s)

        self._wait(f"the phase {phase.name.lower()}", is_due)

    def cut_power(self) -> Phase:
        """Returns the phase in which the power failed."""
        phase = self._classify(self.device.cut_power())
        self.samples.clear()
        self.phase, self.has_had_trial = Phase.WAITING, False
        return phase

    def undo(self) -> None:
        run(LICTOR, "rollout", "undo")
        self.device.poll()
        self.is_undone = True

    def finish(self) -> None:
        """Waits for the cleanup or the return, and checks that the device runs its confirmed release."""
        device = self.device
        self.wait_for(Phase.FINISHED if self.is_undone else Phase.CLEANUP)
        self._wait("the deletion of unused releases", lambda: not device.probe.latest.unconfirmed_directories())
        name = device.probe.latest.confirmed("Name")
        until(f"the member tag release={name}", lambda: device.release_tag() == name)
        assert device.running_version() == self.versions.get(name, "old"), f"the release {name!r} runs the wrong binary"
        device.expect_keys()

    def _wait(self, what: str, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUTS_MAX * self.timeout_s
        while True:
            for sample in self.device.poll():
                self._observe(sample)
            if is_done():
                return
            self._follow_rollout()
            if time.monotonic() > deadline:
                reports = run(LICTOR, "rollout", "status") + run(LICTOR, "site", "read", "shop")
                raise TimeoutError(f"timed out waiting for {what}: {self.device.probe.latest}\n{reports}")

    def _observe(self, sample: Sample) -> None:
        self.phase, self.sampled_at = self._classify(sample), time.monotonic()
        self.samples[self.phase].append(sample)
        self.has_had_trial |= bool(sample.record.get("Trial"))
        failure = sample.record.get("Failure") or {}
        # Otherwise a return to the old version would hide a file that a power cut has damaged.
        assert not failure.get("Faults"), f"the release {self.name} {failure['Reason']}"
        if not self.is_undone and (failure or (self.has_had_trial and self.phase < Phase.RESTART)):
            raise TrialEndedError(failure.get("Reason", "was reverted by the site"))

    def _classify(self, sample: Sample) -> Phase:
        trial, has_files = sample.record.get("Trial"), bool(sample.unconfirmed_directories())
        if self.is_undone:
            return Phase.RETURN if trial or has_files or sample.record.get("Failure") else Phase.FINISHED
        if sample.confirmed("Name") == self.name:
            return Phase.CLEANUP if has_files or self.has_had_trial else Phase.FINISHED
        if trial and trial["IsProven"]:
            return Phase.CONFIRMATION
        if trial:
            return Phase.TRIAL if sample.has_started else Phase.RESTART
        if sample.is_downloading:
            return Phase.DOWNLOAD
        return Phase.UNPACKING if has_files else Phase.WAITING

    def _follow_rollout(self) -> None:
        """Completes a halted rollout once the release is proven, because the device confirms only a stable revision."""
        if time.monotonic() < self.next_rollout_poll:
            return
        self.next_rollout_poll = time.monotonic() + ROLLOUT_POLL_INTERVAL_S
        rollout = http("GET", ROLLOUT)["Rollout"]
        if rollout["Phase"] != "halted":
            return
        shortage = re.search(r"needs \d+ MiB free, and has \d+ MiB", str(http("GET", f"http://{HUB}:8500/v1/site/shop")))
        assert not shortage, f"the release {self.name} {shortage[0]}"
        if not self.has_halted:
            self.has_halted = True
            print(f"  note: the gate has halted the rollout: {rollout['Failure']}", flush=True)
        if self.is_kept and self.phase == Phase.CONFIRMATION:
            http("PUT", f"{ROLLOUT}/resume")
