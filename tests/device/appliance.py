"""A site's server with a read-only root, and the conditions that must hold after each of its boots."""

import base64
import json
import shutil
import time
from collections import deque
from pathlib import Path

from lab import TIMEOUT_S, run, until, write
from machine import Machine
from probe import Probe, Sample, install_probe
from releases import find_binary
from shop import Site

# The console outlasts a power cut, unlike a journal on this device.
MANAGER = "[Manager]\nLogTarget=console\nLogColor=no\nDefaultStandardOutput=null\n"
LOG_TO_CONSOLE = "[Service]\nStandardOutput=append:/dev/ttyAMA0\nDeviceAllow=/dev/ttyAMA0 rw\n"

# Prints the digest of the installed binary, and then that of the newest process. A supervisor is older than its agent.
DIGESTS = """
for process in $(cat /sys/fs/cgroup/system.slice/lictor.service/cgroup.procs); do
  if [ "$process" -gt "${newest:-0}" ]; then newest=$process; fi
done
exec 3</proc/$newest/exe
installed=$(sha256sum </usr/bin/lictor)
if [ /dev/fd/3 -ef /usr/bin/lictor ]; then running=$installed; else running=$(sha256sum <&3); fi
echo "${installed%% *} ${running%% *}"
"""
POLL_INTERVAL_S = 0.05
# A power cut may take back the disk requests of this many polls. The hub remembers that time, so it must be short.
REWIND_POLLS = 8
IDLE_SAMPLES = 15


class Appliance:
    def __init__(
        self,
        site: Site,
        distribution: Path,
        digests: dict[str, str],
        pages: str,
        seed: int,
        disk_mib: int = 256,
        install_flags: tuple[str, ...] = (),
    ) -> None:
        """`digests` has those of the `old` binary, which is in `distribution`, and of the later ones."""
        self.site, self.distribution, self.digests, self.install_flags = site, distribution, digests, install_flags
        self.machine = Machine(pages, memory_mib=128, disk_mib=disk_mib, package=None, seed=seed, firmware=self._install)
        self.keys: dict[str, str] = {}
        self.positions: deque[int] = deque(maxlen=REWIND_POLLS)
        self.boot_times_s: list[float] = []

    def _install(self, root: Path) -> None:
        flavor = find_binary(self.distribution).name.rpartition("-")[2]
        flags = (f"--root={root}", "--arch=aarch64", f"--flavor={flavor}", *self.install_flags)
        run("sh", str(self.distribution / "install.sh"), *flags)
        (root / "etc/lictor.d/shop.json").write_text(json.dumps(self.site.config))
        (root / "etc/lictor.d/shop.json").chmod(0o644)
        units = root / "etc/systemd/system"
        (units / "multi-user.target.wants/lictor.service").symlink_to("/usr/lib/systemd/system/lictor.service")
        write(f"{units}/lictor.service.d/console.conf", LOG_TO_CONSOLE)
        write(f"{root}/etc/systemd/system.conf", MANAGER)
        install_probe(root)
        # Each of Debian's own services would add seconds to every boot.
        for wanted in root.glob("usr/lib/systemd/system/*.target.wants"):
            shutil.rmtree(wanted)
        (units / "systemd-tmpfiles-setup.service").symlink_to("/dev/null")

    def boot(self) -> str:
        """Boots and checks the device. Returns the version that it runs."""
        began = time.monotonic()
        self.probe = Probe()
        self.machine.power_on()
        while not any(sample.has_started for sample in self.poll()):
            assert not self.probe.has_unit_failed, "the agent has failed: see console.log"
            assert time.monotonic() < began + TIMEOUT_S, "the agent did not start: see console.log"
        version = self.running_version()
        self.expect_keys()
        self.write_key()
        self.boot_times_s.append(time.monotonic() - began)
        return version

    def poll(self) -> list[Sample]:
        """Waits briefly, and returns the new samples."""
        time.sleep(POLL_INTERVAL_S)
        assert self.machine.qemu.poll() is None, "the device has stopped by itself: see console.log"
        self.positions.append(self.machine.card.position())
        return self.probe.read()

    def idle_sample(self) -> Sample:
        """Lets the agent settle, and returns its state."""
        self.poll()
        samples: list[Sample] = []
        while len(samples) < IDLE_SAMPLES:
            samples += self.poll()
        return samples[-1]

    def cut_power(self) -> Sample:
        """Returns the last state before the cut."""
        self.machine.cut_power(not_before=self.positions[0])
        self.probe.read()
        return self.probe.latest

    def running_version(self) -> str:
        installed, running = until("the digests of the binaries", lambda: self.machine.shell(DIGESTS)).split()
        assert installed == self.digests["old"], f"/usr/bin/lictor has changed to the digest {installed}"
        versions = [version for version, digest in self.digests.items() if digest == running]
        assert versions, f"the agent's binary has the digest {running}, which is neither version"
        return versions[0]

    def release_tag(self) -> str:
        members = until("the members", lambda: self.site.api("GET", "agent/members"))
        return str(members[0]["Tags"].get("release", ""))

    def write_key(self) -> None:
        key = f"ledger/{len(self.keys)}"
        until("an acknowledged write", lambda: self.site.api("PUT", f"kv/{key}", key * 20))
        self.keys[key] = key * 20
        # No power cut may go back to before the acknowledgment.
        self.positions.clear()
        self.positions.append(self.machine.card.position())

    def expect_keys(self) -> None:
        (entries,) = until("the keys", lambda: [self.site.api("GET", "kv/ledger/?recurse&consistent") or []])
        found = {entry["Key"]: base64.b64decode(entry["Value"] or "").decode() for entry in entries}
        lost = [key for key, value in self.keys.items() if found.get(key) != value]
        assert not lost, f"acknowledged writes are lost or changed: {lost}"
