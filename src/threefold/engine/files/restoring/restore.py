"""Writes chosen versions of a set into a folder, or into a single file.

The target is compared first (writer.py). Then the missing chunks are read in the order of the stores
(work_list.py), several ranges at a time, and verified before they are written. A chunk that cannot be read fails
only the files that contain it. After an interruption, the same call continues, also within a large file.

Threads verify and write the chunks. If there are many small files, child processes take those (small_files.py).
"""

from __future__ import annotations

import asyncio
import errno
import os
import sqlite3
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import Final, TypeVar

from threefold.engine.files.restoring.disk import is_temporary, opened_parent, sync_file_system
from threefold.engine.files.restoring.owners import OwnerRule, Owners, default_rule
from threefold.engine.files.restoring.parents import create_parents
from threefold.engine.files.restoring.result import FULL_HINT, Listing, Restored
from threefold.engine.files.restoring.small_files import RestoreWorkers
from threefold.engine.files.restoring.work_list import Piece, Read, WorkList
from threefold.engine.files.restoring.writer import Existing, Writer
from threefold.engine.files.sources.holes import FileNamer
from threefold.engine.files.sources.mounts import mounted_within
from threefold.kernel.errors import BadInput, Damaged, NotFound, Unavailable
from threefold.kernel.machine.cores import compute_threads
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural
from threefold.kernel.process.threads import in_own_thread
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import NO_LIMIT, Chosen, Why
from threefold.storage.files.chunk_opener import Content
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.version import Flag, Kind, Version, is_safe, shown

__all__ = ["Existing", "Restored", "is_temporary", "lack_of_room", "restore_files", "sync_files"]

T = TypeVar("T")
_VERSIONS_AT_ONCE: Final = 400  # choosing them blocks the event loop
_PARALLEL_READS: Final = 8
_MAX_UNANSWERED_READS: Final = _PARALLEL_READS  # in a row; more mean that the stores are down, not one object
_SYNC_BYTES: Final = 64 * 2**20


async def restore_files(  # noqa: PLR0913 - options with defaults, given by name
    stores: SetStores,
    catalogue: Catalogue,
    chosen: Iterable[Chosen],
    target: Path,
    progress: Progress,
    *,
    under: bytes = b"",
    follow: bool = True,
    existing: Existing = Existing.KEEP,
    trusted_before_ns: int | None = None,
    sync: bool = True,
    owners: str | None = None,
    all_must_fit: bool = True,
    links: Collection[bytes] = (),
) -> Restored:
    """Write the ``chosen`` versions, which are in tree order, to the disk. The set's path ``under`` becomes ``target``.

    A link at ``target`` is followed only for a whole set, and with ``follow``. ``links`` are the `followed_folders` of
    a whole set's target. ``existing`` says what happens to entries that differ. A restore that adopts files does not
    read one that has the right size and mtime, unless its ctime is ``trusted_before_ns`` or later. ``owners`` is an
    `OwnerRule`, or None to choose one. With ``sync``, the files are durable on return.

    A single file that fails is listed in the result. Raises Unavailable for stores that do not answer, and BadInput for
    a target that cannot be written. With ``all_must_fit``, it also raises `lack_of_room`, after it has written the
    files that fit.
    """
    began = stores.clock.monotonic()
    target = _resolved(target, follow=follow and not under)
    trusted = NO_LIMIT if trusted_before_ns is None else trusted_before_ns
    accounts = Owners(lambda: OwnerRule(owners) if owners else default_rule(catalogue, target))
    with _disk_errors(target):
        create_parents(target, catalogue.summary.parents, accounts)
    with _disk_errors(target), opened_parent(target) as top, closing(WorkList()) as work:
        writer = Writer(
            top, target=target, under=under, existing=existing, trusted_before_ns=trusted,
            namer=FileNamer(stores.keyring), owners=accounts, work=work,
            followed={os.fsencode(target.name) + b"/" + each for each in links},
        )  # fmt: skip
        restore = _Restore(stores, work, writer, progress, target if sync else None)
        try:
            await restore.prepare(catalogue, _placed(chosen, under, os.fsencode(target.name), writer.result))
            await restore.fetch(target)
            await restore.fetch_moved(target)
            await restore.in_thread(writer.finish)
            await restore.synced()
        finally:
            await restore.close()
    if sync:
        progress.step("files-sync", f"{stores.name}: writing the files to the disk", unit="files")
        await sync_files(target, links)
    writer.result.seconds = round(stores.clock.monotonic() - began, 3)
    if all_must_fit and (error := lack_of_room(writer.result, target)):
        raise error
    return writer.result


def lack_of_room(done: Restored, target: Path) -> Unavailable | None:
    """Return the error for the files of a restore that did not fit on the disk, or None if all did.

    It names none of them, because a drill's report shows it.
    """
    message = f"the disk of {shown(os.fsencode(target))} is full: it has no room for {plural(done.no_room, 'file')}"
    return Unavailable(message, hint=FULL_HINT) if done.no_room else None


async def sync_files(target: Path, links: Iterable[bytes] = ()) -> None:
    """Make the restored files durable, also those behind ``links``. Raises as `restore_files`."""
    with _disk_errors(target):
        for each in (target, *(Path(os.path.realpath(target / os.fsdecode(link))) for link in links)):  # noqa: ASYNC240 - one lookup
            await asyncio.to_thread(sync_file_system, each)


def _resolved(target: Path, *, follow: bool) -> Path:
    """Return a restore's target as an absolute path, and with ``follow`` also with its links resolved.

    Raises BadInput for a path without a name of its own, such as ``/``.
    """
    target = Path(os.path.realpath(target)) if follow else target.absolute()
    if target.name in {"", ".."}:
        raise BadInput(f"cannot restore files as {target}", hint="name a folder below it")
    return target


def _parents(path: bytes) -> Iterator[bytes]:
    """Yield the folders above a path, from the nearest to the outermost, without the root."""
    while path := path.rpartition(b"/")[0]:
        yield path


def _placed(chosen: Iterable[Chosen], under: bytes, name: bytes, result: Restored) -> Iterator[tuple[bytes, Version]]:
    """Yield each chosen version with its path in the target, and count it in ``result``.

    For example, with ``under`` b"a" and the target's ``name`` b"out", b"a/b/c" gets the path b"out/b/c". Parents that
    the stores lack are added. A version whose path leads outside is listed as failed.
    """
    prefix = under + b"/" if under else b""
    above: list[tuple[bytes, Version]] = []  # the folders that lead to the last path
    for version, why in chosen:
        if not is_safe(version.path) or not (version.path == under or version.path.startswith(prefix)):
            result.failed.add(version.path, "its name leads outside the folder")
            continue
        path = name if version.path == under else name + b"/" + version.path[len(prefix) :]
        while above and not path.startswith(above[-1][0] + b"/"):
            above.pop()
        if version.kind and path.count(b"/") > len(above):
            model = above[-1][1] if above else version._replace(kind=Kind.FOLDER, mode=0o750, flags=0, attributes=b"")
            for parent in list(_parents(path))[::-1][len(above) :]:
                above.append((parent, model))
                yield above[-1]
        if version.kind is Kind.FOLDER:
            above.append((path, version))
        _count(version, why, result, name)
        if not version.flags and above and above[-1][1].flags & Flag.ATTRIBUTES_READ:
            # After an upgrade, the agent stores the folders again, and only those files that have attributes.
            yield path, version._replace(flags=Flag.ATTRIBUTES_READ)
        else:
            yield path, version


def _count(version: Version, why: Why, result: Restored, name: bytes) -> None:
    """Count a chosen version in the result, and list it there if it is an extra file of the moment.

    A set's only file has no path, and is listed as ``name``.
    """
    if version.kind is Kind.FOLDER:
        result.folders += 1
        return
    if version.kind is Kind.FILE:
        result.files += 1
        result.size += version.size
        result.newest_us = max(result.newest_us, version.changed_us)
    result.links += version.kind is Kind.LINK
    if why is not Why.CURRENT:
        result.extra.setdefault(why, Listing()).add(version.path or name)


class _Restore:
    """The part of a restore that runs in the event loop: it reads the stores, and passes work to the threads.

    The file system of ``to_sync`` is written to the disk in the background, which shortens the final sync.
    """

    def __init__(
        self, stores: SetStores, work: WorkList, writer: Writer, progress: Progress, to_sync: Path | None
    ) -> None:
        """Set up the threads and workers that fetch the pieces in ``work``. Nothing is read or written yet."""
        self._to_sync, self._synced_bytes = to_sync, 0
        self._syncing: Future[None] | None = None
        self._stores, self._work, self._writer, self._progress = stores, work, writer, progress
        self._threads = ThreadPoolExecutor(compute_threads(), "restore")
        self._workers = RestoreWorkers(writer.content.options, stores.keyring)
        self._unanswered: dict[str, str] = {}  # object → the error
        self._unanswered_in_a_row = 0

    async def in_thread(self, work: Callable[..., T], *arguments: object) -> T:
        """Run blocking work in one of the restore's own threads, for which `close` waits."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)

    def _sync_in_background(self) -> None:
        """Start writing the target's file system to the disk after each `_SYNC_BYTES`, unless that is still running."""
        fetched = self._writer.result.fetched
        if (
            self._to_sync
            and fetched - self._synced_bytes >= _SYNC_BYTES
            and (not self._syncing or self._syncing.done())
        ):
            if self._syncing:
                self._syncing.result()  # the kernel reports a failed write only once
            self._syncing, self._synced_bytes = in_own_thread(partial(sync_file_system, self._to_sync)), fetched

    async def synced(self) -> None:
        """Wait for the last sync that runs in the background, and raise its error."""
        if self._syncing:
            await asyncio.wrap_future(self._syncing)

    async def close(self) -> None:
        """End the threads and processes, so that none uses the target afterwards, even if this call is cancelled."""
        try:
            await asyncio.to_thread(self._end_writers)
        finally:
            self._end_writers()

    def _end_writers(self) -> None:
        """Wait for the running writes, drop the queued ones, and end the threads and the worker processes. Blocks."""
        self._threads.shutdown(cancel_futures=True)
        self._workers.close()

    async def prepare(self, catalogue: Catalogue, versions: Iterator[tuple[bytes, Version]]) -> None:
        """Compare the target with the versions, create what needs no content, and list the chunks to fetch."""
        self._progress.step("files-compare", f"{self._stores.name}: finding the files to restore", unit="files")
        while batch := list(islice(versions, _VERSIONS_AT_ONCE)):
            pieces = await self.in_thread(self._writer.prepare, batch)
            self._workers.expect(pieces)
            self._work.need(self._located(catalogue, pieces, "the stores have no record of its content"))
            self._progress.advance(len(batch))

    def _located(self, catalogue: Catalogue, pieces: list[Piece], otherwise: str) -> Read:
        """Return the pieces together with the places of their chunks in the stores.

        A piece whose chunk the catalogue lacks fails with the reason ``otherwise``.
        """
        places = catalogue.places([piece.name for piece in pieces])
        self._work.fail((piece for piece in pieces if piece.name not in places), otherwise)
        return [(places[piece.name], piece) for piece in pieces if piece.name in places]

    async def fetch(self, target: Path) -> None:
        """Fetch and write all chunks of the work list, several ranges at a time, without the files that cannot fit."""
        mounted = [each for each in mounted_within(target) if target in each.parents]
        await self.in_thread(self._writer.room.plan, self._work, _on_its_disk(target), mounted)
        total, reads = await self.in_thread(self._work.take_needed)
        if total and os.statvfs(_on_its_disk(target)).f_flag & os.ST_RDONLY:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        self._progress.step("files-restore", f"{self._stores.name}: restoring the files", total=total)
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(_PARALLEL_READS):
                    group.create_task(self._fetch_each(reads))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def fetch_moved(self, target: Path) -> None:
        """Fetch the chunks of absent objects again: a compaction may have moved them since the catalogue was read."""
        if not self._work.has_absent():
            return
        with suppress(Damaged, NotFound):
            async with open_catalogue(self._stores) as newer:
                for piece, reason in self._work.take_absent():
                    self._work.need(self._located(newer, [piece], reason))
        await self.fetch(target)

    async def _fetch_each(self, reads: Iterable[Read]) -> None:
        """Fetch one range after another from ``reads``, which the parallel tasks share, and report the progress."""
        for read in reads:
            if not all(piece.path in self._writer.room.given_up for _, piece in read):
                await self._fetch(read)
            self._progress.advance(sum(place.size for place, _ in read))

    async def _fetch(self, read: Read) -> None:
        """Fetch one range of a pack and write its chunks, and look for other copies of those that are damaged.

        One thread or process both verifies and writes a chunk, while the chunk is in its processor's cache.
        """
        first, last = read[0][0], read[-1][0]
        reader, length = self._stores.reader, last.offset + last.stored - first.offset
        fetching = partial(reader.read, first.key, _unverified, start=first.base + first.offset, length=length)
        if (data := await self._answer(read, fetching)) is None:
            return
        if damaged := await self._write(read, self._stores.opener.content_of(data, first.offset), data):
            await self._fetch_intact(damaged)

    async def _fetch_intact(self, read: Read) -> None:
        """Find an intact copy of each of these chunks on any store, and write it.

        A chunk without one fails only its own files.
        """
        places = {piece.name: place for place, piece in read}
        try:
            chunks = await self._answer(read, partial(self._stores.chunks, list(places.items())))
        except Damaged as error:
            if len(places) == 1:
                self._work.fail((piece for _, piece in read), error.message)
                return
            await self._fetch_intact(read[: len(read) // 2])  # the other chunks may be intact
            await self._fetch_intact(read[len(read) // 2 :])
            return
        if chunks is not None:
            plain = dict(zip(places, chunks, strict=True))
            await self._write(read, lambda _, name: plain[name])

    async def _write(self, read: Read, content: Content, stored: bytes = b"") -> Read:
        """Write the pieces of a read to their files, and return those whose chunks are damaged.

        ``content`` gives the verified bytes of a chunk. Worker processes can take a share if the read's ``stored``
        bytes are given.
        """
        damaged: Read = []
        failed: list[tuple[Piece, str]] = []
        left = read
        if stored and self._writer.room.is_ample:
            damaged, failed, left, counts = await self._workers.write(read, stored)
            self._writer.content.add_counts(counts)
        if left:
            also_damaged, also_failed = await self.in_thread(self._writer.content.write, left, content)
            damaged, failed = sorted(damaged + also_damaged, key=itemgetter(0)), failed + also_failed
        for piece, reason in failed:
            self._work.fail([piece], reason)
        self._writer.result.fetched += sum(place.size for place in {p for p, _ in read} - {p for p, _ in damaged})
        self._sync_in_background()
        return damaged

    async def _answer(self, read: Read, fetching: Callable[[], Awaitable[T]]) -> T | None:
        """Run the request ``fetching`` for a read, and return its answer, or None if the object cannot be read.

        In that case, the read's pieces are listed as failed. Raises Damaged, and Unavailable if too many objects in a
        row have no answer.
        """
        key, pieces = read[0][0].key, (piece for _, piece in read)
        if key in self._unanswered:  # do not wait for the timeout again
            self._work.fail(pieces, self._unanswered[key])
            return None
        try:
            answer = await fetching()
        except NotFound as error:
            self._work.fail(pieces, error.message, absent=True)
            return None
        except Unavailable as error:
            self._unanswered[key] = error.message
            self._unanswered_in_a_row += 1
            if self._unanswered_in_a_row > _MAX_UNANSWERED_READS:
                raise
            self._work.fail(pieces, error.message)
            return None
        self._unanswered_in_a_row = 0
        return answer


async def _unverified(data: bytes) -> bytes:
    """Accept a fetched range as it is, because each of its chunks is verified later, before it is written."""
    return data


def _on_its_disk(target: Path) -> Path:
    """Return an existing path on the file system that gets the files. The target can be a mounted file."""
    return target if target.exists() and not target.is_symlink() else target.parent


@contextmanager
def _disk_errors(target: Path) -> Iterator[None]:
    """Turn errors of the target's disk, and of the temporary work list, into Unavailable or BadInput with a hint."""
    where = shown(os.fsencode(target))
    try:
        yield
    except sqlite3.OperationalError as error:
        hint = "free disk space in the temporary folder, or name another one in TMPDIR"
        raise Unavailable(f"cannot write the list of files to restore: {error}", hint=hint) from None
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT}:
            raise Unavailable(f"the disk of {where} is full", hint=FULL_HINT) from None
        hint = "check the folder and its permissions"
        raise BadInput(f"cannot write {where}: {error.strerror}", hint=hint) from None
