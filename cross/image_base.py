"""Selects the files that the default image takes from Debian's packages: those of base/files.txt, their shared
libraries, and the copyright file and dpkg record of every package that contributes a file."""

import email
import fnmatch
import io
import posixpath
import re
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

BASE = Path(__file__).absolute().parent / "base"
# These link to /bin, so that a script finds a program at Alpine's path and at Debian's.
BIN_ALIASES = {"sbin": "bin", "usr/bin": "../bin", "usr/sbin": "../bin"}


@dataclass(frozen=True)
class File:
    """A regular file, or a symbolic link if it has a target."""

    content: bytes = b""
    mode: int = 0o644
    target: str = ""


class Package:
    """The control fields and the files of a .deb archive."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.fields = email.message_from_bytes(subprocess.check_output(["dpkg-deb", "--field", path]))
        self.name = str(self.fields["Package"])
        self.files: dict[str, File] = {}
        with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(["dpkg-deb", "--fsys-tarfile", path]))) as archive:
            for entry in archive:
                name = posixpath.normpath(entry.name)
                if entry.issym():
                    self.files[name] = File(target=entry.linkname)
                elif content := archive.extractfile(entry):
                    self.files[name] = File(content.read(), entry.mode & 0o755)

    def status(self) -> str:
        """The package's record in dpkg's database, which vulnerability scanners read."""
        names = ["Package", "Source", "Version", "Architecture", "Maintainer"]
        lines = [f"{name}: {self.fields[name]}\n" for name in names if name in self.fields]
        return "".join(lines) + "Status: install ok installed\n\n"


def read_rows(name: str) -> list[list[str]]:
    return [line.split() for line in (BASE / name).read_text().splitlines() if line and not line.startswith("#")]


def load_packages(architecture: str) -> dict[str, Package]:
    download = subprocess.run([BASE / "download", architecture], stdout=subprocess.PIPE, text=True, check=False)
    if download.returncode != 0:
        sys.exit(download.returncode)
    packages = map(Package, sorted(Path(download.stdout.strip()).glob("*.deb")))
    return {package.name: package for package in packages}


def needed_libraries(file: File) -> list[str]:
    if not file.content.startswith(b"\x7fELF"):
        return []
    with tempfile.NamedTemporaryFile() as copy:
        Path(copy.name).write_bytes(file.content)
        return re.findall(r"\(NEEDED\).*\[(.*)\]", subprocess.check_output(["readelf", "-d", copy.name], text=True))


def listed_paths(packages: dict[str, Package]) -> list[str]:
    paths = []
    for name, *patterns in read_rows("files.txt"):
        for pattern in patterns:
            matches = fnmatch.filter(packages[name].files, pattern)
            if not matches:
                sys.exit(f"the package {name} has no file {pattern}: update {BASE}/files.txt")
            paths += matches
    return paths


def select(architecture: str) -> dict[str, Package]:
    """Maps each path that the image needs to its package."""
    packages = load_packages(architecture)
    owners = {path: package for package in packages.values() for path in package.files}
    libraries = {posixpath.basename(path): path for path in owners if posixpath.dirname(path).endswith("-linux-gnu")}
    selected: dict[str, Package] = {}
    pending = listed_paths(packages)
    while pending:
        path = pending.pop()
        if path in selected:
            continue
        package = selected[path] = owners[path]
        file = package.files[path]
        pending += [libraries[name] for name in needed_libraries(file)]
        # A package's documentation directory can be a link to that of another package.
        documentation = f"usr/share/doc/{package.name}"
        pending.append(documentation if documentation in owners else f"{documentation}/copyright")
        if file.target:
            target = posixpath.normpath(posixpath.join(posixpath.dirname(path), file.target)).lstrip("/")
            pending += owners.keys() & {target, f"{target}/copyright"}
    return selected


def packages_of(selected: dict[str, Package]) -> list[Package]:
    return sorted(set(selected.values()), key=lambda package: package.name)


def base_files(architecture: str) -> dict[str, File]:
    """Everything that the default image adds to the minimal one, by path."""
    selected = select(architecture)
    files = {f"bin/{applet}": File(target="busybox") for row in read_rows("applets.txt") for applet in row}
    files |= {alias: File(target=target) for alias, target in BIN_ALIASES.items()}
    for path, package in selected.items():
        directory, name = posixpath.split(path)
        files[f"bin/{name}" if directory in BIN_ALIASES else path] = package.files[path]
    return files | {
        "bin/nc": File(target="nc.openbsd"),
        "bin/wget": File((BASE / "wget.sh").read_bytes(), 0o755),
        "bin/wget.gnu": files["bin/wget"],
        "etc/nsswitch.conf": File(b"passwd: files\ngroup: files\nhosts: files dns\n"),
        "usr/lib/lictor/docker-entrypoint.sh": File(target="/bin/lictor"),
        "usr/local/bin/docker-entrypoint.sh": File((BASE / "entrypoint.sh").read_bytes(), 0o755),
        "var/lib/dpkg/status": File("".join(package.status() for package in packages_of(selected)).encode()),
        "var/run": File(target="../run"),
    }
