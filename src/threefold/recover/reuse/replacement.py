"""Takes over the folders of a stopped server, after it is known that the stores can complete the recovery.

First the log is fetched into a folder inside pg_wal, the target is found in it, the files are compared, and each
missing chunk is read once. Up to here, the old server can start as before.

Then its control file is renamed, so that no server starts. What the stores lack is set aside. Only then the marker is
written, which lets this attempt and later ones overwrite and delete files (folder/destination.py).
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import plural
from threefold.postgres.server.data_folders import set_writable
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.files.restoring.restore_result import PathTally
from threefold.recover.folder.destination import Destination, existing_parent
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.plan.recovery_log import OpenLog
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.recording_progress import RecordingProgress
from threefold.recover.reuse import aside_files
from threefold.recover.reuse.aside_files import OldFile
from threefold.recover.reuse.old_folder import OldFolder
from threefold.recover.snapshot.chunk_comparison import Matches, chunks_of, compare
from threefold.recover.snapshot.preparation import Preparation
from threefold.recover.snapshot.snapshot_restore import delete_unknown_files
from threefold.recover.wal.stop_point import find_stop_point
from threefold.recover.wal.wal_files import BackgroundWal
from threefold.recover.wal.wal_scan import between, created_tablespaces
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.manifest import Manifest
from threefold.storage.vault.pack import adjacent_chunks

_PARALLEL_READS: Final = 8


@dataclass
class Replacement:
    """Replaces the database of a stopped server by a snapshot and its log, and keeps the chunks that are equal.

    ``preparation`` is one with ``rebuild``. ``last_check`` is called just before the first change to the old database,
    and keeps it by raising an error.
    """

    old: OldFolder
    preparation: Preparation
    vault: Vault
    manifest: Manifest
    progress: RecordingProgress
    last_check: Callable[[], Awaitable[None]] | None

    def __post_init__(self) -> None:
        """Work out where fetched WAL is staged, where old files are set aside, and which paths the snapshot has."""
        self.destination = self.preparation.destination
        into = self.destination.into
        self._staged = (self.destination.wal or into / "pg_wal") / "threefold-fetched"
        self._aside = aside_files.aside_folder(into, self.vault.clock.now()) / "data"
        self._wanted = {path: file for file in self.manifest.files if (path := self.destination.path(file.path))}

    async def place(self, plan: ReplayPlan, log: OpenLog) -> tuple[int, ReplayPlan, list[WholeRecord]]:
        """Check that the stores can complete the recovery, then replace the old database by the snapshot and log.

        Returns the number of the snapshot's bytes that were fetched, the plan with the end of the fetched WAL, and the
        records that `WalScan` has kept.
        """
        progress = self.progress
        destination = self.destination
        with disk_errors(destination.into):
            try:
                with progress.phase("wal"):
                    plan, found = await self._fetch_log(plan, log)
                with progress.phase("compare"):
                    matches, others = await self._compare()
                    await self._read_missing(matches)
                if self.last_check:
                    await self.last_check()
                with progress.phase("restore"):
                    self._take_over(others)  # not in a thread, which would go on after a cancellation
            finally:
                shutil.rmtree(self._staged, ignore_errors=True)
        with progress.phase("restore"):
            fetched = await self.preparation.restore(self.vault, self.manifest, progress, matches=matches)
        return fetched, plan, found

    async def _fetch_log(self, plan: ReplayPlan, log: OpenLog) -> tuple[ReplayPlan, list[WholeRecord]]:
        """Fetch the log into a temporary folder, and check that it has the target and its tablespaces have a place.

        This raises the errors of `prepare_replay` while the old database is still intact. Returns the plan with the end
        of the fetched WAL, and the records that `WalScan` has kept.
        """
        destination = self.destination
        extent = log.extent
        shutil.rmtree(self._staged, ignore_errors=True)
        destination.check_room({self._staged: plan.min_wal_room})
        self._staged.mkdir()
        async with BackgroundWal(log, plan, self._staged) as wal:
            found = await wal.finish(self.progress)
        history = parse_history(plan.timeline, extent.history_files.get(plan.timeline))
        stop = await asyncio.to_thread(
            find_stop_point, self._staged / "pg_wal", wal.plan, history, found, log_end=extent.end
        )
        created = Destination.of(
            destination.into, created_tablespaces(between(found, plan.snapshot.start, stop.end)), {}
        )
        complete = replace(destination, tablespaces={**created.tablespaces, **destination.tablespaces})
        complete.check_roots(claimed=set(self.old.folders.roots()))
        return wal.plan, found

    async def _compare(self) -> tuple[Matches, list[OldFile]]:
        """Compare the old files with the snapshot; return the chunks that can stay, and the files to set aside."""
        files = await asyncio.to_thread(aside_files.list_files, self.old.folders, self._wanted, self._staged)
        present = [(file, each.path) for each in files if each.is_writable and (file := self._wanted.get(each.path))]
        namer = ChunkNamer(self.vault.keyring)
        matches = await compare(self.manifest, present, namer, self.progress, synced=self.old.shut_down)
        unlogged = aside_files.unlogged(files)
        others = {each.path: each for each in (*aside_files.only_here(files, self._wanted, matches), *unlogged)}
        self._check_room(files, others)
        gone = {*others, self.destination.withheld_control}
        return {path: offsets for path, offsets in matches.items() if path not in gone}, list(others.values())

    def _check_room(self, files: Sequence[OldFile], others: Mapping[Path, OldFile]) -> None:
        """Raise BadInput unless there is room for the restore, and a lasting place for the files to set aside.

        ``files`` are all files of the old database, and ``others`` those of them that are set aside.
        """
        parent = existing_parent(self._aside)
        if others and not (parent.is_dir() and os.access(parent, os.W_OK | os.X_OK)):
            raise BadInput(
                f"cannot set aside the files that the stores lack: {parent} cannot be written",
                hint=f"create the folder {self._aside.parents[1]} for this user; nothing was changed",
            )
        if others:
            hint = "mount a volume there, for the files that the stores lack; nothing was changed"
            self.destination.require_lasting(self._aside.parents[1], hint)
        needed = dict(self.destination.space_needed(self.manifest, 0))
        device = parent.stat().st_dev
        for each in files:
            taken = each.status.st_blocks * 512
            file = self._wanted.get(each.path)
            if each.path not in others:
                needed[each.root] -= min(taken, file.size) if file else taken
            elif each.status.st_dev != device:
                needed[parent] = needed.get(parent, 0) + each.status.st_size
        self.destination.check_room(needed)

    async def _read_missing(self, matches: Matches) -> None:
        """Check that the stores can deliver every chunk that the old files lack, by reading each one once.

        The chunks are not kept, because the disk may have no room for them. Raises Damaged, NotFound or Unavailable.
        """
        manifest = self.manifest
        place = self.manifest.places.__getitem__
        numbers = {patch.chunk for file in self._wanted.values() for patch in file.patches}
        for path, file in self._wanted.items():
            numbers.update(number for number, offset in chunks_of(file) if offset not in matches.get(path, ()))
        total = sum(place(number).size for number in numbers)
        self.progress.step("restore-check", "checking that the stores have the rest", total=total)
        reads = adjacent_chunks(sorted(numbers, key=place), place)

        async def work() -> None:
            """Read and discard one group of chunks after the other; several such tasks share the groups."""
            for read in reads:
                await self.vault.compressed_chunks([(manifest.names[number], place(number)) for number in read])
                self.progress.advance(sum(place(number).size for number in read))

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(_PARALLEL_READS):
                    group.create_task(work())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def _take_over(self, others: Sequence[OldFile]) -> None:
        """Give up the old database: lock it, set the ``others`` aside, write the marker, and delete the unknown files.

        The fetched log is then moved into pg_wal. The old server cannot start again after this.
        """
        self.old.lock()
        set_writable(self.destination.into, writable=True)
        if others:
            names = PathTally()
            for name in sorted(each.name for each in others):
                names.add(os.fsencode(name))
            self.progress.note(
                f"moving {plural(names.count, 'file')} that the snapshot lacks to {self._aside}: {names.names()}"
            )
            aside_files.set_aside(others, self.old.folders, self._aside)
        self.preparation.claim()
        fetched = list((self._staged / "pg_wal").iterdir())
        delete_unknown_files(self.manifest, self.destination, [*self._wanted, *fetched])
        for path in fetched:
            path.rename(self._staged.parent / path.name)
