"""A memory card with a volatile write cache, which loses unflushed blocks in a power cut.

Killing qemu loses only the guest's page cache. qemu therefore logs every write and flush (its `blklogwrites` driver), and
a power cut rebuilds the card from that log.
"""

import random
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path

SECTOR = 512
BLOCK = 4096
FLUSH, DISCARD = 1, 4
# A power cut goes back by up to this many requests, so that it falls between the writes and the flush of one commit.
REWIND_MAX = 12


class Card:
    def __init__(self, image: Path, seed: int) -> None:
        self.durable, self.live, self.log = image, image.with_suffix(".live"), image.with_suffix(".log")
        self.random = random.Random(seed)

    def attach(self) -> str:
        """Returns the argument of qemu's `-blockdev`."""
        shutil.copyfile(self.durable, self.live)
        self.log.write_bytes(b"")
        files = f"file.driver=file,file.filename={self.live},log.driver=file,log.filename={self.log}"
        return f"driver=blklogwrites,node-name=card,{files},file.cache.no-flush=on,log.cache.no-flush=on"

    def position(self) -> int:
        """A point in time. What was acknowledged before it must survive a power cut at or after it."""
        return self.log.stat().st_size

    def cut_power(self, not_before: int) -> int:
        """Keeps the flushed writes and half of the other blocks. Returns the position of the cut."""
        requests = list(self._requests())
        required = sum(end <= not_before for *_, end in requests)
        requests = requests[: max(required, len(requests) - self.random.randint(0, REWIND_MAX))]
        flushed = max((number for number, (flags, *_) in enumerate(requests) if flags & FLUSH), default=-1)
        with self.durable.open("r+b") as image:
            for number, (_, offset, data, _) in enumerate(requests):
                for start in range(0, len(data), BLOCK):
                    if number < flushed or self.random.random() < 0.5:
                        image.seek(offset + start)
                        image.write(data[start : start + BLOCK])
        return requests[-1][3] if requests else 0

    def _requests(self) -> Iterator[tuple[int, int, bytes, int]]:
        """The flags, offset, data and end position of each complete request, in the format of dm-log-writes."""
        with self.log.open("rb") as log:
            log.seek(SECTOR)
            while len(header := log.read(SECTOR)) == SECTOR:
                sector, count, flags = struct.unpack_from("<QQQ", header)
                size = 0 if flags & DISCARD else count * SECTOR
                data = log.read(size)
                if len(data) < size or not (count or flags):
                    return
                yield flags, sector * SECTOR, data, log.tell()
