"""Lists the third-party components of an SBOM, or of everything that the current sources would release."""

import json
import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).absolute().parents[2]
# The `edge` binary has a subset of the crates of `full`.
BUILDS = {
    "x86_64-unknown-linux-musl": ["-p", "lictor"],
    "aarch64-unknown-linux-musl": ["-p", "lictor"],
    "wasm32-wasip2": ["--manifest-path", "plugins/Cargo.toml", "--workspace"],
}


def third_party_purls(sbom: bytes) -> set[str]:
    """Only lictor's own crates have no checksum, because deny.toml rejects Git dependencies."""
    components = json.loads(sbom)["components"]
    return {entry["purl"] for entry in components if "hashes" in entry or not entry["purl"].startswith("pkg:cargo/")}


def current_purls() -> set[str]:
    commands = ([sys.executable, "cross/sbom.py", "lictor", target, "0", *flags] for target, flags in BUILDS.items())
    return {purl for command in commands for purl in third_party_purls(subprocess.check_output(command, cwd=PROJECT))}


def name_of(purl: str) -> str:
    return purl.partition("@")[0].rpartition("/")[2]
