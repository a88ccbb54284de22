"""Collects the notices of crates with cargo-bundle-licenses, and adds the files that it does not look for."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from components import PROJECT
from notice_file import Notice

LEGAL_FILE = re.compile(r"(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE)([-_.].*)?(?<!\.rs)", re.IGNORECASE)
LEGAL_DIRECTORY = re.compile(r"\.?LICEN[CS]ES", re.IGNORECASE)
# These apply whichever license is chosen.
ADDITIONAL_FILE = re.compile("NOTICE|COPYRIGHT|THIRD", re.IGNORECASE)
# C files whose notice is not in their library's license file.
C_HEADERS = {"rquickjs-sys": ["quickjs/libunicode-table.h", "quickjs/quickjs-c-atomics.h"]}


@dataclass
class Crate:
    name: str
    directory: Path
    expression: str
    repository: str
    authors: list[str]
    # The texts that the tool has found, by license.
    licenses: dict[str, str]

    def license_texts(self) -> list[str]:
        """Prefers MIT, whose text is short and names the copyright holder."""
        if " AND " not in self.expression:
            for name in ("MIT", *self.licenses):
                if name in self.licenses:
                    return [self.licenses[name]]
        return [path.read_text() for path in self._legal_files() if path.parent == self.directory]

    def additional_texts(self) -> Iterator[tuple[str, str]]:
        """NOTICE files and the licenses of vendored code, each with its path."""
        for path in self._legal_files():
            if path.parent != self.directory or ADDITIONAL_FILE.search(path.name):
                yield str(path.relative_to(self.directory)), path.read_text()
        for name in C_HEADERS.get(self.name, []):
            comments = re.findall(r"/\*(.*?)\*/", (self.directory / name).read_text(), re.DOTALL)
            yield name, next(comment for comment in comments if "Copyright" in comment)

    def _legal_files(self) -> list[Path]:
        files = sorted(path for path in self.directory.rglob("*") if path.is_file())
        return [path for path in files if LEGAL_FILE.fullmatch(path.name) or LEGAL_DIRECTORY.fullmatch(path.parent.name)]


def load_crates(workspace: Path) -> dict[str, Crate]:
    """Returns the crates of a workspace by package URL."""
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--locked", "--format-version=1"], cwd=workspace))
    bundle = json.loads(subprocess.check_output(["cargo-bundle-licenses", "--format=json"], cwd=workspace))
    found = {(entry["package_name"], entry["package_version"]): entry["licenses"] for entry in bundle["third_party_libraries"]}
    crates = {}
    for package in metadata["packages"]:
        # The tool skips a crate that has the name of a workspace member, such as minijinja.
        licenses = found.get((package["name"], package["version"]), [])
        crates[f"pkg:cargo/{package['name']}@{package['version']}"] = Crate(
            name=package["name"],
            directory=Path(package["manifest_path"]).parent,
            expression=package["license"] or "",
            repository=(package["repository"] or "").partition("/tree/")[0].removesuffix(".git"),
            authors=[author.partition(" <")[0] for author in package["authors"]],
            licenses={entry["license"]: entry["text"] for entry in licenses if entry["text"] != "NOT FOUND"},
        )
    return crates


def substitute_texts(crate: Crate, crates: dict[str, Crate]) -> list[str]:
    """For a crate that was published without its license file: that of its repository, or the Apache License."""
    for other in crates.values():
        is_sibling = crate.repository and (other.repository, other.expression) == (crate.repository, crate.expression)
        if is_sibling and (texts := other.license_texts()):
            return texts
    # These two texts name no copyright holder.
    if "Apache-2.0" in re.split(" OR |/", crate.expression) and " AND " not in crate.expression:
        return [(PROJECT / "LICENSE").read_text()]
    if crate.expression == "Apache-2.0 WITH LLVM-exception":
        return next(other for other in crates.values() if other.name == "wasmtime").license_texts()
    sys.exit(f"the crate {crate.name} has no license text: add a source for it to {__file__}")


def crate_notices(purl: str, crates: dict[str, Crate]) -> Iterator[Notice]:
    crate = crates[purl]
    for text in crate.license_texts() or substitute_texts(crate, crates):
        names_holder = re.search(r"(?m)^\W*Copyright (?![\[{<])", text)
        remarks = [f"by {', '.join(crate.authors)}"] if crate.authors and not names_holder else []
        if "MPL" in crate.expression:
            if not crate.repository:
                sys.exit(f"the MPL crate {crate.name} names no repository: add its address to {__file__}")
            remarks.append(f"source: {crate.repository}")
        yield Notice(purl, text, "; ".join(remarks))
    for path, text in crate.additional_texts():
        yield Notice(purl, text, f"({path})")
