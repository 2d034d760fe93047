"""The requests and results of `threefold records`. Their field names are those of the JSON output. Pure.

Values are PostgreSQL's text, shortened for display; None is NULL. A key is written as ``--key`` takes it, and is empty
for a table without a key.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum
from typing import Final


@dataclass(frozen=True, slots=True)
class Author:
    """The person who asks for a write, for the audit. ``user`` and ``device`` are ids in the CRM."""

    name: str
    user: str = ""
    device: str = ""


@dataclass(frozen=True, slots=True)
class UndoRequest:
    """A request to take back a transaction, or only its rows in one table. Without ``apply`` it is a preview."""

    transaction: int
    table: str | None = None
    keys: tuple[str, ...] = ()
    remove_created: bool = False
    apply: bool = False
    rows: int | None = None  # the number of examples for each table and outcome
    restore_files: bool = False
    at: datetime | None = None  # of the commit: after a recovery, two transactions can have one number


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """A request to set records back to their values at the moment ``to``. Without ``apply`` it is a preview."""

    table: str
    keys: tuple[str, ...]
    to: datetime
    apply: bool = False
    rows: int | None = None  # the number of examples for each table and outcome
    restore_files: bool = False
    confirm: str | None = None  # the ``code`` of the preview


class RowOutcome(StrEnum):
    """What happens to a row. A row of which only some columns return has several outcomes."""

    UPDATED_BACK = "updated_back"
    INSERTED_BACK = "inserted_back"
    REMOVED = "removed"
    KEPT_NEWER = "kept_newer"
    DELETED_SINCE = "deleted_since"
    KEY_TAKEN = "key_taken"
    PARENT_GONE = "parent_gone"
    REJECTED = "rejected"
    ERASED = "erased"
    CREATED_KEPT = "created_kept"
    ALREADY_BACK = "already_back"


WRITES: Final = (RowOutcome.UPDATED_BACK, RowOutcome.INSERTED_BACK, RowOutcome.REMOVED)
SKIPS: Final = (
    RowOutcome.DELETED_SINCE,
    RowOutcome.KEY_TAKEN,
    RowOutcome.PARENT_GONE,
    RowOutcome.REJECTED,
    RowOutcome.ERASED,
)
LABELS: Final = {
    RowOutcome.UPDATED_BACK: "set back",
    RowOutcome.INSERTED_BACK: "inserted again",
    RowOutcome.REMOVED: "removed",
    RowOutcome.KEPT_NEWER: "with newer work, which is kept",
    RowOutcome.DELETED_SINCE: "skipped: deleted since",
    RowOutcome.KEY_TAKEN: "skipped: key or unique value taken",
    RowOutcome.PARENT_GONE: "skipped: parent row gone",
    RowOutcome.REJECTED: "skipped: rejected by the database",
    RowOutcome.ERASED: "skipped: erased on request",
    RowOutcome.CREATED_KEPT: "created by the transaction, kept",
    RowOutcome.ALREADY_BACK: "already as before",
}


@dataclass(frozen=True, slots=True)
class ValueChange:
    """One column: its old value, its value now, and its value after the write."""

    column: str
    was: str | None
    now: str | None
    becomes: str | None


@dataclass(frozen=True, slots=True)
class ExampleRow:
    """One row that a report shows as an example of an outcome.

    ``existed``, ``exists`` and ``will_exist`` say whether the row is there at the times of its values' ``was``, ``now``
    and ``becomes``.
    """

    key: str
    outcome: RowOutcome
    reason: str  # why it is skipped or kept; may be empty
    values: tuple[ValueChange, ...]
    existed: bool = True
    exists: bool = True
    will_exist: bool = True
    label: str = ""  # a text of the row, such as its name


@dataclass(frozen=True, slots=True)
class TableReport:
    """What a write does in one table: the number of rows with each `RowOutcome`, and some rows of each."""

    table: str
    updated_back: int = 0
    inserted_back: int = 0
    removed: int = 0
    kept_newer: int = 0
    deleted_since: int = 0
    key_taken: int = 0
    parent_gone: int = 0
    rejected: int = 0
    erased: int = 0
    created_kept: int = 0
    already_back: int = 0
    left_to_triggers: tuple[str, ...] = ()  # columns
    examples: tuple[ExampleRow, ...] = ()

    def counts(self) -> dict[RowOutcome, int]:
        """Return the number of rows for each outcome that occurs in this table."""
        return {outcome: number for outcome in RowOutcome if (number := getattr(self, outcome))}


@dataclass(frozen=True, slots=True)
class LeftOutRow:
    """An example of a row that was not chosen. ``change`` says whether it was deleted, updated or inserted."""

    change: str
    key: str
    label: str


@dataclass(frozen=True, slots=True)
class LeftOutRows:
    """The rows of one table that are not chosen, and stay as the transaction left them."""

    table: str
    deleted: int = 0
    updated: int = 0
    inserted: int = 0
    examples: tuple[LeftOutRow, ...] = ()


class FileState(StrEnum):
    """What became of a file that a returning row refers to, and that was missing or not as the row says."""

    RESTORED = "restored"
    RESTORABLE = "restorable"
    LOST = "lost"
    DIFFERENT = "different"
    UNKNOWN = "unknown"


FILE_LABELS: Final = {
    FileState.RESTORED: "restored",
    FileState.RESTORABLE: "gone, but in the stores",
    FileState.LOST: "gone, and not in the stores",
    FileState.DIFFERENT: "with other content, which is kept",
    FileState.UNKNOWN: "not checked",
}


@dataclass(frozen=True, slots=True)
class FileRow:
    """One file that a report shows as an example of a `FileState`."""

    path: str
    state: FileState


@dataclass(frozen=True, slots=True)
class FilesReport:
    """What a write found for one set of files: the number of files in each `FileState`, and some of each.

    ``problem`` says why the set could not be checked.
    """

    name: str
    restored: int = 0
    restorable: int = 0
    lost: int = 0
    different: int = 0
    unknown: int = 0
    problem: str = ""
    examples: tuple[FileRow, ...] = ()


@dataclass(frozen=True, slots=True)
class WriteReport:
    """The result of an undo or a restore, or of its preview. ``summary`` names the written rows in a few words."""

    transaction: int | None  # the one that is taken back; None for a restore
    at: datetime  # its commit, or the moment that is restored
    database: str
    applied: bool
    new_transaction: int | None  # of the write, which can be taken back in turn; None: nothing was written
    tables: tuple[TableReport, ...]
    notes: tuple[str, ...] = ()
    left_out: tuple[LeftOutRows, ...] = ()
    files: tuple[FilesReport, ...] = ()
    summary: str = ""
    code: str | None = None  # of a restore: stands for the rows that it writes, and the values that it overwrites
    instead: UndoRequest | None = None  # for a restore that overwrites: the undo that keeps newer work

    @property
    def overwrites(self) -> bool:
        """Tell whether this is a restore that sets existing rows back, and so overwrites any later edits."""
        return self.transaction is None and any(table.updated_back for table in self.tables)

    @property
    def rows_written(self) -> int:
        """Count the rows that are set back, inserted again or removed, in all tables."""
        return sum(getattr(table, outcome) for table in self.tables for outcome in WRITES)


@dataclass(frozen=True, slots=True)
class Match:
    """A row of the past that contained the searched text. ``values`` has the columns in which it was found."""

    table: str
    key: str
    values: dict[str, str]


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The rows that contained ``text`` at the moment ``at``, as `threefold records find` reports them."""

    text: str
    at: datetime
    database: str
    rows: tuple[Match, ...]
    more: bool  # the limit was reached
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RowVersion:
    """One version in the history of a row.

    ``action`` is inserted, updated or deleted. It is existed, without a transaction, for a row that was already there
    at the start of the history.
    """

    action: str
    at: datetime
    transaction: int | None
    values: dict[str, str | None]  # the whole row; empty after a delete
    changed: tuple[str, ...] = ()  # the columns of an update


@dataclass(frozen=True, slots=True)
class RowHistory:
    """The versions that one row has had from ``since`` on, as `threefold records history` reports them."""

    table: str
    key: str
    database: str
    since: datetime
    versions: tuple[RowVersion, ...]  # oldest first
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class TableCounts:
    """The number of rows that a transaction has inserted, updated and deleted in one table.

    ``replaced`` says that the table was truncated or dropped, for which the log names no rows.
    """

    table: str
    inserted: int = 0
    updated: int = 0
    deleted: int = 0
    replaced: bool = False


@dataclass(frozen=True, slots=True)
class ChangeSummary:
    """One transaction in a list of changes or in an alert: when it committed, and how many rows it changed where."""

    transaction: int
    at: datetime
    database: str
    rows: int
    tables: tuple[TableCounts, ...]
    command: str  # shows the preview of its undo
    marks: tuple[str, ...] = ()  # from the audit: it is an undo or a restore, or was taken back
    too_old: bool = False  # older than the first snapshot, so it cannot be undone


@dataclass(frozen=True, slots=True)
class LoggedChange:
    """What the log tells about one transaction, without the values of its rows."""

    transaction: int
    at: datetime
    database: str
    summary: str
    tables: tuple[TableCounts, ...]


@dataclass(frozen=True, slots=True)
class ChangeList:
    """The transactions of a period. Programs rely on the order of ``transactions``; people are shown ``listed``."""

    since: datetime
    until: datetime | None
    transactions: tuple[ChangeSummary, ...]  # the largest first, up to the limit
    total: int  # the number of transactions that match
    bytes_read: int
    notes: tuple[str, ...] = ()
    listed: tuple[ChangeSummary, ...] = ()  # the newest and the largest, up to the limit; the newest first

    def with_each(self, change: Callable[[ChangeSummary], ChangeSummary]) -> ChangeList:
        """Return a copy in which ``change`` was applied to each transaction of both lists."""
        return replace(self, transactions=tuple(map(change, self.transactions)), listed=tuple(map(change, self.listed)))


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """The audit's record of one applied write. ``confirmed`` is false if the outcome of its commit is unknown."""

    at: datetime
    by: str
    database: str
    action: str  # such as "undo of transaction 812"
    transaction: int  # of the write
    rows: int
    confirmed: bool
    source: datetime | None = None  # the moment from which the values came
