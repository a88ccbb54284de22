"""Small releases, and root file systems that contain only BusyBox."""

import functools
import hashlib
import os
import re
import shutil
import subprocess
import tempfile
import threading
import unittest
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CROSS = Path(__file__).resolve().parents[2] / "cross"
ARCHITECTURE = os.uname().machine
OTHER_ARCHITECTURE = {"x86_64": "aarch64", "aarch64": "x86_64"}[ARCHITECTURE]
ELF_MACHINES = {"x86_64": b"\x3e\0", "aarch64": b"\xb7\0"}
INIT_PROGRAMS = {"systemd": "usr/lib/systemd/systemd", "openrc": "sbin/openrc-run", "procd": "sbin/procd"}

Result = subprocess.CompletedProcess[str]


def run(*command: str | Path) -> Result:
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=False)


def output(*command: str | Path) -> str:
    done = run(*command)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.write_text(text)
    path.chmod(0o755 if text.startswith("#!") else 0o644)


class Release:
    """Has both flavors for both architectures. Each binary is a script that prints its own file name."""

    def __init__(self, directory: Path) -> None:
        self.path, plugins = directory / "release", directory / "plugins"
        for architecture, machine in ELF_MACHINES.items():
            for name in ("http_json", "ping"):
                write(plugins / f"{name}.wasm", "component")
                write(plugins / f"{name}.{architecture}.cwasm", architecture)
            header = directory / "lictor"
            header.write_bytes(bytes(18) + machine)
            output(CROSS / "release-directory", header, plugins, self.path)
            full = self.file(f"*{architecture}*-full")
            for binary in (full, full.with_name(full.name.replace("-full", "-edge"))):
                write(binary, f"#!/bin/sh\necho {binary.name}\n")
        self.update_checksums()

    def file(self, pattern: str) -> Path:
        [path] = self.path.glob(pattern)
        return path

    def binary(self, flavor: str = "full") -> Path:
        return self.file(f"*-{ARCHITECTURE}-*-{flavor}")

    def update_checksums(self) -> None:
        files = sorted(path for path in self.path.iterdir() if path.name != "SHA256SUMS")
        lines = (f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in files)
        write(self.path / "SHA256SUMS", "".join(lines))


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


@functools.cache
def busybox_files() -> tuple[str, list[str], list[str]]:
    """The program behind any wrapper, its libraries and its applets."""
    program = output("busybox", "readlink", "/proc/self/exe").strip()
    return program, re.findall(r"/\S+", run("ldd", program).stdout), output(program, "--list").split()


class Root:
    def __init__(self, path: Path) -> None:
        self.path = path
        program, libraries, applets = busybox_files()
        for source, target in [(program, "/bin/busybox"), *((library, library) for library in libraries)]:
            (path / target[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, path / target[1:])
        for applet in set(applets) - {"busybox"}:
            (path / "bin" / applet).symlink_to("busybox")
        (path / "usr").mkdir(exist_ok=True)
        (path / "proc/self").mkdir(parents=True)
        (path / "proc/self/exe").symlink_to("/bin/busybox")
        self.write("dev/null", "")
        self.write("etc/passwd", "root:x:0:0::/:/bin/sh\n")
        self.write("etc/group", "root:x:0:\n")
        self.set_memory(4096)

    def write(self, name: str, text: str) -> None:
        write(self.path / name, text)

    def read(self, name: str) -> str:
        return (self.path / name).read_text()

    def set_memory(self, mebibytes: int) -> None:
        self.write("proc/meminfo", f"MemTotal: {mebibytes << 10} kB\n")

    def add_init_system(self, name: str) -> None:
        self.write(INIT_PROGRAMS[name], "")

    def mock(self, name: str, script: str = "") -> None:
        """Adds a program that appends its arguments to /calls."""
        self.write(name, f'#!/bin/sh\necho "$*" >>/calls\n{script}\n')

    def run(self, *command: str) -> Result:
        return run("chroot", self.path, "/bin/env", "-i", "PATH=/usr/bin:/bin", *command)

    def access(self, name: str) -> str:
        return self.run("stat", "-c", "%U:%G %a", name).stdout.strip()

    def snapshot(self) -> dict[str, object]:
        def describe(path: Path) -> object:
            status = path.lstat()
            content = hash(path.read_bytes()) if path.is_file() and not path.is_symlink() else None
            return status.st_mode, status.st_uid, status.st_gid, content

        return {str(path): describe(path) for path in self.path.rglob("*") if path != self.path / "dev/null"}


class Case(unittest.TestCase):
    """Each case has a root file system, with a release in its /release."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root = Root(self.directory / "a root")
        self.release = Release(self.root.path)

    def serve_release(self) -> str:
        server = ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(QuietHandler, directory=self.release.path))
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"

    def on_host(self, *arguments: str) -> Result:
        """Runs install.sh with BusyBox, inside the root."""
        return self.root.run("sh", "/release/install.sh", *arguments)

    def into_image(self, *arguments: str, wrapper: tuple[str, ...] = ()) -> Result:
        """Runs install.sh with this machine's shell and tools, and installs into the root."""
        return run(*wrapper, "sh", self.release.path / "install.sh", f"--root={self.root.path}", *arguments)

    def succeeds(self, done: Result) -> str:
        self.assertEqual((done.returncode, done.stderr), (0, ""), done.stdout)
        self.assertEqual([name for name in self.root.snapshot() if ".lictor-" in name], [])
        return done.stdout
