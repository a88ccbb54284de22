"""consul_zip.py BINARY EPOCH OUT: writes a zip file with the layout of Consul's downloads.

Ansible roles unpack it straight into a bin directory, so it has no other files. The same inputs give the same bytes.
"""

import stat
import sys
import time
import zipfile
from pathlib import Path

NOTICES = Path(__file__).parent / "notices/NOTICES.txt"
EARLIEST_ZIP_TIME = (1980, 1, 1, 0, 0, 0)


def main(binary: str, epoch: str, out: str) -> None:
    with zipfile.ZipFile(out, "w") as archive:
        for name, source, mode in [("consul", Path(binary), 0o755), ("LICENSE.txt", NOTICES, 0o644)]:
            entry = zipfile.ZipInfo(name, max(time.gmtime(int(epoch))[:6], EARLIEST_ZIP_TIME))
            entry.external_attr = (stat.S_IFREG | mode) << 16
            archive.writestr(entry, source.read_bytes(), zipfile.ZIP_DEFLATED)


if __name__ == "__main__":
    main(*sys.argv[1:])
