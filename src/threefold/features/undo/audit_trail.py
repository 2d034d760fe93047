"""What the audit file tells about transactions: which are undos or restores, and which were taken back."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

from threefold.features.undo.results import AuditEntry
from threefold.features.undo.write.audit import AuditFile

# An audit entry must also fit a transaction by its time, because a recovered server uses transaction ids again.
_MAX_CLOCK_SKEW: Final = timedelta(minutes=5)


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
