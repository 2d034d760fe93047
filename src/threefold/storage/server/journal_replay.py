"""Replays the journal at start: rebuilds the catalog, and prepares the journal for new records.

1. The newest range of file numbers without a gap is used. Older files are leftovers of a finished compaction; if they
   are not, a file is missing and the server refuses to start.
2. Every file before the last one with records must be intact and end with END. The last one may end with a torn batch,
   which is overwritten with zeros (journal_format.py explains why no acknowledged data is lost). Up to two unused files
   may follow: the next one and the spare, which can be created before this file's END is on the disk.
3. Before the first request is served, the last batch is **written again** and synced, with zeros after it. It may exist
   only in the page cache: after kill -9 it was never synced, and after a failed fdatasync the kernel may mark the pages
   clean, so that a second fdatasync reports success without writing them (fsyncgate).
4. Records are applied in order. A damaged object stays in the catalog, so reading it returns an error and not a 404.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import Damaged
from threefold.storage.server.durable_io import write_all
from threefold.storage.server.journal_file import JournalFile, path_of
from threefold.storage.server.journal_format import (
    PAGE,
    SALT_BYTES,
    FileHeader,
    RecordKind,
    Scan,
    ScannedRecord,
    decode_file_header,
    scan,
)
from threefold.storage.server.object_index import ObjectIndex
from threefold.storage.server.object_metadata import JournalPosition, decode_delete, decode_lock, decode_put
from threefold.storage.server.write_ahead_journal import JournalState

_UNUSED_MAX = 2
_HINT = (
    "this store has lost acknowledged records: move the folder away, start with an empty one, and let repair copy the"
    " objects from the other stores"
)


@dataclass(slots=True)
class Replayed:
    """What the replay of the journal has found: the catalog, where the journal continues, and the damaged objects."""

    catalog: ObjectIndex
    state: JournalState
    damaged: list[tuple[str, str]]  # bucket and key of objects whose bytes are lost


def open_journal(folder: Path, *, file_bytes: int) -> Replayed:
    """Replay the journal in ``folder``, or create an empty one, and return the catalog and the journal's state.

    Raises Damaged if acknowledged records are missing, and it is unknown which objects they were for.
    """
    for draft in folder.glob("*.new"):
        draft.unlink()
    numbers = sorted(int(path.stem, 16) for path in folder.glob("*.journal"))
    if not numbers:
        JournalFile.make(folder, FileHeader(1, os.urandom(SALT_BYTES), 1), file_bytes)
        numbers = [1]
    lowest = numbers[-1]
    while lowest - 1 in numbers:
        lowest -= 1
    files = {number: _open(folder, number) for number in range(lowest, numbers[-1] + 1)}

    replayed = _replay(files)
    if lowest > replayed.state.first:
        raise Damaged(f"journal file {path_of(folder, lowest - 1)} is missing", hint=_HINT)
    for number in [number for number in numbers if number < replayed.state.first]:
        path_of(folder, number).unlink()
        replayed.state.files.pop(number, None)
    sync_folder(folder)
    return replayed


def _open(folder: Path, number: int) -> JournalFile:
    """Open the journal file ``number`` and check its header. Raises Damaged if that is unreadable or misplaced."""
    path = path_of(folder, number)
    with path.open("rb") as file:
        header = decode_file_header(file.read(PAGE))
    if header is None or header.number != number:
        raise Damaged(f"the header of journal file {path} is not readable", hint=_HINT)
    return JournalFile(path, header)


def _replay(files: dict[int, JournalFile]) -> Replayed:
    """Apply the records of the journal's files to a new catalog, and determine where the journal continues.

    This also writes the last batch again, and zeroes a torn tail. Raises Damaged if acknowledged records or a file are
    missing.
    """
    catalog = ObjectIndex()
    damaged: dict[tuple[str, str], None] = {}
    first = max(file.header.first for file in files.values())
    newest = 0
    written = max(files)
    while written - 1 in files and _unused(files[written]):
        written -= 1
    if max(files) - written > _UNUSED_MAX:
        raise Damaged(f"journal file {files[written + 1].path} is empty, and others follow it", hint=_HINT)
    ended = False
    for number in range(min(files), written + 1):
        file = files[number]
        data = file.path.read_bytes()
        result = scan(data, file.header.salt, continued=number < written)
        ended = bool(result.records) and result.records[-1].kind == RecordKind.END
        if result.lost or (number < written and not ended):
            at = result.lost[0].position if result.lost else result.end
            raise Damaged(f"journal file {file.path} is damaged at byte {at}", hint=_HINT)
        for record in result.records:
            newest = record.batch
            if record.kind == RecordKind.FIRST:
                first = max(first, int.from_bytes(record.meta, "little"))
            else:
                _apply(catalog, number, record, damaged)
        if number == written:
            _settle_end(file, data, result)
    if ended and written + 1 not in files:
        raise Damaged(f"journal file {path_of(files[written].path.parent, written + 1)} is missing", hint=_HINT)
    active = written + 1 if ended else written
    state = JournalState(
        files={number: file for number, file in files.items() if number <= active},
        spare=files.get(active + 1),
        end=PAGE if ended else result.end,
        batch=newest,
        first=first,
    )
    return Replayed(catalog, state, list(damaged))


def _unused(file: JournalFile) -> bool:
    """Return whether nothing was ever written to a journal file after its header."""
    result = scan(file.path.read_bytes(), file.header.salt, continued=False)
    return not result.records and not result.torn


def _settle_end(file: JournalFile, data: bytes, result: Scan) -> None:
    """Write the last valid batch of the journal again, overwrite a torn tail with zeros, and sync the file.

    The batch may have existed only in the page cache, and responses are about to depend on it.
    """
    start = result.records[-1].batch_start if result.records else PAGE
    written = len(data.rstrip(b"\0")) if result.torn else result.end
    write_all(file.fd, data[start : result.end] + bytes(max(0, written - result.end)), start)
    os.fdatasync(file.fd)


def _apply(catalog: ObjectIndex, number: int, record: ScannedRecord, damaged: dict[tuple[str, str], None]) -> None:
    """Apply one record of the journal file ``number`` to the catalog, and update the set of ``damaged`` objects."""
    place = JournalPosition(
        file=number,
        position=record.position,
        body_at=record.body_at,
        body_bytes=record.body_bytes,
        body_crc=record.body_crc,
        batch=record.batch,
        record_bytes=record.end - record.position,
    )
    if record.kind == RecordKind.BUCKET:
        catalog.make_bucket(record.meta.decode(), place)
    elif record.kind in {RecordKind.PUT, RecordKind.PUT_FILE, RecordKind.PUT_DAMAGED}:
        whole = record.whole and record.kind != RecordKind.PUT_DAMAGED
        bucket, key, entry = decode_put(record.meta, place, damaged=not whole)
        _expect_bucket(catalog, bucket)
        catalog.put(bucket, key, entry)
        damaged.pop((bucket, key), None)
        if not whole:
            damaged[bucket, key] = None
    elif record.kind == RecordKind.DELETE:
        bucket, key = decode_delete(record.meta)
        _expect_bucket(catalog, bucket)
        catalog.delete(bucket, key, 0)
        damaged.pop((bucket, key), None)
    elif record.kind == RecordKind.LOCK:
        bucket, key, mode, until_ms = decode_lock(record.meta)
        entry_there = catalog.entry(bucket, key)
        if entry_there is not None:
            entry_there.extend_lock(mode, until_ms)


def _expect_bucket(catalog: ObjectIndex, bucket: str) -> None:
    """Create the bucket if needed: compaction may have moved the bucket's record behind those of its objects."""
    if bucket not in catalog.buckets:
        catalog.make_bucket(bucket, JournalPosition(0, 0, 0, 0, 0, 0, 0))
