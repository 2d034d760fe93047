"""Handles statements that change files before their commit, where the replay ends between the two. Pure.

These are DROP DATABASE, DROP TABLESPACE, and the copy of a database (postgres/wal/database_records.py). PostgreSQL
cannot roll their records back, so a replay up to their commit would leave a database that does not open.

- If no transaction has ended since such a record, the replay ends before it (`earlier_end`).
- Otherwise the records of a drop are replaced by ones without effect (`review`). The recovered server then differs from
  a replay of the log, and must never continue it. So the log has to have a complete record after the replay.
- What remains is reported, with the target that avoids it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.database_records import (
    COPY_DATABASE,
    DROP_DATABASE,
    UPDATE_IN_PLACE,
    InvalidMark,
    database_oid,
    invalid_mark,
    moves,
)
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.tablespace_records import DROP_TABLESPACE, tablespace_oid


class ReplayedWal(Protocol):
    """The WAL up to the end of the replay."""

    def commits_after(self, found: WholeRecord) -> bool:
        """Decide whether the transaction of the record ``found`` commits before the replay ends."""
        ...

    def has_image_after(self, found: WholeRecord, page: bytes) -> bool:
        """Decide whether a replayed record after ``found`` has a full image of this page of a relation."""
        ...


@dataclass(slots=True)
class Review:
    """What to do about the statements that had not committed at the end of a replay.

    ``skipped`` has the records that the replay must not apply, and ``notes`` the sentences for the user.
    """

    skipped: list[WholeRecord] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def statement(found: WholeRecord) -> str:
    """Name the SQL statement of a WAL record that changes files before its commit, and cannot be rolled back.

    An example is "DROP DATABASE crm". Returns "" for all other records.
    """
    if mark := _drop_mark(found):
        return f"DROP DATABASE {mark.name}"
    # Without a transaction, this record only deletes the old files after the commit of a move.
    if found.type == DROP_DATABASE and found.xid:
        return f"DROP DATABASE (OID {database_oid(found)})"
    if found.type == COPY_DATABASE:
        verb = "ALTER DATABASE SET TABLESPACE" if moves(found) else "CREATE DATABASE"
        return f"{verb} (OID {database_oid(found)})"
    if found.type == DROP_TABLESPACE:
        return f"DROP TABLESPACE (OID {tablespace_oid(found)})"
    return ""


def _drop_mark(found: WholeRecord) -> InvalidMark | None:
    """Return the mark by which DROP DATABASE makes a database invalid, or None for any other record."""
    return invalid_mark(found.raw, found.record.start) if found.type == UPDATE_IN_PLACE else None


def earlier_end(replayed: Sequence[WholeRecord], after: Lsn) -> WholeRecord | None:
    """Find the first record from ``after`` on that cannot be rolled back, so that the replay can end before it.

    ``after`` is the end of the last transaction, or of the snapshot, so the record's statement has not committed.
    Returns None if there is no such record.
    """
    return next((each for each in replayed if each.record.start >= after and statement(each)), None)


def first_records(found: Sequence[WholeRecord]) -> list[WholeRecord]:
    """Return the first record of each statement that changes files before its commit.

    DROP DATABASE has two such records: the one that marks the database as invalid, and the one that deletes its files.
    """
    marked = {mark.oid for each in found if (mark := _drop_mark(each))}
    return [
        each for each in found if statement(each) and not (each.type == DROP_DATABASE and database_oid(each) in marked)
    ]


def review(replayed: Sequence[WholeRecord], wal: ReplayedWal, *, skip_from: Lsn | None) -> Review:
    """Find the drops and moves that the replay begins without finishing, and decide which records it skips.

    Only a drop that begins at or after ``skip_from``, the end of the snapshot, may be skipped; with None, no record may
    be. Each statement that is found gets a note.
    """
    result = Review()
    for first, records, can_skip in _uncommitted_drops(replayed, wal):
        if can_skip and skip_from is not None and first.record.start >= skip_from:
            result.skipped += records
            result.notes.append(f"{statement(first)} had begun at the target, without a commit: it is left out")
        else:
            result.notes.append(
                f"{statement(first)} had begun, without a commit: it is still listed, but cannot be used. Drop it "
                f"again, or recover it from before the statement, into another folder, with --to {first.record.start}"
            )
    result.notes += _unfinished_moves(replayed)
    return result


def _uncommitted_drops(
    replayed: Sequence[WholeRecord], wal: ReplayedWal
) -> Iterator[tuple[WholeRecord, list[WholeRecord], bool]]:
    """Find each DROP DATABASE and DROP TABLESPACE that begins in the replay and does not commit there.

    For each, it yields the first record, all records, and whether skipping them leaves the database or tablespace
    intact.
    """
    begun: dict[tuple[str, int], list[WholeRecord]] = {}
    for each in replayed:
        if mark := _drop_mark(each):
            begun.setdefault(("database", mark.oid), []).append(each)
        elif each.type in {DROP_DATABASE, DROP_TABLESPACE} and each.xid:
            key = _dropped_object(each)
            begun.setdefault(key, []).append(each)
            if wal.commits_after(each):
                del begun[key]
    for records in begun.values():
        yield records[0], records, _can_skip(records[0], wal)


def _dropped_object(drop: WholeRecord) -> tuple[str, int]:
    """Return the kind and the OID of what a DROP DATABASE or DROP TABLESPACE record deletes."""
    if drop.type == DROP_DATABASE:
        return "database", database_oid(drop)
    return "tablespace", tablespace_oid(drop)


def _can_skip(first: WholeRecord, wal: ReplayedWal) -> bool:
    """Decide whether skipping the drop that begins with ``first`` leaves its database or tablespace intact."""
    if mark := _drop_mark(first):
        # A later image of pg_database's page would mark the database as invalid again.
        return not wal.has_image_after(first, mark.page)
    return first.type == DROP_TABLESPACE


def _unfinished_moves(replayed: Sequence[WholeRecord]) -> Iterator[str]:
    """Yield a note for each move of a database to another tablespace that has left two folders of it behind."""
    moving: dict[int, WholeRecord] = {}
    for each in replayed:
        if each.type == COPY_DATABASE and moves(each):
            moving[database_oid(each)] = each
        elif each.type == DROP_DATABASE:
            moving.pop(database_oid(each), None)
    for oid, copy in moving.items():
        yield (
            f"{statement(copy)} had not ended: the database is complete, but a second folder {oid} is unused, and "
            "prevents a move to its tablespace. The folder in use, which must stay, is in the result of "
            "SELECT pg_relation_filepath('pg_class') in that database"
        )


def move_warnings(replayed: Sequence[WholeRecord], snapshot_stop: Lsn) -> Iterator[str]:
    """Yield a warning for each move of a database to another tablespace among the replayed records.

    The replay of a move deletes the destination and copies the source, which therefore has to be complete. It may be
    incomplete if the move ran during the snapshot, or if PostgreSQL replays the move again after a crash.
    """
    for copy in (each for each in replayed if each.type == COPY_DATABASE and moves(each)):
        if copy.record.start < snapshot_stop:
            yield (
                f"the database may be incomplete: {statement(copy)} ran during the snapshot. Use another "
                "snapshot (recover --snapshot), or take a new one"
            )
        else:
            yield f"the replay has {statement(copy)}: if PostgreSQL crashes before its end, recover into a new folder"
