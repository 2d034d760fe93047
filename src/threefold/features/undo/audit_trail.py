"""The audit file, and what it tells about transactions: which are undos or restores, and which were taken back.

The file gets a JSON line before each commit of a write, and a second one when the commit is confirmed. So no write is
missing after a crash. The lines name tables and keys, but no other values.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from threefold.features.undo.records_results import AuditEntry
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.json_records import dump_record, load_record

# An audit entry must also fit a transaction by its time, because a recovered server uses transaction ids again.
_MAX_CLOCK_SKEW: Final = timedelta(minutes=5)


class AuditFile:
    """The local file that records every applied undo and restore, as lines of JSON."""

    def __init__(self, path: Path, clock: Clock) -> None:
        """Refer to the audit file at ``path``, without opening or creating it."""
        self.clock = clock
        self._path = path

    def check(self) -> None:
        """Check that the audit file can be written, creating it if necessary, and raise BadInput if not."""
        with self._opened():
            pass

    def append(self, entry: AuditEntry) -> None:
        """Append an entry to the audit file, and return only after fsync. Raises BadInput."""
        line = dump_record(entry) + b"\n"
        with self._opened() as file:
            size = os.fstat(file).st_size
            if size and os.pread(file, 1, size - 1) != b"\n":  # a crash has cut the last line
                line = b"\n" + line
            while line:
                line = line[os.write(file, line) :]
            os.fsync(file)

    def read(self) -> list[AuditEntry]:
        """Return the recorded writes, the newest first.

        The line that confirms a commit replaces the line from before it. Damaged lines are skipped.
        """
        entries = {}
        for line in self._path.read_bytes().splitlines() if self._path.exists() else ():
            with suppress(ValueError):
                entry = load_record(AuditEntry, line)
                entries[entry.at, entry.transaction] = entry
        return list(reversed(entries.values()))

    @contextmanager
    def _opened(self) -> Iterator[int]:
        """Open or create the audit file for appending, and yield its descriptor. Any OSError becomes BadInput."""
        try:
            file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
            try:
                yield file
            finally:
                os.close(file)
        except OSError as error:
            raise BadInput(
                f"cannot write the audit file {self._path}: {error.strerror}",
                hint="nothing was changed; name another file in [records] audit, or in THREEFOLD_RECORDS__AUDIT",
            ) from None


class AuditTrail(AuditFile):
    """The audit file, together with the last entry that this process has appended to it.

    An entry precedes each COMMIT, so while ``last_appended`` is None, the process has sent none.
    """

    last_appended: AuditEntry | None = None

    def append(self, entry: AuditEntry) -> None:
        """Append an entry to the audit file durably, and remember it as ``last_appended``."""
        super().append(entry)
        self.last_appended = entry

    def readable_entries(self) -> list[AuditEntry]:
        """Return the audit's entries, or [] if the file cannot be read, as when it belongs to another user."""
        try:
            return self.read()
        except OSError:
            return []


def undo_action(transaction: int) -> str:
    """Return the words by which the audit names the undo of a whole ``transaction``."""
    return f"undo of transaction {transaction}"


def audit_marks(entries: Sequence[AuditEntry], transaction: int, database: str, at: datetime) -> tuple[str, ...]:
    """Return what the audit says about a transaction: that it is an undo or a restore, or that it was taken back.

    ``at`` is the time of its commit. An example is "taken back by transaction 815". The remarks name no keys, because
    alerts leave the system.
    """
    later = [each for each in entries if each.database == database and each.at >= at - _MAX_CLOCK_SKEW]
    marks = [
        f"this is an {each.action.partition(' for ')[0]}" if each.action.startswith("undo") else "this is a restore"
        for each in later
        if each.transaction == transaction and each.at <= at + _MAX_CLOCK_SKEW
    ]
    if undo := next(_undos(later, transaction), None):
        extent = "" if undo.action == undo_action(transaction) else " for chosen records"
        marks.append(f"{'' if undo.confirmed else 'possibly '}taken back{extent} by transaction {undo.transaction}")
        if again := next(_undos(later, undo.transaction), None):
            marks.append(f"transaction {again.transaction} is an undo of that undo")
    return tuple(marks)


def _undos(entries: Sequence[AuditEntry], transaction: int) -> Iterator[AuditEntry]:
    """Yield the audit's entries that record an undo of ``transaction``, of all of it or of chosen records."""
    return (each for each in entries if each.action.partition(" for ")[0] == undo_action(transaction))
