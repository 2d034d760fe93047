"""The part of a restore that runs in the event loop: it reads the stores, and passes the chunks to the writers.

`with_target_paths` first gives the chosen versions their paths in the target, and counts them in the result.

The chunks are read in the order of the stores (work_list.py), several ranges at a time. A chunk that cannot be read
fails only the files that contain it. Threads verify and write the chunks. If there are many small files, child
processes take those (small_files.py).
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import Final, TypeVar

from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold.kernel.machine.resources import compute_threads
from threefold.kernel.output.progress import Progress
from threefold.protect.files.restoring.restore_result import PathTally, Restored
from threefold.protect.files.restoring.small_files import RestoreWorkers
from threefold.protect.files.restoring.work_list import Read, RestorePiece, WorkList
from threefold.protect.files.restoring.writer import TargetWriter
from threefold.protect.files.sources.mounts import mounted_within
from threefold.protect.files.sources.path_changes import ancestors
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Chosen, Why
from threefold.storage.files.file_version import Flag, Kind, Version, is_safe
from threefold.storage.files.set_stores import Content, SetStores

T = TypeVar("T")
_VERSIONS_AT_ONCE: Final = 400  # choosing them blocks the event loop
_PARALLEL_READS: Final = 8
_MAX_UNANSWERED_READS: Final = _PARALLEL_READS  # in a row; more mean that the stores are down, not one object

Placed = tuple[bytes, Version]  # a path that begins with the target's name, and the version that it gets


class Fetcher:
    """Lists the chunks that one restore needs, fetches them, and has them written.

    ``on_written`` is called after each range, with the bytes that were fetched so far.
    """

    def __init__(
        self,
        stores: SetStores,
        work: WorkList,
        writer: TargetWriter,
        progress: Progress,
        on_written: Callable[[int], None],
    ) -> None:
        """Set up the threads and workers that fetch the pieces in ``work``. Nothing is read or written yet."""
        self._stores = stores
        self._work = work
        self._writer = writer
        self._progress = progress
        self._on_written = on_written
        self._threads = ThreadPoolExecutor(compute_threads(), "restore")
        self._workers = RestoreWorkers(writer.content.options, stores.keyring)
        self._unanswered: dict[str, str] = {}  # the error, by the object's key
        self._unanswered_in_a_row = 0

    async def in_thread(self, work: Callable[..., T], *arguments: object) -> T:
        """Run blocking work in one of the restore's own threads, for which `close` waits."""
        return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)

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

    async def prepare(self, catalogue: Catalogue, versions: Iterator[Placed]) -> None:
        """Compare the target with the versions, create what needs no content, and list the chunks to fetch."""
        self._progress.step("files-compare", f"{self._stores.name}: finding the files to restore", unit="files")
        while batch := list(islice(versions, _VERSIONS_AT_ONCE)):
            pieces = await self.in_thread(self._writer.prepare, batch)
            self._workers.expect(pieces)
            self._work.need(self._located(catalogue, pieces, "the stores have no record of its content"))
            self._progress.advance(len(batch))

    def _located(self, catalogue: Catalogue, pieces: list[RestorePiece], otherwise: str) -> Read:
        """Return the pieces together with the places of their chunks in the stores.

        A piece whose chunk the catalogue lacks fails with the reason ``otherwise``.
        """
        places = catalogue.places([piece.name for piece in pieces])
        self._work.fail((piece for piece in pieces if piece.name not in places), otherwise)
        return [(places[piece.name], piece) for piece in pieces if piece.name in places]

    async def fetch(self, target: Path) -> None:
        """Fetch and write all chunks of the work list, several ranges at a time, without the files that cannot fit."""
        await self._leave_out_what_cannot_fit(target)
        total, reads = await self.in_thread(self._work.take_needed)
        if total:
            _require_writable(target)
        self._progress.step("files-restore", f"{self._stores.name}: restoring the files", total=total)
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(_PARALLEL_READS):
                    group.create_task(self._fetch_each(reads))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None  # the callers handle plain errors

    async def fetch_moved(self, target: Path) -> None:
        """Fetch the chunks of absent objects again: a compaction may have moved them since the catalogue was read."""
        if not self._work.has_absent():
            return
        with suppress(Damaged, NotFound):
            async with open_catalogue(self._stores) as newer:
                for piece, reason in self._work.take_absent():
                    self._work.need(self._located(newer, [piece], reason))
        await self.fetch(target)

    async def _leave_out_what_cannot_fit(self, target: Path) -> None:
        """Remove from the work list the files for which the target's disk has no room."""
        mounted = [each for each in mounted_within(target) if target in each.parents]
        await self.in_thread(self._writer.room.plan, self._work, _on_its_disk(target), mounted)

    async def _fetch_each(self, reads: Iterable[Read]) -> None:
        """Fetch one range after another from ``reads``, which the parallel tasks share, and report the progress."""
        for read in reads:
            is_needed = any(piece.path not in self._writer.room.given_up for _, piece in read)
            if is_needed:
                await self._fetch(read)
            self._progress.advance(sum(place.size for place, _ in read))

    async def _fetch(self, read: Read) -> None:
        """Fetch one range of a pack and write its chunks, and look for other copies of those that are damaged."""
        data = await self._answer(read, partial(self._download, read))
        if data is None:
            return
        first, _ = read[0]
        content = self._stores.opener.content_of(data, first.offset)
        damaged = await self._write(read, content, data)
        if damaged:
            await self._fetch_intact(damaged)

    async def _download(self, read: Read) -> bytes:
        """Return the stored bytes from the first chunk of a read to its last one, from any store."""
        first, _ = read[0]
        last, _ = read[-1]
        length = last.offset + last.stored - first.offset
        return await self._stores.reader.read(first.key, _unverified, start=first.base + first.offset, length=length)

    async def _fetch_intact(self, read: Read) -> None:
        """Find an intact copy of each of these chunks on any store, and write it.

        A chunk without one fails only its own files.
        """
        places = {piece.name: place for place, piece in read}
        try:
            chunks = await self._answer(read, partial(self._stores.chunks, list(places.items())))
        except Damaged as error:
            if len(places) == 1:
                self._fail(read, error.message)
                return
            # The error does not say which chunk is damaged, and the others may be intact.
            middle = len(read) // 2
            await self._fetch_intact(read[:middle])
            await self._fetch_intact(read[middle:])
            return
        if chunks is not None:
            plain = dict(zip(places, chunks, strict=True))
            await self._write(read, lambda _, name: plain[name])

    async def _write(self, read: Read, content: Content, stored: bytes = b"") -> Read:
        """Write the pieces of a read to their files, and return those whose chunks are damaged, in order.

        ``content`` gives the verified bytes of a chunk. Worker processes can take a share if the read's ``stored``
        bytes are given.
        """
        damaged: Read = []
        left = read
        if stored and self._writer.room.is_ample:  # only the threads know how much space has to stay free
            damaged, left = await self._write_in_worker(read, stored)
        if left:
            damaged += await self._write_in_thread(left, content)
        intact = {place for place, _ in read} - {place for place, _ in damaged}  # equal files share their chunks
        self._writer.result.fetched += sum(place.size for place in intact)
        self._on_written(self._writer.result.fetched)
        return sorted(damaged, key=itemgetter(0))

    async def _write_in_worker(self, read: Read, stored: bytes) -> tuple[Read, Read]:
        """Have a worker process write a read's small files, and return the damaged pieces and the unwritten ones."""
        outcome = await self._workers.write(read, stored)
        self._writer.content.add_counts(outcome.counts)
        self._fail_each(outcome.failed)
        return outcome.damaged, outcome.left

    async def _write_in_thread(self, read: Read, content: Content) -> Read:
        """Have a thread write the pieces of a read, and return the damaged ones."""
        damaged, failed = await self.in_thread(self._writer.content.write, read, content)
        self._fail_each(failed)
        return damaged

    async def _answer(self, read: Read, fetching: Callable[[], Awaitable[T]]) -> T | None:
        """Run the request ``fetching`` for a read, and return its answer, or None if the object cannot be read.

        In that case, the read's pieces are listed as failed. Raises Damaged, and Unavailable if too many objects in a
        row have no answer.
        """
        first, _ = read[0]
        if first.key in self._unanswered:  # do not wait for the timeout again
            self._fail(read, self._unanswered[first.key])
            return None
        try:
            answer = await fetching()
        except NotFound as error:
            self._fail(read, error.message, absent=True)
            return None
        except Unavailable as error:
            self._unanswered[first.key] = error.message
            self._unanswered_in_a_row += 1
            if self._unanswered_in_a_row > _MAX_UNANSWERED_READS:
                raise
            self._fail(read, error.message)
            return None
        self._unanswered_in_a_row = 0
        return answer

    def _fail(self, read: Read, reason: str, *, absent: bool = False) -> None:
        """List all pieces of a read as failed. ``absent`` is as in `WorkList.fail`."""
        self._work.fail((piece for _, piece in read), reason, absent=absent)

    def _fail_each(self, failed: Iterable[tuple[RestorePiece, str]]) -> None:
        """List pieces as failed, each with its own reason."""
        for piece, reason in failed:
            self._work.fail([piece], reason)


async def _unverified(data: bytes) -> bytes:
    """Accept a fetched range as it is, because each of its chunks is verified later, before it is written."""
    return data


def _on_its_disk(target: Path) -> Path:
    """Return an existing path on the file system that gets the files. The target can be a mounted file."""
    return target if target.exists() and not target.is_symlink() else target.parent


def _require_writable(target: Path) -> None:
    """Raise OSError if the target's file system is read-only. Otherwise each file would be fetched, and then fail."""
    if os.statvfs(_on_its_disk(target)).f_flag & os.ST_RDONLY:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))


def with_target_paths(chosen: Iterable[Chosen], under: bytes, name: bytes, result: Restored) -> Iterator[Placed]:
    """Yield each chosen version with its path in the target, and count it in ``result``.

    For example, with ``under`` b"a" and the target's ``name`` b"out", b"a/b/c" gets the path b"out/b/c". Parents that
    the stores lack are added. A version whose path leads outside is listed as failed.
    """
    above: list[Placed] = []  # the folders that lead to the last path, from the outermost
    for version, why in chosen:
        path = _target_path(version.path, under, name)
        if path is None:
            result.failed.add(version.path, "its name leads outside the folder")
            continue
        while above and not path.startswith(above[-1][0] + b"/"):
            above.pop()
        lacks_parents = path.count(b"/") > len(above)
        if lacks_parents and version.kind is not Kind.DELETED:
            parents = _missing_parents(path, version, above)
            above += parents
            yield from parents
        if version.kind is Kind.FOLDER:
            above.append((path, version))
        _count(version, why, result, name)
        yield path, _with_flag_of_folder(version, above)


def _target_path(path: bytes, under: bytes, name: bytes) -> bytes | None:
    """Convert a path in the set to the path in the target, or return None if it would be outside the target."""
    if not is_safe(path):
        return None
    if path == under:
        return name
    prefix = under + b"/" if under else b""
    if not path.startswith(prefix):
        return None
    return name + b"/" + path.removeprefix(prefix)


def _missing_parents(path: bytes, version: Version, above: list[Placed]) -> list[Placed]:
    """Return the folders between those in ``above`` and a path, from the outermost.

    The stores have no version of them. They get that of the nearest folder, or else the owner and time of ``version``.
    """
    if above:
        _, model = above[-1]
    else:
        model = version._replace(kind=Kind.FOLDER, mode=0o750, flags=0, attributes=b"")
    parents = sorted(filter(None, ancestors(path)), key=len)
    return [(parent, model) for parent in parents[len(above) :]]


def _with_flag_of_folder(version: Version, above: list[Placed]) -> Version:
    """Mark a version of an earlier build as having no extended attributes, if its folder shows that it has none.

    After an upgrade, the agent stores the folders again, and only those files that have attributes.
    """
    if version.flags or not above:
        return version
    _, folder = above[-1]
    if folder.flags & Flag.ATTRIBUTES_READ:
        return version._replace(flags=Flag.ATTRIBUTES_READ)
    return version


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
    elif version.kind is Kind.LINK:
        result.links += 1
    if why is not Why.CURRENT:
        result.extra.setdefault(why, PathTally()).add(version.path or name)
