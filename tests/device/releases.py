"""The two versions of the agent, and the fleet directory with their signed releases."""

import hashlib
import shutil
from pathlib import Path

from lab import LICTOR, run, write

# The version in each release, in the order of their sequence numbers. A confirmed release cannot be rolled out again.
VERSIONS = {"delta": "new", "back": "old", "full": "new"}


def find_binary(distribution: Path) -> Path:
    """The arm64 binary of a release directory. `edge` sorts before `full`."""
    return min(distribution.glob("lictor-*-aarch64-unknown-linux-musl-*"))


class FleetDirectory:
    def __init__(self, directory: Path, versions: dict[str, str]) -> None:
        """`versions` names the version in each release."""
        self.versions = versions
        self.fleet, self.key, public_key = directory / "fleet", directory / "release.key", directory / "release.pub"
        (self.fleet / "releases").mkdir(parents=True, exist_ok=True)
        if not self.key.exists():
            public_key.write_text(run(LICTOR, "release", "keygen", f"-out={self.key}"))
        self.public_key = public_key.read_text().strip()

    def assign(self, name: str) -> None:
        write(f"{self.fleet}/fleet.hcl", f'assignment "all" {{\n  release = "releases/{name}"\n}}\n')


class Releases(FleetDirectory):
    def __init__(self, directory: Path, old: Path, new: Path | None) -> None:
        """Without `new`, the new version is the old one with some bytes appended."""
        self.digests: dict[str, str] = {}
        for version, source in (("old", old), ("new", new or old)):
            Path(version).mkdir()
            binary = Path(shutil.copy(find_binary(source), version))
            shutil.copy(next(source.glob("lictor-*-aarch64-support.tar.gz")), version)
            if version == "new" and not new:
                binary.write_bytes(binary.read_bytes() + b"the next version")
            self.digests[version] = hashlib.sha256(binary.read_bytes()).hexdigest()
        assert self.digests["old"] != self.digests["new"], "the two versions have the same binary"
        # An earlier run's releases are valid only for the same binaries.
        directory /= "-".join(digest[:12] for digest in self.digests.values())
        super().__init__(directory, VERSIONS)

    def create(self, name: str) -> None:
        out = self.fleet / "releases" / name
        if not (out / "release.json").exists():
            shutil.rmtree(out, ignore_errors=True)
            flags = [f"-key={self.key}", f"-binaries={VERSIONS[name]}", f"-sequence={list(VERSIONS).index(name) + 1}"]
            run(LICTOR, "release", "create", *flags, *(["-base=old"] if name == "delta" else []), str(out))
