"""An emulated arm64 device with Debian's kernel and systemd. `run` provides the namespace and the directory."""

import lzma
import os
import shutil
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

from card import Card
from lab import CommandError, run, start, until

PARTS = Path(os.environ["LICTOR_DEVICE"])
# The host's loopback interface as the device sees it, and the address at which the host reaches the device's ports.
HOST, DEVICE = "10.0.2.2", "127.0.2.15"
# The device's own address. With `use_lan`, the host has the address HOST on the same network.
LAN_ADDRESS = "10.0.2.15"
SHELL_PORT = 2323
# The processors of the Raspberry Pi 3 and 5.
CPUS = {"4k": "cortex-a53", "16k": "cortex-a76"}
# In the order of their dependencies.
MODULES = ["virtio_blk", "failover", "net_failover", "virtio_net", "crc16", "crc32c_generic", "mbcache", "jbd2", "ext4"]
# The last four only shorten the boot.
KERNEL_ARGUMENTS = "console=ttyAMA0 quiet panic=-1 mitigations=off cryptomgr.notests nowatchdog norandmaps"

# Adds files to the root file system in a directory. The device then boots from a write-protected disk.
Firmware = Callable[[Path], None]

SHELL_UNIT = f"""[Service]
ExecStart=/usr/bin/busybox nc -ll -p {SHELL_PORT} -e /usr/bin/sh
OOMScoreAdjust=-1000
"""


def tool(name: str) -> list[str]:
    """The command line of a program that `install` has unpacked."""
    host = PARTS / "host"
    libraries = ":".join(str(path) for pattern in ("lib/*-gnu", "usr/lib/*-gnu") for path in host.glob(pattern))
    program = next(path for pattern in (f"*bin/{name}", f"usr/*bin/{name}") for path in host.glob(pattern))
    return ["env", f"LD_LIBRARY_PATH={libraries}", str(program)]


def build_initramfs(kernel: Path) -> None:
    root = Path("initramfs")
    (root / "modules").mkdir(parents=True)
    (root / "bin").mkdir()
    shutil.copy(PARTS / "system/usr/bin/busybox", root / "bin")
    shutil.copy(Path(__file__).with_name("init"), root)
    for number, name in enumerate(MODULES):
        for module in kernel.glob(f"usr/lib/modules/**/{name}.ko.xz"):
            (root / f"modules/{number}-{name}.ko").write_bytes(lzma.decompress(module.read_bytes()))
    names = "\n".join(str(path.relative_to(root)) for path in root.rglob("*")).encode()
    archive = subprocess.run([*tool("cpio"), "-oHnewc"], cwd=root, input=names, capture_output=True, check=True)
    Path("initrd").write_bytes(archive.stdout)


def add_service(root: Path, name: str, unit: str) -> None:
    units = root / "etc/systemd/system"
    (units / f"{name}.service").write_text(unit)
    (units / f"multi-user.target.wants/{name}.service").symlink_to(f"../{name}.service")


def build_system(package: Path | None, firmware: Firmware | None) -> None:
    """Nothing has configured the unpacked packages, so this does the little that a boot needs."""
    root = Path("system")
    shutil.copytree(PARTS / "system", root, symlinks=True, ignore=shutil.ignore_patterns("doc", "locale", "man"))
    if package:
        shutil.copy(package, root / "lictor.deb")
    for name in ("passwd", "group"):
        shutil.copy(root / f"usr/share/base-passwd/{name}.master", root / "etc" / name)
    (root / "etc/machine-id").write_text(f"{1:032x}\n")
    (root / "etc/resolv.conf").write_text(f"nameserver {HOST}\n")
    (root / "var/lib/lictor").mkdir()
    shutil.rmtree(root / "usr/lib/systemd/system-generators")
    units = root / "etc/systemd/system"
    (units / "multi-user.target.wants").mkdir(parents=True)
    add_service(root, "shell", SHELL_UNIT)
    for unit in ("getty.target", "systemd-logind.service", "systemd-firstboot.service", "systemd-modules-load.service"):
        (units / unit).symlink_to("/dev/null")
    if firmware:
        firmware(root)
    run(*tool("mke2fs"), "-qt", "ext4", "-d", str(root), "system.img", "400M")
    shutil.rmtree(root)


class Machine:
    def __init__(
        self, pages: str, memory_mib: int, disk_mib: int, package: Path | None, seed: int, firmware: Firmware | None = None
    ) -> None:
        self.pages, self.memory_mib, self.read_only = pages, memory_mib, "on" if firmware else "off"
        build_initramfs(PARTS / pages)
        build_system(package, firmware)
        run(*tool("mke2fs"), "-qt", "ext4", "-m0", "-b4096", "card.img", f"{disk_mib}M")
        self.card = Card(Path("card.img").absolute(), seed)
        ports = [("tcp", SHELL_PORT), ("tcp", 8500), ("udp", 8600)]
        forwards = ",".join(f"hostfwd={protocol}:{DEVICE}:{port}-:{port}" for protocol, port in ports)
        self.address, self.network = DEVICE, f"user,ipv6=off,{forwards}"

    def use_lan(self) -> None:
        """Replaces qemu's NAT with the host's interface `lan`, which also carries gossip and multicast."""
        run("ip", "tuntap", "add", "lan", "mode", "tap")
        run("ip", "address", "add", f"{HOST}/24", "dev", "lan")
        run("ip", "link", "set", "lan", "up")
        self.address, self.network = LAN_ADDRESS, "tap,ifname=lan,script=no,downscript=no"

    def boot(self) -> None:
        self.power_on()
        until("the device's shell", lambda: self.shell("echo up", timeout_s=2))

    def power_on(self) -> None:
        self.qemu = start(
            "console",
            *tool("qemu-system-aarch64"),
            *("-M", "virt", "-cpu", CPUS[self.pages], "-m", str(self.memory_mib)),
            *("-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio"),
            *("-kernel", str(next((PARTS / self.pages / "boot").glob("vmlinuz-*")))),
            *("-initrd", "initrd", "-append", KERNEL_ARGUMENTS),
            *("-drive", f"if=none,id=system,file=system.img,format=raw,cache=unsafe,readonly={self.read_only}"),
            *("-device", "virtio-blk-pci,drive=system"),
            *("-blockdev", self.card.attach(), "-device", "virtio-blk-pci,drive=card"),
            *("-netdev", f"{self.network},id=net", "-device", "virtio-net-pci,netdev=net,romfile="),
        )

    def cut_power(self, not_before: int | None = None) -> int:
        """Returns the card's position at the cut, which is `not_before` or later. The default is the present."""
        not_before = self.card.position() if not_before is None else not_before
        self.qemu.kill()
        self.qemu.wait()
        return self.card.cut_power(not_before)

    def shell(self, script: str, timeout_s: int = 300) -> str:
        """Runs a script as root, and returns its output."""
        with socket.create_connection((self.address, SHELL_PORT), timeout=timeout_s) as connection:
            connection.sendall(f"(set -e\n{script}\n) </dev/null 2>&1; printf '\\n%s' $?; exit\n".encode())
            output, _, status = connection.makefile(errors="replace").read().rpartition("\n")
        if status != "0":
            raise CommandError(f"{script}: {output}")
        return output.strip()

    def write(self, path: str, text: str) -> None:
        self.shell(f"cat >{path} <<'END'\n{text}\nEND")

    def save_journal(self) -> None:
        try:
            Path("device.log").write_text(self.shell("journalctl -b --no-pager", timeout_s=60))
        except (OSError, CommandError) as error:
            print(f"could not save the device's journal: {error}")
