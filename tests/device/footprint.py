"""Installs `edge` with three plugins on a device with a small data disk, and updates it twice from its hub."""

import argparse
import hashlib
import shutil
import tarfile
from pathlib import Path

from appliance import Appliance
from lab import LICTOR, passed, run, until
from releases import FleetDirectory, find_binary
from shop import Site
from update import Update

PLUGINS = ["http-json", "ping", "script"]
SELECTION = f"--plugins={','.join(PLUGINS)}"
INSTALLED_BYTES_TARGET = 25_000_000
# Emulated plugins need more CPU time than real ones.
BUNDLED = {"bundled": True, "limits": {"cpu": "20s", "wall": "60s"}}


def read_plugins(support: Path) -> bytes:
    with tarfile.open(support) as archive:
        files = (archive.extractfile(f"common/usr/lib/lictor/plugins/{name}.aarch64.cwasm") for name in PLUGINS)
        return b"".join(file.read() for file in files if file)


def create_releases(fleet: FleetDirectory, distribution: Path, is_patch: bool) -> dict[str, str]:
    """Returns the digest of each version's binary."""
    binary, support = find_binary(distribution), next(distribution.glob("lictor-*-aarch64-support.tar.gz"))
    assert binary.name.endswith("-edge"), f"{distribution} has no aarch64 edge binary"
    # A node links unchanged plugins. A copy at the end of the binary takes the space that changed ones would.
    padding = b"" if is_patch else read_plugins(support)
    digests, base = {"old": hashlib.sha256(binary.read_bytes()).hexdigest()}, distribution
    for sequence, name in enumerate(fleet.versions, 1):
        content = binary.read_bytes() + padding + name.encode()
        Path(name).mkdir()
        Path(name, binary.name).write_bytes(content)
        shutil.copy(support, name)
        flags = [f"-key={fleet.key}", f"-binaries={name}", f"-sequence={sequence}", SELECTION]
        run(LICTOR, "release", "create", *flags, *([f"-base={base}"] if is_patch else []), f"{fleet.fleet}/releases/{name}")
        digests[name], base = hashlib.sha256(content).hexdigest(), Path(name)
    return digests


def expect_plugins(device: Appliance, step: str) -> None:
    def serving() -> list[str]:
        return sorted(plugin["Name"] for plugin in device.site.api("GET", "agent/plugins") if plugin.get("Serving"))

    until("the plugins", lambda: serving() == PLUGINS)
    used, free = device.machine.shell("df -B1 --output=used,avail /var/lib/lictor").split()[-2:]
    passed(f"{step}: all plugins are loaded; the data disk has {int(used):,} bytes used and {int(free):,} free")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("pages", choices=["4k", "16k"])
    parser.add_argument("--disk", type=int, metavar="MIB", help="the size of the data disk: 96, or 64 with --patch")
    parser.add_argument("--patch", action="store_true", help="updates with a tiny delta and unchanged plugins")
    parser.add_argument("--timeout", type=int, default=60, metavar="SECONDS", help="the timeout of each trial")
    options = parser.parse_args()
    disk_mib = options.disk or (64 if options.patch else 96)

    fleet = FleetDirectory(Path.cwd(), {"first": "first", "second": "second"})
    digests = create_releases(fleet, options.release, options.patch)
    site = Site()
    site.config |= {"fleet": {"release_keys": [fleet.public_key]}, "plugin": dict.fromkeys(PLUGINS, BUNDLED)}
    device = Appliance(site, options.release, digests, options.pages, 1, disk_mib, (SELECTION,))
    assert device.boot() == "old"
    # The appliance has deleted the link that enables lictor-init.
    installed = int(device.machine.shell("cd /; du -cb $(busybox grep -v wants usr/lib/lictor/files)").split()[-2])
    verdict = "met" if installed <= INSTALLED_BYTES_TARGET else "MISSED"
    print(f"  installed: {installed:,} bytes; the target of {INSTALLED_BYTES_TARGET:,} is {verdict}", flush=True)
    expect_plugins(device, "installation")
    until("the site at the hub", lambda: site.via_hub("GET", "kv/ledger/0"))
    for name in fleet.versions:
        Update(device, fleet, name, is_kept=True, timeout_s=options.timeout).finish()
        expect_plugins(device, f"{name} update")


main()
