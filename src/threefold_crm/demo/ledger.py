"""A record of all changes and acknowledgements, kept where the simulated disaster does not reach.

A change is recorded as *tried* before its COMMIT is sent, and as *acked* after PostgreSQL has confirmed the commit. An
ack counts once its line is on disk. A change that was tried and never acked may have been committed or not; both are
correct, because nothing was confirmed.

The file has one JSON object a line. Several processes append to it. Each change is named ``{who}-{number}``:

- ``{"try": "writers-17", "rows": [["queries", id, version, {whole row}], ...]}`` - one transaction, with the rows as it
  leaves them; version 0 means that the row is deleted;
- ``{"ack": "writers-17", "at": "2026-11-01T12:00:00+00:00", "ms": 7.4}`` - when it was acknowledged, and the latency.

The version, and not the order of lines, shows which change of a row was the last: the acks of two connections may be
written in a different order than their commits.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

GONE = 0


@dataclass(frozen=True, slots=True)
class Row:
    """A row after a change."""

    table: str
    id: str
    version: int  # GONE: deleted
    values: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Ack:
    at: datetime
    ms: float


@dataclass(slots=True)
class Ledger:
    """The contents of the file."""

    tried: dict[str, tuple[Row, ...]] = field(default_factory=dict)
    acked: dict[str, Ack] = field(default_factory=dict)


def read_ledger(path: Path) -> Ledger:
    """Read the whole file. An incomplete last line was never acknowledged, and is ignored."""
    ledger = Ledger()
    for line in _lines(path.read_bytes()):
        if "try" in line:
            ledger.tried[line["try"]] = tuple(Row(*row) for row in line["rows"])
        else:
            ledger.acked[line["ack"]] = _ack(line)
    return ledger


class AckReader:
    """Reads new acks from a ledger that is being written."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._at = 0

    def new(self) -> list[Ack]:
        """The acks since the last call."""
        with self._path.open("rb") as file:
            file.seek(self._at)
            data = file.read()
        whole = data[: data.rfind(b"\n") + 1]
        self._at += len(whole)
        return [_ack(json.loads(line)) for line in whole.splitlines() if line.startswith(b'{"ack"')]


class LedgerWriter:
    """Appends to the file. Acks that arrive together share one fsync. ``who`` must be unique for the file."""

    def __init__(self, path: Path, who: str) -> None:
        self._file = path.open("ab", buffering=0)
        self._who = who
        self._tried = 0
        self._flush: asyncio.Task[None] | None = None

    def tried(self, rows: Sequence[Row]) -> str:
        """Record a change before COMMIT is sent. No fsync is needed: only this process can acknowledge the change."""
        self._tried += 1
        change = f"{self._who}-{self._tried}"
        self._append({"try": change, "rows": [[row.table, row.id, row.version, row.values] for row in rows]})
        return change

    async def acked(self, change: str, at: datetime, ms: float) -> None:
        """Record an ack. Returns when it is on disk, and only then does the change count as acknowledged."""
        self._append({"ack": change, "at": at.isoformat(), "ms": round(ms, 2)})
        if self._flush is None:
            self._flush = asyncio.create_task(self._sync())
        await asyncio.shield(self._flush)

    async def _sync(self) -> None:
        await asyncio.to_thread(int)  # let other acks of the same moment be written first
        self._flush = None  # later acks need the next fsync
        await asyncio.to_thread(os.fdatasync, self._file.fileno())

    def _append(self, line: Mapping[str, Any]) -> None:
        self._file.write(json.dumps(line, separators=(",", ":")).encode() + b"\n")

    def close(self) -> None:
        os.fdatasync(self._file.fileno())
        self._file.close()


def _lines(data: bytes) -> Iterator[dict[str, Any]]:
    for line in data[: data.rfind(b"\n") + 1].splitlines():
        yield json.loads(line)


def _ack(line: Mapping[str, Any]) -> Ack:
    return Ack(datetime.fromisoformat(line["at"]), float(line["ms"]))
