"""Lets the processes of one machine agree on their messages while the stores are silent.

    {system}.alerts   the newest entries of the fault log; a sender holds its lock
    {system}.replaced the same for the message of a replaced machine (replacement_alert.py)
    {system}.seen     the faults that the DRaaS server sees now, from which the guard learns the cause

They are overwritten in place and keep their size, so they work on a full disk. A file that cannot be read or written
counts as absent, which repeats a message and never loses one.
"""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import asdict
from math import inf
from pathlib import Path
from typing import Final

from threefold.health.alerts.fault_log import FaultEntry, FaultLog, entry_from
from threefold.kernel.clock import Clock
from threefold.kernel.disk.file_lock import opened, try_lock
from threefold.kernel.disk.spare_files import overwrite
from threefold.kernel.output.finding import Finding
from threefold.protect.guard.folder import GuardFolder, hand_over
from threefold.protect.reports.stored_findings import finding_from, finding_record

_RESERVED_BYTES: Final = 65536
_RECENT_ENTRIES: Final = 20
_SEEN_HOLDS_S: Final = 15.0
_POLL_S: Final = 0.1
_UNREADABLE: Final = (OSError, ValueError, TypeError, KeyError)


class LocalLog:
    """The files of one system, in the guard's folder. Another ``suffix`` selects a separate log."""

    def __init__(self, folder: GuardFolder, clock: Clock, suffix: str = ".alerts") -> None:
        self._folder = folder
        self._clock = clock
        self._log = folder.lock.with_suffix(suffix)
        self._seen = folder.lock.with_suffix(".seen")
        self._has_shown = True

    @asynccontextmanager
    async def turn(self, wait_s: float) -> AsyncIterator[None]:
        """Hold the senders' lock. After ``wait_s`` the block runs without it, because the holder may hang."""
        deadline = self._clock.monotonic() + wait_s
        with ExitStack() as stack:
            with suppress(OSError):
                self._create(self._log)
                descriptor = stack.enter_context(opened(self._log))
                while not try_lock(descriptor) and self._clock.monotonic() < deadline:
                    await self._clock.sleep(_POLL_S)
            yield

    def entries(self) -> list[FaultEntry]:
        """Return what the processes of this machine have logged."""
        with suppress(*_UNREADABLE):
            return [entry_from(each) for each in json.loads(self._log.read_bytes())]
        return []

    def keep(self, log: FaultLog) -> None:
        """Save the entries that another process needs to continue."""
        needed = {*log.newest().values(), *log.entries[-_RECENT_ENTRIES:]}
        self._write(self._log, [asdict(each) for each in log.entries if each in needed or each.pending])

    def show(self, faults: Sequence[Finding], since: float | None) -> None:
        """Save the faults of the present outage with its start. Without one, only the first call writes."""
        if faults or self._has_shown:
            records = [{**finding_record(each), "since": since} for each in faults]
            self._write(self._seen, {"at": self._clock.now().timestamp(), "faults": records})
        self._has_shown = bool(faults)

    def seen(self) -> tuple[tuple[Finding, ...], float]:
        """Return the faults that were shown within the last seconds, and the start of their outage, or inf."""
        with suppress(*_UNREADABLE):
            record = json.loads(self._seen.read_bytes())
            if abs(self._clock.now().timestamp() - record.pop("at")) <= _SEEN_HOLDS_S:
                since = min((float(each["since"]) for each in record["faults"] if each.get("since")), default=inf)
                return tuple(map(finding_from, record["faults"])), since
        return (), inf

    def reserve(self) -> None:
        """Create the log's file while the disk has room."""
        with suppress(OSError):
            self._create(self._log)

    def _create(self, path: Path) -> None:
        """Create a file with its room, unless it exists. Raises OSError."""
        if not path.exists():
            self._folder.path.parent.stat()  # a last alert must not bring back a folder that the user has deleted
            self._folder.create()
            with opened(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW) as descriptor:
                hand_over(path)
                overwrite(descriptor, b" " * _RESERVED_BYTES)

    def _write(self, path: Path, record: object) -> None:
        with suppress(OSError):
            self._create(path)
            with opened(path, os.O_WRONLY | os.O_NOFOLLOW) as descriptor:
                overwrite(descriptor, json.dumps(record).encode().ljust(_RESERVED_BYTES))
