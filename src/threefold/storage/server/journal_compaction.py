"""Frees journal space: copies the live records of the oldest file to the end of the journal, then removes the file.

It always takes the oldest file, however many live records it has (Rosenblum and Ousterhout, "The Design and
Implementation of a Log-Structured File System", SOSP 1991; FIFO cleaning). It runs only while more than half of the
journal is dead, so each byte is rewritten about once. A full disk is the exception (`is_worth_a_pass`).

Because no older file exists, delete records are dropped with the file and never copied. Lock records are dropped too:
the record of the object is in the same file, or was written again later, with the lock.

A record is live if the catalog refers to it. The file only provides the names to look up. If the file was damaged since
the start, every name in the catalog is checked, so that no object is lost with its record.

A crash is harmless at every point: replaying a record twice has the same result, and the file is removed only after the
FIRST record that declares it unneeded is durable.
"""

from __future__ import annotations

import asyncio

from threefold.kernel.report import log_event
from threefold.storage.server.journal_file import JournalFile
from threefold.storage.server.journal_format import RecordKind, scan
from threefold.storage.server.object_index import ObjectIndex
from threefold.storage.server.object_metadata import INLINE, CatalogEntry, JournalPosition, decode_put, encode_put
from threefold.storage.server.write_ahead_journal import Journal

_STEP_BYTES = 256 << 10  # rewritten before waiting for the disk, to keep the batches of clients small
_FILES_KEPT = 4
_MAX_REWRITTEN_PER_FREED = 16


def is_due(journal: Journal, catalog: ObjectIndex, *, file_bytes: int) -> bool:
    """Decide whether to compact: more than half of the journal is dead, and at least one file can be freed."""
    return len(journal.files) > 1 and journal.bytes_used > 2 * catalog.live_bytes + _FILES_KEPT * file_bytes


def is_worth_a_pass(journal: Journal, catalog: ObjectIndex, *, file_bytes: int, disk_free: int) -> bool:
    """Decide whether a nearly full disk gets room back if all journal files are compacted, although none is due.

    The copies must not use up the last journal file that the disk can hold, because deletes need it.
    """
    dead_bytes = journal.bytes_used - catalog.live_bytes
    copies_fit = disk_free >= 2 * file_bytes or catalog.live_bytes < file_bytes // 2
    return copies_fit and dead_bytes > file_bytes + catalog.live_bytes // _MAX_REWRITTEN_PER_FREED


async def compact_oldest(journal: Journal, catalog: ObjectIndex) -> None:
    """Copy the live records of the oldest journal file to the end of the journal, and then remove that file.

    Raises NoNextFile, or the error that stopped the journal. In both cases the data stays intact.
    """
    number = min(journal.files)
    file = journal.files[number]
    names = await asyncio.to_thread(_names, file)
    if names is None:
        log_event("a journal file was damaged: its live objects are written again", level="error", file=str(file.path))
        names = _names_from_catalog(catalog, number)
    written = 0
    for bucket, key in names:
        written += _move(journal, catalog, file, bucket, key)
        if written >= _STEP_BYTES:
            await journal.durable(journal.newest_batch)
            written = 0
    await journal.durable(journal.newest_batch)
    await journal.drop_before(number + 1)


def _names(file: JournalFile) -> list[tuple[str, str]] | None:
    """Read a journal file, and return the bucket and the key of each object that it has a put for.

    An empty key means the record of the bucket itself. Returns None if some records are unreadable.
    """
    result = scan(file.path.read_bytes(), file.header.salt, continued=True)
    if result.lost:
        return None
    names = []
    for record in result.records:
        if record.kind == RecordKind.BUCKET:
            names.append((record.meta.decode(), ""))
        elif record.kind in {RecordKind.PUT, RecordKind.PUT_FILE, RecordKind.PUT_DAMAGED}:
            names.append(decode_put(record.meta, JournalPosition(0, 0, 0, 0, 0, 0, 0), damaged=False)[:2])
    return names


def _names_from_catalog(catalog: ObjectIndex, number: int) -> list[tuple[str, str]]:
    """Return the bucket and the key of each live object in the journal file ``number``, by searching the catalog.

    This replaces `_names` for a damaged file. Every bucket is included, with an empty key.
    """
    names = [(name, "") for name in catalog.buckets]
    for name, bucket in catalog.buckets.items():
        names += [(name, key) for key, entry in bucket.objects.items() if entry.place.file == number]
    return names


def _move(journal: Journal, catalog: ObjectIndex, file: JournalFile, bucket: str, key: str) -> int:
    """Copy the record of an object to the end of the journal, if its live version is in ``file``.

    An empty ``key`` means the bucket itself. Returns the number of bytes written.
    """
    number = file.header.number
    if not key:
        if catalog.buckets[bucket].place.file != number:
            return 0
        place = journal.append(RecordKind.BUCKET, bucket.encode())
        catalog.make_bucket(bucket, place)
        return place.record_bytes
    entry = catalog.entry(bucket, key)
    if entry is None or entry.place.file != number:
        return 0
    kind, body = (RecordKind.PUT_FILE, b"") if entry.file_id != INLINE else _body(file, entry, bucket, key)
    catalog.move(entry, journal.append(kind, encode_put(bucket, key, entry), body))
    return entry.place.record_bytes


def _body(file: JournalFile, entry: CatalogEntry, bucket: str, key: str) -> tuple[RecordKind, bytes]:
    """Return the record kind and the body with which a small object is copied out of an old journal file.

    If the body is damaged, this marks the entry as damaged, and returns PUT_DAMAGED without a body.
    """
    body = file.read(entry.place)
    if body is not None and not entry.damaged:
        return RecordKind.PUT, body
    # Copying would compute a new checksum and hide the damage, so the new record marks the object as damaged.
    log_event("an object is damaged", level="error", bucket=bucket, key=key)
    entry.damaged = True
    return RecordKind.PUT_DAMAGED, b""
