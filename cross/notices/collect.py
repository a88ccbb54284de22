"""Writes NOTICES.txt. `generate` runs this with its tools."""

import sys
from collections.abc import Iterable

import notice_file
from components import PROJECT, current_purls, name_of
from crates import Crate, crate_notices, load_crates
from notice_file import Notice
from toolchain import C_LIBRARIES, c_library_notices, standard_library_notices


def notices_of(purl: str, crates: dict[str, Crate]) -> Iterable[Notice]:
    name = name_of(purl)
    if purl in crates:
        return crate_notices(purl, crates)
    if purl.startswith("pkg:npm/"):
        return [Notice(purl, (PROJECT / f"agent/endpoints/ui/vendor/{name}.LICENSE").read_text())]
    if name in C_LIBRARIES:
        return c_library_notices(purl)
    if name == "rust-std":
        return standard_library_notices(purl, crates)
    sys.exit(f"{purl} has no license text: add a source for it to {__file__}")


def main() -> None:
    crates = load_crates(PROJECT) | load_crates(PROJECT / "plugins")
    notices = [Notice("lictor", (PROJECT / "LICENSE").read_text(), "and its bundled plugins")]
    notices += [notice for purl in sorted(current_purls()) for notice in notices_of(purl, crates)]
    mpl = next(notice.text for notice in notices if notice.text.startswith("Mozilla Public License Version 2.0"))
    remark = "(Mozilla's CA certificates, in the images); source: https://github.com/certifi/python-certifi"
    notices.append(Notice("pkg:pypi/certifi", mpl, remark))
    notice_file.PATH.write_text(notice_file.render(notices))


if __name__ == "__main__":
    main()
