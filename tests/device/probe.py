"""Follows the state of the device's agent, which the script `probe` prints on the serial port."""

import json
import re
import shutil
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from machine import add_service

UNIT = """[Unit]
Before=lictor.service

[Service]
ExecStart=/usr/bin/probe
OOMScoreAdjust=-1000
"""
RECORD = re.compile(r"probe-record (.*)")
SAMPLE = re.compile(r"probe-sample ([\d.]+) (\d+) (\d+) (\d+) (\d+)((?: \S+)*)\s*$")
# Without a download, the device receives much less between two samples.
DOWNLOAD_BYTES_MIN = 16_000


@dataclass(frozen=True)
class Sample:
    uptime_s: float = 0
    # The time since the previous sample of this boot.
    interval_s: float = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    is_downloading: bool = False
    # Of the agent's unit.
    anonymous_bytes: int = 0
    processes: int = 0
    # Whether an agent has finished starting since the supervisor last counted a start.
    has_started: bool = False
    # The directories of releases, complete or not.
    directories: frozenset[str] = frozenset()
    record: dict[str, Any] = field(default_factory=dict)

    def confirmed(self, key: str) -> str:
        """A field of the confirmed release. It is empty for the installed version."""
        return str((self.record.get("Confirmed", {}).get("Agent") or {}).get(key, ""))

    def unconfirmed_directories(self) -> frozenset[str]:
        return self.directories - {self.confirmed("ID").removeprefix("sha256:")}


def install_probe(root: Path) -> None:
    shutil.copy(Path(__file__).with_name("probe"), root / "usr/bin")
    add_service(root, "probe", UNIT)


class Probe:
    """Reads the samples of one boot. Create it before that boot."""

    def __init__(self) -> None:
        self.console = Path("console.log")
        self.console.touch()
        self.offset = self.console.stat().st_size
        self.latest = Sample()
        self.has_started = self.has_unit_failed = False
        self.record: dict[str, Any] = {}

    def read(self) -> list[Sample]:
        """Returns the samples since the last call."""
        with self.console.open("rb") as console:
            console.seek(self.offset)
            text, newline, _ = console.read().rpartition(b"\n")
        self.offset += len(text + newline)
        samples = []
        for line in text.decode(errors="replace").splitlines():
            self.has_started |= " agent running!" in line
            self.has_unit_failed |= "lictor.service: Failed with result" in line
            if record := RECORD.search(line):
                self._replace_record(json.loads(record[1]))
            elif sample := SAMPLE.search(line):
                self.latest = self._parse(sample)
                samples.append(self.latest)
        return samples

    def _replace_record(self, record: dict[str, Any]) -> None:
        if record.get("Trial") and record["Trial"]["Starts"] != (self.record.get("Trial") or {}).get("Starts"):
            self.has_started = False
        self.record = record

    def _parse(self, match: re.Match[str]) -> Sample:
        uptime_s, received_bytes, previous = float(match[1]), int(match[2]), self.latest
        return Sample(
            uptime_s=uptime_s,
            interval_s=uptime_s - (previous.uptime_s or uptime_s),
            received_bytes=received_bytes,
            sent_bytes=int(match[3]),
            is_downloading=received_bytes - previous.received_bytes >= DOWNLOAD_BYTES_MIN,
            anonymous_bytes=int(match[4]),
            processes=int(match[5]),
            has_started=self.has_started,
            directories=frozenset(match[6].split()) - {"files"},
            record=self.record,
        )
