"""The format of NOTICES.txt: sections that list components by package URL, each followed by the text they share."""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

PATH = Path(__file__).absolute().with_name("NOTICES.txt")
SECTION, TEXT = f"\n\n{'=' * 100}\n", f"\n{'-' * 100}\n"
INTRODUCTION = """\
License notices of lictor

This file covers lictor's binaries, bundled plugins and images. Each of them contains only some of these components,
as its software bill of materials (*.cdx.json) shows. A component can appear in several sections. Where it offers a
choice of licenses, lictor uses it under the one that is reproduced here.

Components under the Mozilla Public License are unmodified. Their source code is in the named package and at the
address beside its name. The notices of the default image's Debian packages are in its /usr/share/doc."""


@dataclass(frozen=True)
class Notice:
    purl: str
    text: str
    remark: str = ""


def render(notices: Iterable[Notice]) -> str:
    """Texts that differ only in white space share a section."""
    sections: dict[str, list[Notice]] = {}
    for notice in notices:
        sections.setdefault("".join(notice.text.split()), []).append(notice)
    parts = [INTRODUCTION]
    for section in sections.values():
        names = dict.fromkeys(f"{notice.purl} {notice.remark}".rstrip() for notice in section)
        text = "\n".join(line.rstrip() for line in section[0].text.splitlines())
        parts.append("\n".join(names) + TEXT + text.strip("\n"))
    return SECTION.join(parts) + "\n"


def covered_purls(content: str) -> set[str]:
    sections = (section.partition(TEXT) for section in content.split(SECTION)[1:])
    return {line.split()[0] for names, _, text in sections if text.strip() for line in names.splitlines()}
