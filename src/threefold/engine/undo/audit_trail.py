"""What the audit file tells about transactions: which are undos or restores, and which were taken back."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

from threefold.engine.undo.results import AuditEntry
from threefold.engine.undo.write.audit import AuditFile

_MAX_CLOCK_SKEW: Final = timedelta(minutes=5)  # times are compared because a recovered server uses ids again


class AuditTrail(AuditFile):
    """``last_appended``: by this process. While it is None, the process has sent no COMMIT."""

    last_appended: AuditEntry | None = None

    def append(self, entry: AuditEntry) -> None:
        super().append(entry)
        self.last_appended = entry

    def readable_entries(self) -> list[AuditEntry]:
        """Empty if the file belongs to another user."""
        try:
            return self.read()
        except OSError:
            return []


def undo_action(transaction: int) -> str:
    return f"undo of transaction {transaction}"


def audit_marks(entries: Sequence[AuditEntry], transaction: int, database: str, at: datetime) -> tuple[str, ...]:
    """Remarks on the transaction that committed at ``at``. They name no keys, because alerts leave the system."""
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
    return (each for each in entries if each.action.partition(" for ")[0] == undo_action(transaction))
