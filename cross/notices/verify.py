"""verify.py [ROOT SBOM...]: fails unless the file system in ROOT has a notice for every component of the SBOMs.

Without arguments, compares NOTICES.txt with the current sources.
"""

import sys
from pathlib import Path

import notice_file
from components import current_purls, name_of, third_party_purls


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""


def main(root: str = "", *sboms: str) -> None:
    if sboms:
        documents = Path(root, "usr/share/doc")
        purls = {purl for sbom in sboms for purl in third_party_purls(Path(sbom).read_bytes())}
        covered = notice_file.covered_purls(read(documents / "lictor/copyright"))
        packages = (purl for purl in purls if purl.startswith("pkg:deb/"))
        covered |= {purl for purl in packages if read(documents / name_of(purl) / "copyright")}
    elif root:
        sys.exit(__doc__)
    else:
        purls, covered = current_purls(), notice_file.covered_purls(read(notice_file.PATH))
    if missing := ", ".join(sorted(purls - covered)):
        sys.exit(f"no license notice for {missing}: run `just notices`, commit the result, and build again")
    print(f"  ok: {len(purls)} components have a license notice")


if __name__ == "__main__":
    main(*sys.argv[1:])
