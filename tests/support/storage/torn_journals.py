"""Journals whose last batch may be torn by a crash: each type of record, several together, and across two files."""

from __future__ import annotations

import asyncio
import hashlib
import os
import threading
from collections.abc import Awaitable, Callable
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.storage.engines import OPTIONS, crash, journal_files, open_engine, put
from tests.support.waiting import HANG_S, until
from threefold.storage.server.engine import Engine
from threefold.storage.server.journal_compaction import compact_oldest
from threefold.storage.server.journal_format import RecordKind, ScannedRecord, decode_file_header, scan
from threefold.storage.server.journal_replay import open_journal
from threefold.storage.server.object_metadata import INLINE

SECTOR = 512
UNTIL = 2**42
# By bucket and key: the SHA-256 of the content (None if it is reported as damaged), and the end of its lock.
Contents = dict[str, dict[str, tuple[str | None, int]]]


@dataclass(frozen=True)
class Operation:
    """One record: the operation that writes it, and its effect on the contents."""

    kind: RecordKind
    key: str
    do: Callable[[Engine], Awaitable[object]]
    body: bytes = b""

    def change(self, contents: Contents) -> None:
        objects = contents["b-b"]
        if self.kind == RecordKind.BUCKET:
            contents[self.key] = {}
        elif self.kind == RecordKind.DELETE:
            objects.pop(self.key)
        elif self.kind == RecordKind.LOCK:
            objects[self.key] = (objects[self.key][0], UNTIL)
        elif self.kind in {RecordKind.PUT, RecordKind.PUT_FILE}:
            objects[self.key] = (hashlib.sha256(self.body).hexdigest(), 0)


def put_operation(key: str, body: bytes) -> Operation:
    kind = RecordKind.PUT if len(body) <= OPTIONS.inline_bytes_max else RecordKind.PUT_FILE
    return Operation(kind, key, lambda engine: put(engine, key, body), body)


def delete_operation(key: str) -> Operation:
    return Operation(RecordKind.DELETE, key, lambda engine: engine.delete("b-b", key))


def lock_operation(key: str) -> Operation:
    return Operation(RecordKind.LOCK, key, lambda engine: engine.extend_lock("b-b", key, ("COMPLIANCE", UNTIL)))


def bucket_operation(bucket: str) -> Operation:
    return Operation(RecordKind.BUCKET, bucket, lambda engine: engine.make_bucket(bucket))


ALONE = {
    "put": [put_operation("new", b"n" * 40)],
    "put of nothing": [put_operation("new", b"")],
    "put over another": [put_operation("old", b"o" * 33)],
    "put of a large one": [put_operation("large", b"l" * 1500)],
    "put of a large one over a small one": [put_operation("old", b"l" * 1500)],
    "put of a small one over a large one": [put_operation("big", b"s" * 9)],
    "delete": [delete_operation("gone")],
    "delete of a large one": [delete_operation("big")],
    "lock": [lock_operation("old")],
    "bucket": [bucket_operation("c-c")],
}
TOGETHER = [
    put_operation("new", os.urandom(300)),
    delete_operation("gone"),
    lock_operation("old"),
    put_operation("large", b"l" * 1500),
    bucket_operation("c-c"),
    put_operation("zeros", bytes(600)),
    put_operation("kept", os.urandom(500)),
    delete_operation("new"),
    put_operation("new", os.urandom(400)),
]


@dataclass(frozen=True)
class TornJournal:
    """The files of a journal. Its last batch is in the file ``torn`` at [start, end).

    ``states``: the contents after none of the batch's records, after the first, and so on.
    """

    files: dict[str, bytes]
    torn: str
    start: int
    end: int
    states: list[Contents]

    @property
    def whole(self) -> bytes:
        return self.files[self.torn]

    def write(self, folder: Path, image: bytes) -> None:
        """Write the folder as the crash left it, with ``image`` as the torn file."""
        journal = folder / "journal"
        journal.mkdir(parents=True, exist_ok=True)
        for path in journal.iterdir():
            path.unlink()
        for name, data in (self.files | {self.torn: image}).items():
            (journal / name).write_bytes(data)

    def before(self) -> bytes:
        """The file without any byte of the last batch."""
        return self.whole[: self.start] + bytes(self.end - self.start) + self.whole[self.end :]

    def with_sectors(self, chosen: int) -> bytes:
        """The file with only those sectors of the last batch whose bit is set."""
        image = bytearray(self.before())
        for bit, first in enumerate(self.sectors()):
            if chosen >> bit & 1:
                at, end = max(first, self.start), min(first + SECTOR, self.end)
                image[at:end] = self.whole[at:end]
        return bytes(image)

    def sectors(self) -> range:
        return range(self.start - self.start % SECTOR, self.end, SECTOR)


def records(data: bytes) -> tuple[ScannedRecord, ...]:
    header = decode_file_header(data)
    assert header is not None
    return scan(data, header.salt, continued=False).records


def read(folder: Path) -> Contents:
    """The contents according to the journal. Raises Damaged."""
    replayed = open_journal(folder / "journal", file_bytes=OPTIONS.journal_file_bytes)
    contents: Contents = {}
    for name, bucket in replayed.catalog.buckets.items():
        contents[name] = {}
        for key, entry in bucket.objects.items():
            digest: str | None = entry.sha256.hex()
            if entry.file_id == INLINE:
                body = replayed.state.files[entry.place.file].read(entry.place)
                digest = hashlib.sha256(body).hexdigest() if body is not None else None
                assert (digest is None) == entry.damaged
                assert digest in {None, entry.sha256.hex()}
            contents[name][key] = (digest, entry.locked_until_ms)
    return contents


async def start_engine(folder: Path) -> tuple[Engine, Contents]:
    engine = await open_engine(folder)
    contents: Contents = {"b-b": {}}
    for key, size in (("kept", 40), ("old", 40), ("gone", 40), ("big", 1200)):
        operation = put_operation(key, key.encode() * size)
        await operation.do(engine)
        operation.change(contents)
    return engine, contents


async def in_one_batch(engine: Engine, operations: list[Operation], patch: pytest.MonkeyPatch) -> None:
    """Hold up the write of one batch, so that the operations gather in the next one, in their order."""
    held, gate, real = threading.Event(), threading.Event(), os.fdatasync

    def held_up(fd: int) -> None:
        held.set()
        gate.wait(HANG_S)
        real(fd)

    engine.journal.quick_s = -1.0  # the thread writes everything, so that the event loop is not held up
    with patch.context() as patched:
        patched.setattr(os, "fdatasync", held_up)
        tasks = [asyncio.create_task(put(engine, "kept", b"held up"))]
        await until(held.is_set, "write of the first batch")
        for operation in operations:
            used = engine.journal.bytes_used
            tasks.append(asyncio.ensure_future(operation.do(engine)))  # type: ignore[arg-type]
            await until(lambda used=used: engine.journal.bytes_used > used, f"record of {operation.key}", every=0.001)
        gate.set()
        await asyncio.gather(*tasks)


def after_each(contents: Contents, operations: list[Operation]) -> list[Contents]:
    states = [deepcopy(contents)]
    for operation in operations:
        states.append(deepcopy(states[-1]))
        operation.change(states[-1])
    return states


def torn_journal(folder: Path, states: list[Contents], kinds: list[RecordKind], which: int = 0) -> TornJournal:
    """The last batch is in the ``which``th file and has these kinds of records."""
    files = {path.name: path.read_bytes() for path in journal_files(folder)}
    torn = sorted(files)[which]
    found = records(files[torn])
    last = [record for record in found if record.batch == found[-1].batch]
    assert [record.kind for record in last] == kinds
    return TornJournal(files, torn, last[0].position, last[-1].end, states)


async def one_batch(folder: Path, operations: list[Operation], patch: pytest.MonkeyPatch) -> TornJournal:
    engine, contents = await start_engine(folder)
    if len(operations) == 1:
        await operations[0].do(engine)
    else:
        await in_one_batch(engine, operations, patch)
        put_operation("kept", b"held up").change(contents)
    await crash(engine)
    return torn_journal(folder, after_each(contents, operations), [operation.kind for operation in operations])


async def closed_journal(folder: Path) -> TornJournal:
    engine, contents = await start_engine(folder)
    await engine.close()
    return torn_journal(folder, [contents], [RecordKind.CLOSED])


async def batch_over_two_files(folder: Path, patch: pytest.MonkeyPatch) -> tuple[TornJournal, TornJournal]:
    """One batch across two files: the journal torn in the first file, and torn in the second."""
    engine, contents = await start_engine(folder)
    while engine.journal._active.size - engine.journal._end > 1300:
        operation = put_operation("filler", os.urandom(300))
        await operation.do(engine)
        operation.change(contents)
    operations = [put_operation("new", os.urandom(100)), put_operation("next", os.urandom(1000))]
    await in_one_batch(engine, operations, patch)
    put_operation("kept", b"held up").change(contents)
    await crash(engine)
    states = after_each(contents, operations)
    second = torn_journal(folder, states[1:], [RecordKind.PUT], 1)
    first = torn_journal(folder, [*states[:2], states[1]], [RecordKind.PUT, RecordKind.END])
    blank = first.files | {second.torn: second.before()}  # written after the first file's batch is durable
    return TornJournal(blank, first.torn, first.start, first.end, first.states), second


async def compacted_journals(folder: Path) -> tuple[TornJournal, TornJournal]:
    """Compaction copies the live records of the oldest file and marks it as obsolete. A torn batch changes nothing."""
    engine, contents = await start_engine(folder)
    while engine.journal.active_number == 1:
        operation = put_operation("filler", os.urandom(300))
        await operation.do(engine)
        operation.change(contents)
    (oldest, *_) = journal_files(folder)
    data = oldest.read_bytes()
    await compact_oldest(engine.journal, engine._catalog)
    await crash(engine)
    oldest.write_bytes(data)
    done = torn_journal(folder, [contents], [RecordKind.FIRST], 1)
    moved = records(done.whole)[-2]
    whole = done.before()
    return TornJournal(done.files | {done.torn: whole}, done.torn, moved.batch_start, moved.end, [contents]), done
