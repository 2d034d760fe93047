"""Restores a set into a folder that the application already uses, the newest files first.

`begin` creates the record (record.py), after which the application and the agent may start. `fill` then takes the files
in batches, and for each batch does this:

1. It restores the files into a private staging folder in the set's root, and writes them to the disk.
2. It reads what the agent has stored since. A path that the application has written is given up, even if the
   application has deleted it again.
3. It moves the other files to their paths (placing.py).

After an interruption, the same calls continue. The record stays until the caller removes it.

A temporary database has the order in which the files and folders are brought.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from typing import Final, TypeVar

from threefold.kernel.errors import Refused
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.output.words import plural
from threefold.protect.files.late_restore.placing import Placer, staged_name, staging_lost
from threefold.protect.files.late_restore.record import OPEN_FOLDER, PathMark, RecordWriter, State
from threefold.protect.files.restoring.files_restore import Existing, restore_files, sync_files
from threefold.protect.files.restoring.restore_result import PathTally, Restored
from threefold.protect.files.restoring.restore_room import free_bytes
from threefold.protect.files.restoring.sweep import entries_below
from threefold.protect.files.restoring.target_attributes import OwnerMapping, OwnerRule, default_rule
from threefold.protect.files.restoring.target_disk import Folders, status_of
from threefold.protect.files.sources.file_source import LATER_STAGING, excluding
from threefold.protect.files.sources.holes import FileNamer, space_of
from threefold.protect.files.sources.path_changes import ancestors
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Chosen, Moment, Why
from threefold.storage.files.file_version import Flag, Kind, Version, decode, encode, is_safe
from threefold.storage.files.version_table import Scratch

_PAGE: Final = 1000
_SCHEMA: Final = """
CREATE TABLE files (rank, age, record);
CREATE TABLE folders (path BLOB PRIMARY KEY, depth, record);
"""

T = TypeVar("T")
_BATCH_FILES: Final = (100, 4000)  # batches grow, so that the newest files arrive soon, and the rest in large reads
_BATCH_BYTES: Final = 256 * 2**20
_EARLY_FOLDERS: Final = 1000  # the outermost ones precede all files, because the application may expect them
_MAX_RESERVE_BYTES: Final = 2**30  # or a twentieth of the free space: the application and its database need room


class Queue(Scratch):
    """The files and folders that a restore has yet to bring, in order. Add all versions first, then take them."""

    def __init__(self) -> None:
        """Create an empty queue of files and folders to restore, in a temporary SQLite database."""
        super().__init__(_SCHEMA)

    def add(self, version: Version, why: Why) -> None:
        """Add a folder, a file or a link to the queue. ``why`` is the reason for which the moment has this version.

        Files are ordered by their mtime, which also survives an earlier recovery. The extra files of a moment precede
        them: the agent's current versions lack those, so until they are in the folder, a second recovery would not give
        them.
        """
        if version.kind is Kind.FOLDER:
            depth = version.path.count(b"/")
            self.query("INSERT INTO folders VALUES (?, ?, ?)", version.path, depth, encode(version))
        else:
            self.query("INSERT INTO files VALUES (?, ?, ?)", why is Why.CURRENT, -version.mtime_ns, encode(version))

    def folder(self, path: bytes) -> Version:
        """Return the version of a folder. One that the stores lack takes that of the nearest folder above it."""
        for each in (path, *ancestors(path)):
            if rows := self.query("SELECT record FROM folders WHERE path = ?", each):
                return decode(rows[0][0])._replace(path=path)
        return Version(path, kind=Kind.FOLDER, mode=0o750)

    def folders(self) -> Iterator[Version]:
        """Return the versions of all folders, the outermost first."""
        return self._sorted("folders", "depth")

    def batches(self, first_files: int, max_files: int, max_bytes: int) -> Iterator[list[Version]]:
        """Yield the files and links in batches, the extra files of the moment first, and then the newest.

        The first batch has up to ``first_files``, and each further one twice as many, up to ``max_files``. Only a
        single file can exceed ``max_bytes``.
        """
        batch, size, limit = list[Version](), 0, first_files
        for version in self._sorted("files", "rank, age"):
            if batch and (len(batch) >= limit or size + version.size > max_bytes):
                yield batch
                batch, size, limit = [], 0, min(2 * limit, max_files)
            batch.append(version)
            size += version.size
        if batch:
            yield batch

    def _sorted(self, table: str, order: str) -> Iterator[Version]:
        """Yield the versions of one of the two tables in the SQL ``order``, a page at a time, from a sorted copy."""
        self.query(f"CREATE TABLE IF NOT EXISTS sorted_{table} AS SELECT record FROM {table} ORDER BY {order}, rowid")  # noqa: S608
        statement, done = f"SELECT record FROM sorted_{table} WHERE rowid > ? ORDER BY rowid LIMIT ?", 0  # noqa: S608
        while rows := self.query(statement, done, _PAGE):
            done += len(rows)
            yield from (decode(record) for (record,) in rows)


def begin(record: RecordWriter, state: State) -> None:
    """Save the record of a new restore with ``state``, or continue the record of the same recovery. Blocks.

    What a new record finds in the folder belongs to the sets inside it, which are restored already. Raises Refused if
    the record belongs to another recovery, and OSError.
    """
    if record.state is None:
        for each in entries_below(bytes(record.root), b"", excluding(())):
            if each.path:
                record.add([(PathMark.UNOWNED if each.kind is Kind.FOLDER else PathMark.PLACED).of(each.path)])
            if each.path and each.kind is Kind.FOLDER:
                _open_to_application(record.top, each.path)
    elif record.state.data_dir not in {"", state.data_dir}:
        raise Refused(
            f"{record.root} is being restored for the database in {record.state.data_dir}",
            hint="continue that recovery, or move the folder away",
        )
    record.save(replace(record.state, command=state.command) if record.state and record.state.data_dir else state)


def _open_to_application(top: int, path: bytes) -> None:
    """Give a folder that root has made as the parent of an inner set to the set's owner, until its turn comes."""
    owner = os.fstat(top)
    with Folders(top) as folders:
        if os.geteuid() == 0 and os.fstat(folder := folders.open(path)).st_uid == 0:
            os.fchown(folder, owner.st_uid, owner.st_gid)


async def fill(
    record: RecordWriter, catalogue: Catalogue, moment: Moment, progress: Progress, *, owners: str | None
) -> tuple[Restored, list[str]]:
    """Restore all files of a moment that the record does not have as placed, while the application uses the folder.

    ``owners`` is an `OwnerRule`, or None to choose one. Returns the result, and notes for the user. Raises OSError, and
    as `restore_files` does.
    """
    clock, name = catalogue.stores.clock, catalogue.stores.name
    began = clock.monotonic()
    with ExitStack() as stack:
        staging = await _in_thread(partial(_open_staging, record))
        stack.callback(os.close, staging)
        rule = OwnerRule(owners) if owners else await _in_thread(partial(default_rule, catalogue, record.root))
        filling = _Filling(record, catalogue, moment, staging, stack.enter_context(closing(Queue())), rule)
        progress.step("files-compare", f"{name}: finding the files to restore", unit="files")
        await filling.plan(progress)
        progress.step("files-restore", f"{name}: restoring the files, newest first", total=filling.bytes_left)
        await filling.run(progress)
    if filling.files_left:
        await _in_thread(filling.placer.forget_staged)
    if filling.files_left > filling.result.failed.count:
        raise staging_lost()
    await sync_files(record.root)
    filling.result.seconds = round(clock.monotonic() - began, 3)
    return filling.result, _recreated_notes(filling.placer.recreated) + _uncertain_notes(filling.placer.uncertain)


def _open_staging(record: RecordWriter) -> int:
    """Open the staging folder in the set's root, create it if it is missing, and return its descriptor.

    A new staging folder gets a new number, so that the files of a deleted one do not count as placed. Raises Refused if
    the folder belongs to another user.
    """
    if status_of(record.top, LATER_STAGING) is None:
        state = record.state or State()
        record.save(replace(state, staging=state.staging + 1))
        os.mkdir(LATER_STAGING, 0o700, dir_fd=record.top)
    staging = os.open(LATER_STAGING, OPEN_FOLDER, dir_fd=record.top)
    if os.fstat(staging).st_uid != os.geteuid():
        os.close(staging)
        raise Refused(f"{record.root / os.fsdecode(LATER_STAGING)} belongs to another user", hint="delete that folder")
    return staging


class _Filling:
    """One run of the restore. ``files_left`` and ``bytes_left`` include the files that have failed."""

    def __init__(
        self, record: RecordWriter, catalogue: Catalogue, moment: Moment, staging: int, queue: Queue, rule: OwnerRule
    ) -> None:
        """Prepare to restore the files in ``queue`` as of ``moment``, and choose how much disk space stays free.

        ``staging`` is the descriptor of the staging folder.
        """
        self.result, self.files_left, self.bytes_left = Restored(), 0, 0
        self._record, self._catalogue, self._moment, self._queue, self._rule = record, catalogue, moment, queue, rule
        self._state = record.state or State()
        self._owners = OwnerMapping(lambda: rule)
        self.placer = Placer(record, staging, queue.folder, self._owners, self.result)
        self._namer = FileNamer(catalogue.stores.keyring)
        self._reserve = min(_MAX_RESERVE_BYTES, (free_bytes(staging) or 0) // 20)

    async def plan(self, progress: Progress) -> None:
        """Queue the moment's folders and its files that are not placed yet, and save in the record how much is left."""
        chosen = self._catalogue.select(self._moment)
        while count := await _in_thread(partial(self._enqueue, chosen)):
            progress.advance(count)
        await _in_thread(self._save_progress)

    def _enqueue(self, chosen: Iterator[Chosen]) -> int:
        """Count the next versions of ``chosen``, queue those that still need work, and return how many were taken."""
        taken = list(islice(chosen, _BATCH_FILES[1]))
        for version, why in taken:
            if not is_safe(version.path):
                self.result.failed.add(version.path, "its name leads outside the folder")
                continue
            _count(version, why, self.result)
            if version.kind is Kind.FOLDER:
                self._queue.add(version, why)
            elif self.placer.is_placed(version):
                self.result.unchanged += 1
            else:
                self._queue.add(version, why)
                self.files_left, self.bytes_left = self.files_left + 1, self.bytes_left + version.size
        return len(taken)

    async def run(self, progress: Progress) -> None:
        """Restore the queue: the outermost folders, then the files batch by batch, and then the remaining folders.

        Read-only folders get their modes last, and only if no file has failed.
        """
        await self._for_folders(self.placer.place_folder, islice(self._queue.folders(), _EARLY_FOLDERS))
        for batch in self._queue.batches(*_BATCH_FILES, _BATCH_BYTES):
            staged = await self._stage(self._fitting(batch))
            await self._catalogue.refresh()
            await _in_thread(partial(self._place, staged))
            progress.advance(sum(each.size for each in batch))
        await self._for_folders(self.placer.place_folder, self._queue.folders())
        read_only = (each for each in self._queue.folders() if each.mode & stat.S_IRWXU != stat.S_IRWXU)
        if not self.result.failed.count:
            await self._for_folders(self.placer.finish_folder, read_only)
        _add_accounts(self.result, Restored(unknown_owners=[*self._owners.unknown], renumbered=self._owners.renumbered))

    async def _for_folders(self, work: Callable[[Version], None], folders: Iterator[Version]) -> None:
        """Call ``work`` for each of the folders in another thread, a limited number of them at a time."""
        while await _in_thread(lambda: list(map(work, islice(folders, _EARLY_FOLDERS)))):
            pass

    def _fitting(self, batch: Sequence[Version]) -> list[Version]:
        """Return the files of a batch that fit and leave the reserve free, and list the others as failed."""
        if (free := free_bytes(self._record.top)) is None:
            return list(batch)
        fitting = []
        for each in batch:
            needed = space_of(each, self._namer)
            if needed <= free - self._reserve or self.placer.is_staged(each.path):
                fitting.append(each)
                free -= needed
            else:
                self.result.failed.add(each.path, "the disk has no room left for it")
                self.result.no_room += 1
        return fitting

    async def _stage(self, batch: Sequence[Version]) -> list[Version]:
        """Write files to the staging folder, and return the complete ones."""
        paths = await _in_thread(lambda: {staged_name(each.path): each for each in self.placer.unstaged(batch)})
        if not os.path.samestat(os.fstat(self._record.top), os.lstat(self._record.root)):
            raise Refused(f"{self._record.root} was replaced during its restore", hint="put the folder back")
        folder = Version(b"", kind=Kind.FOLDER, mode=0o700, uid=os.geteuid(), gid=os.getegid())
        flat = [
            folder._replace(flags=Flag.ATTRIBUTES_READ),
            *(paths[name]._replace(path=name) for name in sorted(paths)),
        ]
        done = await restore_files(
            self._catalogue.stores,
            self._catalogue,
            (Chosen(each, Why.CURRENT) for each in flat),
            self._record.root / os.fsdecode(LATER_STAGING),
            NoProgress(),
            follow=False,
            existing=Existing.RESUME,
            owners=self._rule,
            all_must_fit=False,
        )
        _add_staging(self.result, done, lambda name: paths[name].path if name in paths else name)
        return await _in_thread(lambda: [each for each in batch if self.placer.is_staged(each.path)])

    def _place(self, staged: Sequence[Version]) -> None:
        """Move staged files to their paths, except where the application has written since, and save the progress.

        Blocks.
        """
        wanted, done = [], []
        for each in staged:
            if self._was_written_since(each):
                self.placer.leave_to_application(each.path)
                done.append(each)
            else:
                wanted.append(each)
        for each in chain(done, self.placer.place_files(wanted)):
            self.files_left, self.bytes_left = self.files_left - 1, self.bytes_left - each.size
        self._save_progress()

    def _was_written_since(self, wanted: Version) -> bool:
        """Decide whether an agent of the recovered database has stored other content at the path of ``wanted``.

        The agents of the old primary and of another recovery may have run since too, but on lines of their own.
        """
        own = self._state.recovery
        newer = (each for each in self._catalogue.summary.branches.values() if each.first_run > self._state.run)
        lines = {each.line for each in newer if not own or each.recovery in {own, None}}
        stored = self._catalogue.versions(wanted.path) if lines else ()
        return any(each.kind and each.line in lines and each.data != wanted.data for each in stored)

    def _save_progress(self) -> None:
        """Save in the record how many files and bytes are left, for `threefold status`."""
        self._record.save(replace(self._state, files=self.files_left, bytes=self.bytes_left))


async def _in_thread(work: Callable[[], T]) -> T:
    """Run blocking work in a thread, and return its result.

    A cancellation waits for the work, because the caller then closes the descriptors that the work uses.
    """
    task = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(task)
    finally:
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task])


def _count(version: Version, why: Why, result: Restored) -> None:
    """Count a chosen version in the result, and list it there if it is an extra file of the moment."""
    result.folders += version.kind is Kind.FOLDER
    result.links += version.kind is Kind.LINK
    if version.kind is Kind.FILE:
        result.files, result.size = result.files + 1, result.size + version.size
        result.newest_us = max(result.newest_us, version.changed_us)
    if why is not Why.CURRENT and version.kind is not Kind.FOLDER:
        result.extra.setdefault(why, PathTally()).add(version.path)


def _add_staging(result: Restored, done: Restored, path_of: Callable[[bytes], bytes]) -> None:
    """Add the result of one batch to the total, with the files' own paths in the place of their staged names."""
    for total, part in ((result.failed, done.failed), (result.without_attributes, done.without_attributes)):
        for name, reason in part.first:
            total.add(path_of(name), reason)
        total.count += part.count - len(part.first)
    result.fetched += done.fetched
    result.wrong_owners += done.wrong_owners
    result.without_set_id += done.without_set_id
    result.no_room += done.no_room
    result.unwritable += done.unwritable
    _add_accounts(result, done)


def _add_accounts(result: Restored, done: Restored) -> None:
    """Add the unknown and the renumbered owners of ``done`` to the total ``result``, each only once."""
    result.unknown_owners = sorted({*result.unknown_owners, *done.unknown_owners})
    result.renumbered = list(dict.fromkeys((*result.renumbered, *done.renumbered)))


def _recreated_notes(folders: PathTally) -> list[str]:
    """Return the note for the user about folders that the application had removed and that were created again."""
    note = (
        f"the application removed or renamed {plural(folders.count, 'folder')} that still lacked files; "
        f"those files are at their old paths: {folders.names()}"
    )
    return [note] if folders.count else []


def _uncertain_notes(files: PathTally) -> list[str]:
    """Return the note for the user about missing files whose move was interrupted, if there are any."""
    note = (
        f"the interruption came during the move of {plural(files.count, 'file')}. What is missing now counts as "
        f"deleted by the application; `threefold files restore --at` gives it back: {files.names()}"
    )
    return [note] if files.count else []
