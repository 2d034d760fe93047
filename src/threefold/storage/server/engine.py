"""The storage engine of one data folder. Operations take effect in the order of their journal records.

    DIR/LOCK                 flock: one process owns the folder
    DIR/journal/*.journal    every change, and small objects themselves (journal_format.py)
    DIR/objects/??/*         large objects (blobs.py)
    DIR/uploads/             parts of multipart uploads in progress (multipart.py)

**Invariant: every response reflects only durable state.** A decision (does the key exist?) and the resulting append
happen in one event-loop iteration, so that no other request can intervene. The records on which the decision depends
may not be durable yet, so the response waits for them too. A create gets status 412 only when the existing object is
durable, and a new object can be read only when it is durable.

By default, an object is small if it has up to 256 KiB. A start removes unfinished uploads. Keys never become file
names.

A full disk has a reserve (``--min-free``). `threefold prune` has to write before it may delete. Only its objects may
use the reserve, so the log cannot use it up.
"""

from __future__ import annotations

import asyncio
import errno
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.storage.room import READ_ONLY_HINT, Room
from threefold.storage.server.blobs import Blobs, BlobWriter
from threefold.storage.server.durable_io import DiskFull, FolderLock, NoNextFile, free_bytes, inodes_of, make_folder
from threefold.storage.server.journal_compaction import compact_oldest, is_due, is_worth_a_pass
from threefold.storage.server.journal_format import RecordKind
from threefold.storage.server.journal_replay import open_journal
from threefold.storage.server.object_index import BucketIndex, BucketPage, ObjectIndex
from threefold.storage.server.object_metadata import (
    INLINE,
    LOCK_MODES,
    CatalogEntry,
    JournalPosition,
    encode_delete,
    encode_lock,
    encode_put,
)
from threefold.storage.server.s3 import (
    Precondition,
    S3Error,
    disk_full,
    locked,
    no_such_bucket,
    no_such_key,
    precondition_failed,
)
from threefold.storage.server.write_ahead_journal import DurableCallback, Journal

_MARK_OR_INTENT: Final = re.compile(r"(^|/)prune/\d{8}T[^/]+$")
# Old versions of files become unneeded only by a new manifest, which has a claim and packs of its own.
_FILES_MANIFEST: Final = re.compile(r"(^|/)files/((claims|manifests)/[^/]+/|packs/[^/]+/m)[^/]+$")
_REPACKED: Final = re.compile(r"(^|/)(packs/[^/]+-r|snapshots/[^/]+\.\d{4}-[0-9a-f]{8})$")  # upkeep/prune/repack.py

_NOWHERE = JournalPosition(0, 0, 0, 0, 0, 0, 0)
_TICK_S = 1.0


def usable_reserve(key: str, reserve_bytes: int) -> int:
    """Return how many bytes of the reserve a put of ``key`` may use."""
    if is_mark(key):
        return reserve_bytes
    is_rewritten = _FILES_MANIFEST.search(key) or _REPACKED.search(key)
    return reserve_for_rewrites(reserve_bytes) if is_rewritten else 0


def reserve_for_rewrites(reserve_bytes: int) -> int:
    """Return the part of the reserve for a prune's new packs and manifests. The rest stays for marks and deletes."""
    return reserve_bytes // 2


def is_mark(key: str) -> bool:
    """Decide whether ``key`` is a mark or a delete intent of a prune (vault/delete_intents.py), under any prefix."""
    return _MARK_OR_INTENT.search(key) is not None


@dataclass(frozen=True, slots=True)
class EngineOptions:
    """The size limits of the storage engine.

    ``journal_file_bytes`` is the size of one journal file. An object larger than ``inline_bytes_max`` gets a file of
    its own. With less free space than ``min_free_bytes``, puts are refused. Deletes, compaction and restarts use that
    reserve, and so do the objects that a prune writes before it deletes (`usable_reserve`).
    """

    journal_file_bytes: int = 16 << 20
    inline_bytes_max: int = 256 << 10
    min_free_bytes: int = 256 << 20


class Engine:
    """The buckets and objects of one data folder, with durable operations on them. Use it from one event loop only."""

    def __init__(self, data_dir: Path, clock: Clock, options: EngineOptions) -> None:
        """Lock the data folder, replay its journal, delete leftover files, and start the maintenance task.

        Raises Refused if another process uses the folder, Unavailable if its disk is read-only, and Damaged if the
        journal has lost acknowledged records.
        """
        self.options = options
        self.data_dir = data_dir
        self._clock = clock
        self._reclaimed_batch = -1  # the newest batch with a delete when `_reclaim` last began a pass
        try:
            make_folder(data_dir)
            self._lock = FolderLock(data_dir)
        except OSError as error:
            if error.errno == errno.EROFS:
                raise Unavailable(f"cannot serve {data_dir}: its disk is read-only", hint=READ_ONLY_HINT) from None
            raise
        try:
            folder = data_dir / "journal"
            make_folder(folder)
            replayed = open_journal(folder, file_bytes=options.journal_file_bytes)
            for bucket, key in replayed.damaged:
                log_event(
                    "an object is damaged: upload it again, or let repair copy it from another store",
                    level="error",
                    bucket=bucket,
                    key=key,
                )
            self._catalog: ObjectIndex = replayed.catalog
            self.blobs = Blobs.open(data_dir)
            self.blobs.delete_unreferenced(entry.file_id for entry in self._entries())
            self._measure()
            self.journal = Journal(folder, replayed.state, file_bytes=options.journal_file_bytes, clock=clock)
        except BaseException:
            self._lock.release()
            raise
        self._tender = asyncio.create_task(self._maintenance_loop())

    def _entries(self) -> list[CatalogEntry]:
        """Return the catalog entries of all objects in all buckets."""
        return [entry for bucket in self._catalog.buckets.values() for entry in bucket.objects.values()]

    async def close(self) -> None:
        """Stop the maintenance, close the journal durably, and release the data folder."""
        await cancel_and_wait(self._tender)
        await self.journal.close()
        self._lock.release()

    # buckets

    async def make_bucket(self, name: str) -> bool:
        """Create a bucket. Returns False if it exists already."""
        bucket = self._catalog.buckets.get(name)
        made = bucket is None
        if bucket is None:
            place = self._append(RecordKind.BUCKET, name.encode())
            self._catalog.make_bucket(name, place)
        else:
            place = bucket.place
        await self.journal.durable(place.batch)
        return made

    async def buckets(self) -> list[str]:
        """Return the names of all buckets, after waiting until the journal's current records are durable."""
        await self.journal.durable(self.journal.newest_batch)
        return list(self._catalog.buckets)

    def bucket(self, name: str) -> BucketIndex:
        """Return the bucket ``name``, or raise S3Error if it does not exist.

        A bucket is not created on use, so that an emptied disk is noticed.
        """
        bucket = self._catalog.buckets.get(name)
        if bucket is None:
            raise no_such_bucket()
        return bucket

    # reading

    async def find(self, bucket: str, key: str) -> CatalogEntry:
        """Look an object up, and return its catalog entry once that is durable.

        Raises S3Error if the object does not exist, but only when all earlier deletes are durable.
        """
        while (entry := self.bucket(bucket).objects.get(key)) is not None:
            if (batch := self._required_batch(entry)) <= self.journal.durable_batch:
                break
            await self.journal.durable(batch)  # then look it up again: it may have changed or moved
        if entry is None:
            await self.journal.durable(self._catalog.newest_delete_batch)
            raise no_such_key()
        self.journal.files[entry.place.file].check_linked()
        return entry

    async def read_small(self, entry: CatalogEntry) -> bytes:
        """Read and verify the bytes of an object that is stored in the journal. Raises Damaged if they are wrong.

        Call this right after `find`, before compaction can move the object.
        """
        file, place = self.journal.files[entry.place.file], entry.place
        body = None if entry.damaged else file.read_cached(place)
        if body is None and not entry.damaged:
            body = await asyncio.to_thread(file.read, place)
        if body is None:
            raise Damaged("the object is damaged: its checksum does not match")
        return body

    def read_file(self, entry: CatalogEntry, start: int, end: int) -> AsyncIterator[bytes]:
        """Yield the verified bytes [start, end) of a large object, from its file. Raises Damaged for a bad block."""
        return self.blobs.read(entry, start, end)

    async def list(self, bucket: str, *, prefix: str, after: str, delimiter: str, limit: int) -> BucketPage:
        """Return a page of a bucket's keys, once all changes that the page reflects are durable."""
        listing = self.bucket(bucket).list(prefix=prefix, after=after, delimiter=delimiter, limit=limit)
        await self.journal.durable(self.journal.newest_batch)
        return listing

    # writing

    async def admit(self, bucket: str, key: str, condition: Precondition, size: int) -> None:
        """Check that a put is allowed by its precondition, the existing object's lock and the free space.

        Raises S3Error if it is not, once the state that causes the refusal is durable. If the put is allowed, this
        returns without waiting. The result then holds only if the caller appends its record before any other await.
        """
        before = self.bucket(bucket).objects.get(key)
        if not condition.holds(before.etag if before else None):
            await self.journal.durable(before.place.batch if before else self._catalog.newest_delete_batch)
            raise no_such_key() if before is None else precondition_failed()
        await self._check_lock(before)
        self.check_room(size, key)

    def check_room(self, size: int, key: str = "") -> None:
        """Check that ``size`` more bytes of the object ``key`` fit on the disk, and raise S3Error if they do not."""
        if self._room >= size:
            return
        if is_mark(key) and size <= self.options.inline_bytes_max:
            return  # the journal's files are allocated in advance, so this works even without one free byte
        self._measure()
        if self._room + usable_reserve(key, self.options.min_free_bytes) < size:
            raise disk_full()

    @property
    def room(self) -> Room:
        """Return how many more bytes the server takes besides its reserve, and how many it holds."""
        reserve = reserve_for_rewrites(self.options.min_free_bytes) + min(self._room, 0)
        inodes, free_inodes = self._inodes
        used = self._catalog.object_bytes
        return Room(max(self._room, 0), used, max(reserve, 0), inodes=inodes, free_inodes=free_inodes)

    async def put_small(
        self,
        bucket: str,
        key: str,
        body: bytes,
        *,
        sha256: bytes,
        condition: Precondition,
        attributes: bytes,
        lock: tuple[str, int],
    ) -> CatalogEntry:
        """Store a small object in the journal, durably."""
        entry = self._entry(len(body), sha256, INLINE, b"", attributes, lock)
        await self._commit(bucket, key, entry, RecordKind.PUT, body, condition)
        return entry

    def create_nowait(self, bucket: str, key: str, body: bytes, sha256: bytes, callback: DurableCallback) -> bool:
        """Create a small object without a task if its key is free, and return whether that was done.

        ``callback`` is called when the object is durable or the journal has failed. After False, nothing was done. The
        caller then uses `put_small`, which creates the object or reports the reason.
        """
        appended = self.append_new(bucket, key, body, sha256)
        if appended:
            self.journal.when_durable(self.journal.newest_batch, callback)
        return appended

    def append_new(self, bucket: str, key: str, body: bytes, sha256: bytes) -> bool:
        """Append a new small object to the journal if its key is free, and return whether that was done.

        The object is not durable yet, so the caller answers only when the journal's newest batch is. After False,
        nothing was done: the bucket is missing, the key is taken, the disk is full, or the journal has failed.
        """
        found = self._catalog.buckets.get(bucket)
        if found is None or key in found.objects or self._room < len(body) or self.journal.failure is not None:
            return False
        entry = CatalogEntry(
            len(body), int(self._clock.now().timestamp() * 1000), 0, 0, sha256, INLINE, b"", b"", _NOWHERE
        )
        try:
            entry.place = self.journal.append(RecordKind.PUT, encode_put(bucket, key, entry), body)
        except (ThreefoldError, OSError):
            return False
        self._catalog.put(bucket, key, entry)
        self._room -= entry.size  # until the next measurement
        return True

    async def put_file(
        self,
        bucket: str,
        key: str,
        writer: BlobWriter,
        *,
        sha256: bytes,
        condition: Precondition,
        attributes: bytes,
        lock: tuple[str, int],
    ) -> CatalogEntry:
        """Store a large object whose bytes ``writer`` has received: make its file durable, and then its record.

        After an S3Error, the caller deletes the file.
        """
        checksums = await self.blobs.run_in_thread(writer.finish)
        entry = self._entry(writer.size, sha256, writer.file_id, checksums, attributes, lock)
        await self._commit(bucket, key, entry, RecordKind.PUT_FILE, b"", condition)
        return entry

    async def delete(self, bucket: str, key: str) -> None:
        """Delete the object durably; a missing one is accepted. Raises S3Error for a locked object."""
        before = self.bucket(bucket).objects.get(key)
        if before is None:
            await self.journal.durable(self._catalog.newest_delete_batch)
            return
        await self._check_lock(before)
        place = self._append(RecordKind.DELETE, encode_delete(bucket, key))
        self._catalog.delete(bucket, key, place.batch)
        await self.journal.durable(place.batch)
        await self._discard(before)

    async def delete_many(self, bucket: str, keys: Sequence[str]) -> Sequence[BaseException | None]:
        """Delete several objects durably, and return for each key the error that `delete` would raise, or None.

        Small objects without a lock are deleted without a task each. Log entries are such objects, and there is one for
        each commit.
        """
        objects, others = self.bucket(bucket).objects, []
        for key in keys:
            entry = objects.get(key)
            if entry is not None and entry.file_id == INLINE and not entry.locked_until_ms:
                with suppress(S3Error):  # the disk is full, which `delete` reports
                    self._catalog.delete(bucket, key, self._append(RecordKind.DELETE, encode_delete(bucket, key)).batch)
                    continue
            others.append(key)
        answers = await asyncio.gather(*(self.delete(bucket, key) for key in others), return_exceptions=True)
        await self.journal.durable(self._catalog.newest_delete_batch)
        errors = dict(zip(others, answers, strict=True))
        return [errors.get(key) for key in keys]

    async def extend_lock(self, bucket: str, key: str, lock: tuple[str, int]) -> None:
        """Extend a lock durably. Raises S3Error if the new lock would end before the current one."""
        entry = await self.find(bucket, key)
        mode, until_ms = LOCK_MODES.index(lock[0]), lock[1]
        if until_ms < entry.locked_until_ms and entry.locked_until_ms > self._clock.now().timestamp() * 1000:
            raise locked()
        place = self._append(RecordKind.LOCK, encode_lock(bucket, key, mode, until_ms))
        self._catalog.extend_lock(entry, mode, until_ms, place.batch)
        await self.journal.durable(place.batch)

    async def _commit(
        self, bucket: str, key: str, entry: CatalogEntry, kind: RecordKind, body: bytes, condition: Precondition
    ) -> None:
        """Record a put in the journal and the catalog if `admit` allows it, and wait until it is durable.

        Then the file of the object that it replaces is deleted.
        """
        await self.admit(bucket, key, condition, entry.size)
        entry.place = self._append(kind, encode_put(bucket, key, entry), body)
        before = self._catalog.put(bucket, key, entry)
        self._room -= entry.size  # until the next measurement
        await self.journal.durable(entry.place.batch)
        if before is not None:
            await self._discard(before)

    async def _discard(self, before: CatalogEntry) -> None:
        """Delete the file of an entry whose removal is durable. If this fails, the next start deletes the file."""
        if before.file_id == INLINE:
            return
        try:
            await self.blobs.remove(before.file_id)
            self._measure()
        except OSError as error:
            log_event("a large object's file could not be removed", level="warning", reason=str(error))

    def _entry(
        self, size: int, sha256: bytes, file_id: bytes, checksums: bytes, attributes: bytes, lock: tuple[str, int]
    ) -> CatalogEntry:
        """Build the catalog entry of a new object, modified now and not yet placed in the journal."""
        return CatalogEntry(
            size=size,
            modified_ms=int(self._clock.now().timestamp() * 1000),
            locked_until_ms=lock[1],
            lock_mode=LOCK_MODES.index(lock[0]),
            sha256=sha256,
            file_id=file_id,
            attributes=attributes,
            checksums=checksums,
            place=_NOWHERE,
        )

    async def _check_lock(self, entry: CatalogEntry | None) -> None:
        """Refuse to delete or overwrite ``entry`` if its retention lock has not ended, by raising S3Error.

        The error is raised once the lock is durable. Without a lock, this returns without waiting.
        """
        if entry is not None and entry.locked_until_ms > self._clock.now().timestamp() * 1000:
            await self.journal.durable(self._required_batch(entry))
            raise locked()

    def _required_batch(self, entry: CatalogEntry) -> int:
        """Return the batch of the journal that must be durable before a response may depend on the entry."""
        return max(entry.place.batch, self._catalog.newest_lock_batch) if entry.lock_mode else entry.place.batch

    def _append(self, kind: RecordKind, meta: bytes, body: bytes = b"") -> JournalPosition:
        """Append a record to the journal and return its position. A full disk raises S3's error 507."""
        try:
            return self.journal.append(kind, meta, body)
        except DiskFull:
            raise disk_full() from None

    # upkeep

    def _measure(self) -> None:
        """Measure how many bytes may still be stored: the disk's free space without the reserve."""
        self._room = free_bytes(self.data_dir) - self.options.min_free_bytes
        self._inodes = inodes_of(self.data_dir)

    async def _reclaim(self) -> None:
        """Give the room of deleted small objects back to a disk that is full. Only new deletes cause another pass."""
        deleted_batch = self._catalog.newest_delete_batch
        if not self.room.is_full or deleted_batch == self._reclaimed_batch:
            return
        file_bytes = self.options.journal_file_bytes
        if is_worth_a_pass(self.journal, self._catalog, file_bytes=file_bytes, disk_free=free_bytes(self.data_dir)):
            for _ in range(len(self.journal.files) - 1):
                await compact_oldest(self.journal, self._catalog)
            self._reclaimed_batch = deleted_batch
            self._measure()

    async def _maintenance_loop(self) -> None:
        """Once a second, check that the data folder exists, measure the free space, and compact the journal if due."""
        while self.journal.failure is None:
            await self._clock.sleep(_TICK_S)
            try:
                self.journal.check_linked()
                self._measure()
                while is_due(self.journal, self._catalog, file_bytes=self.options.journal_file_bytes):
                    await compact_oldest(self.journal, self._catalog)
                await self._reclaim()
            except (NoNextFile, OSError) as error:
                log_event("the journal could not be compacted", level="warning", reason=str(error))
            except ThreefoldError as error:
                log_event("the journal has stopped", level="error", reason=str(error))
