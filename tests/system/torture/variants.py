"""Deliberate faults of the storage server, which a campaign must detect.

    python -m tests.system.torture.campaign --variant "responds before the journal is written" --seed 1

Each variant patches the server's process (server.py). It breaks one guarantee, and no test without kills or races would
notice it.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from tests.support.waiting import delay
from tests.system.torture.power_failure import path_of


def _responds_before_the_journal_is_written() -> None:
    from threefold.storage.server.write_ahead_journal import Journal

    async def durable(self: Any, batch: int) -> None:
        if self.failure is not None:
            raise self.failure

    Journal.durable = durable  # type: ignore[method-assign]
    Journal.when_durable = lambda _self, _batch, callback: callback(None)  # type: ignore[method-assign]


def _responds_to_a_small_create_too_early() -> None:
    from threefold.storage.server.engine import Engine

    real = Engine.create_nowait

    def create_nowait(self: Any, bucket: str, key: str, body: bytes, sha256: bytes, callback: Any) -> bool:
        reverted = real(self, bucket, key, body, sha256, lambda _failure: None)
        if reverted:
            callback(None)
        return reverted

    Engine.create_nowait = create_nowait  # type: ignore[method-assign]


def _answers_frames_too_early() -> None:
    from threefold.storage.server.frame_receiver import FrameReceiver

    real = FrameReceiver._take
    FrameReceiver._take = lambda self, data: (real(self, data)[0], 0)  # type: ignore[method-assign]


def _does_not_sync(part: str, call: str = "fdatasync") -> Callable[[], None]:
    def patch() -> None:
        real = getattr(os, call)

        def sync(fd: int) -> None:
            path = path_of(fd)
            if f"/{part}" not in path or (part == "objects" and os.path.isdir(path)):  # noqa: PTH112
                real(fd)

        setattr(os, call, sync)

    return patch


def _does_not_sync_folders() -> None:
    from threefold.storage.server import blobs, durable_io, journal_file, journal_replay
    from threefold.storage.server import write_ahead_journal as journal

    for module in (blobs, durable_io, journal, journal_file, journal_replay):
        if hasattr(module, "sync_folder"):
            module.sync_folder = lambda _folder: None


def _reads_unsynced_objects() -> None:
    from threefold.storage.server.engine import Engine
    from threefold.storage.server.s3 import no_such_key

    async def find(self: Any, bucket: str, key: str) -> Any:
        entry = self.bucket(bucket).objects.get(key)
        if entry is None:
            raise no_such_key()
        return entry

    Engine.find = find  # type: ignore[method-assign]


def _refuses_because_of_unsynced_objects() -> None:
    from threefold.storage.server.engine import Engine
    from threefold.storage.server.s3 import precondition_failed

    real = Engine.admit

    async def admit(self: Any, bucket: str, key: str, condition: Any, size: int) -> None:
        before = self.bucket(bucket).objects.get(key)
        if before is not None and not condition.holds(before.etag):
            raise precondition_failed()
        await real(self, bucket, key, condition, size)

    Engine.admit = admit  # type: ignore[method-assign]


def _allows_two_creates() -> None:
    """Lets other tasks run between the decision and the append."""

    from threefold.storage.server.engine import Engine
    from threefold.storage.server.s3 import Precondition

    real = Engine._commit

    async def commit(self: Any, bucket: str, key: str, entry: Any, kind: Any, body: bytes, condition: Any) -> None:
        await self.admit(bucket, key, condition, entry.size)
        await delay(0.001)
        await real(self, bucket, key, entry, kind, body, Precondition())

    Engine._commit = commit  # type: ignore[method-assign]
    Engine.create_nowait = lambda *_: False  # type: ignore[method-assign]


def _loses_an_extended_lock() -> None:
    from threefold.storage.server import journal_replay
    from threefold.storage.server.journal_format import RecordKind

    real = journal_replay._apply

    def apply(catalog: Any, number: int, record: Any, damaged: Any) -> None:
        if record.kind != RecordKind.LOCK:
            real(catalog, number, record, damaged)

    journal_replay._apply = apply


def _deletes_in_memory_only() -> None:
    from threefold.storage.server.engine import Engine
    from threefold.storage.server.s3 import S3Error

    real = Engine.delete

    async def delete(self: Any, bucket: str, key: str) -> None:
        before = self.bucket(bucket).objects.get(key)
        if before is None or len(key) % 2:
            await real(self, bucket, key)
            return
        try:
            if (checked := self._check_lock(before)) is not None:
                await checked
        except S3Error:
            await real(self, bucket, key)
            return
        self._catalog.delete(bucket, key, self.journal.newest_batch)
        await self.journal.durable(self.journal.newest_batch)

    Engine.delete = delete  # type: ignore[method-assign]


def _removes_files_before_the_journal_is_written() -> None:
    from threefold.storage.server.engine import Engine
    from threefold.storage.server.object_index import ObjectIndex
    from threefold.storage.server.object_metadata import INLINE

    real_init, real_put = Engine.__init__, ObjectIndex.put

    def init(self: Any, *arguments: Any) -> None:
        real_init(self, *arguments)

        def put(catalog: Any, bucket: str, key: str, entry: Any) -> Any:
            before = real_put(catalog, bucket, key, entry)
            if before is not None and before.file_id != INLINE:
                self.blobs.path(before.file_id).unlink(missing_ok=True)
            return before

        ObjectIndex.put = put  # type: ignore[method-assign]

    Engine.__init__ = init  # type: ignore[method-assign]


def _compaction_drops_large_objects() -> None:
    from threefold.storage.server import journal_compaction
    from threefold.storage.server.object_metadata import INLINE

    real = journal_compaction._move

    def move(journal: Any, catalog: Any, file: Any, bucket: str, key: str) -> int:
        entry = catalog.entry(bucket, key) if key else None
        return 0 if entry is not None and entry.file_id != INLINE else real(journal, catalog, file, bucket, key)

    journal_compaction._move = move


def _removes_a_journal_file_too_early() -> None:
    from threefold.storage.server.journal_format import RecordKind
    from threefold.storage.server.write_ahead_journal import Journal, _remove

    async def drop_before(self: Any, first: int) -> None:
        self.append(RecordKind.FIRST, first.to_bytes(8, "little"))
        gone = [self.files.pop(number).path for number in [number for number in self.files if number < first]]
        _remove(self._folder, gone)
        self._first = first

    Journal.drop_before = drop_before  # type: ignore[method-assign]


def _serves_an_unsynced_last_batch() -> None:
    from threefold.storage.server import journal_replay

    journal_replay._settle_end = lambda *_: None


VARIANTS: dict[str, Callable[[], None]] = {
    "responds before the journal is written": _responds_before_the_journal_is_written,
    "responds to a small create too early": _responds_to_a_small_create_too_early,
    "answers frames too early": _answers_frames_too_early,
    "does not sync the journal": _does_not_sync("journal"),
    "does not sync large objects": _does_not_sync("objects", "fsync"),
    "does not sync folders": _does_not_sync_folders,
    "reads unsynced objects": _reads_unsynced_objects,
    "refuses because of unsynced objects": _refuses_because_of_unsynced_objects,
    "allows two creates of one key": _allows_two_creates,
    "loses an extended lock": _loses_an_extended_lock,
    "deletes in memory only": _deletes_in_memory_only,
    "removes files before the journal is written": _removes_files_before_the_journal_is_written,
    "compaction drops large objects": _compaction_drops_large_objects,
    "removes a journal file too early": _removes_a_journal_file_too_early,
    "serves an unsynced last batch": _serves_an_unsynced_last_batch,
}
