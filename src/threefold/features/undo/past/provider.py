"""Provides the past of the protected server: its log, and a copy at a position. One copy is kept between questions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final, TypeVar

from threefold.features.undo.log.scanner import LogScanner
from threefold.features.undo.past.past_copy import PastCopy, PastLogin, SnapshotPending
from threefold.features.undo.past.past_folders import create_folder, remove_abandoned
from threefold.features.undo.tables import NotFetched
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, NotFound, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.binaries import Binaries
from threefold.postgres.wal.heap_events import TransactionEnd
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.plan.recovery_log import OpenLog, open_quorum_log
from threefold.recover.plan.replay_plan import ReplayPlan, choose
from threefold.recover.plan.targets import Position, RestorePoint
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import Summary

T = TypeVar("T")

_MAX_PARTIAL_COPIES: Final = 3  # for one question; the next copy has everything


@dataclass(frozen=True, slots=True)
class StoredPast:
    """What the stores hold at the time of one question."""

    log: OpenLog
    vault: Vault
    snapshots: Sequence[Summary]
    scanner: LogScanner

    @property
    def first_moment(self) -> datetime:
        """Return the earliest moment that a question can ask about: the end of the oldest usable snapshot.

        The log is kept from that snapshot on. The time is rounded down to a second, as times are shown.
        """
        return self._oldest().stopped.replace(microsecond=0)

    async def position_at(self, moment: datetime) -> int:
        """Return the earliest position in the log at which the database has its state of ``moment``.

        The records up to the next commit are left out, because they may lock a table or delete the files of a database.
        Raises Refused if the log does not reach back that far.
        """
        if moment < self.first_moment:
            raise self._too_early(f"give {iso(self.first_moment)} or a later time")
        oldest = self._oldest()
        moment = max(moment, oldest.stopped)
        latest = max(await self.scanner.position_at(moment), oldest.stop)
        snapshot = self.plan(latest).snapshot
        return max(
            await self.scanner.last_end(moment, latest), (snapshot if snapshot.stopped <= moment else oldest).stop
        )

    def plan(self, position: int) -> ReplayPlan:
        """Choose the snapshot and the WAL that lead to ``position``. Raises Refused if it precedes all snapshots."""
        try:
            return choose(self.snapshots, self.log.extent, Position(Lsn(position)))
        except BadInput:
            raise self._too_early("only later transactions can be taken back") from None

    def older_plan(self, plan: ReplayPlan) -> ReplayPlan | None:
        """Return a plan for the same position from the preceding snapshot, or None if there is none."""
        older = [each for each in self.snapshots if each.stop < plan.snapshot.stop]
        try:
            return choose(older, self.log.extent, plan.target)
        except NotFound:
            return None

    def _oldest(self) -> Summary:
        """Return the oldest usable snapshot, which is the one for a target of unknown position. Raises NotFound."""
        return choose(self.snapshots, self.log.extent, RestorePoint("")).snapshot

    def _too_early(self, advice: str) -> Refused:
        """Build the error for a moment before the oldest snapshot, which names the earliest possible moment."""
        return Refused(
            f"the log does not reach back that far: the earliest moment is {iso(self.first_moment)}",
            hint=advice,
        )


class Past:
    """Opens the log and the snapshots for questions about the past, and keeps one past copy between questions."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        find_binaries: Callable[[int], Binaries],
        work_dir: Path,
    ) -> None:
        """Start without a past copy. ``work_dir`` is the folder in which one is restored when it is needed."""
        self.clock = clock
        self._stores = stores
        self._keyring = keyring
        self._find_binaries = find_binaries
        self._work_dir = work_dir
        self._copy: PastCopy | None = None

    async def open_log(self, progress: Progress) -> OpenLog:
        """Open the newest part of the log in the stores, up to its present end."""
        return await open_quorum_log(self._stores, self._keyring, self.clock, progress.note)

    async def discarded_commit(self, stored: StoredPast, commit: TransactionEnd, progress: Progress) -> datetime | None:
        """Return the time of another commit with the same id in an earlier part of the log, or None."""
        for part in stored.log.extent.earlier:
            with suppress(NotFound, Refused):  # it is pruned
                log = await open_quorum_log(self._stores, self._keyring, self.clock, progress.note, part=part.number)
                if (other := await LogScanner(log, progress).transaction(commit.xid)) and other.commit.at != commit.at:
                    return other.commit.at
        return None

    async def open(self, progress: Progress) -> StoredPast:
        """Open the log and list the snapshots, as the basis for one question."""
        vault = Vault(self._stores, self._keyring, self.clock, note=progress.note)
        catalogue, log = await asyncio.gather(vault.catalogue(), self.open_log(progress))
        with_log = [each for each in catalogue.summaries if not each.is_single]
        gaps_end = catalogue.records.gap_ends.get(log.extent.part, 0)
        return StoredPast(log, vault, with_log, LogScanner(log, progress, gaps_end))

    async def answer(
        self,
        question: Callable[[PastCopy], Awaitable[T]],
        stored: StoredPast,
        position: int,
        login: PastLogin,
        files: frozenset[int],
        progress: Progress,
    ) -> T:
        """Run ``question`` on a past copy that has replayed up to ``position``, and return its result.

        ``files`` are the relation files that the question probably needs. If it needs others, it is run again with a
        new copy, because a file cannot join a replay that has begun.
        """
        copies = 0
        while True:
            copy = await self._at(stored, position, login, files, progress)
            copies += 1
            try:
                return await question(copy)
            except NotFetched as error:
                progress.note(f"{error}: restoring it again with more files")
                files |= copy.wanted | (error.files if copies < _MAX_PARTIAL_COPIES else copy.left_out)

    async def _at(
        self, stored: StoredPast, position: int, login: PastLogin, files: frozenset[int], progress: Progress
    ) -> PastCopy:
        """Return a past copy that has replayed up to ``position`` and has these ``files``.

        If the copy cannot open from the nearest snapshot, the preceding snapshots are tried.
        """
        plan = stored.plan(position)
        while True:
            try:
                return await self._follow(stored, plan, login, files, progress)
            except SnapshotPending as error:
                if (older := stored.older_plan(plan)) is None:
                    raise
                progress.note(f"{error.message}; using the older snapshot {older.snapshot.id}")
                plan = older

    async def _follow(
        self, stored: StoredPast, plan: ReplayPlan, login: PastLogin, files: frozenset[int], progress: Progress
    ) -> PastCopy:
        """Advance the kept copy to the end of ``plan``, or restore a new one, and return it.

        The copy is restored again if it lacks files, is past the position, or a newer snapshot is in between. After
        any failure it is removed.
        """
        copy = self._copy if self._copy and _continues(self._copy, stored.log, plan) else None
        try:
            if copy is None or files & copy.left_out:
                files |= copy.wanted if copy else frozenset()  # questions may alternate between tables
                await self.release()
                copy = self._copy = self._new_copy(stored, plan)
                await copy.create(stored.vault, files, login.database, progress)
            copy.log = stored.log
            await copy.advance(int(plan.end), login, progress)
        except BaseException:
            await self.release()
            raise
        return copy

    def _new_copy(self, stored: StoredPast, plan: ReplayPlan) -> PastCopy:
        """Create the folder and the object for a new past copy, with the PostgreSQL version of the plan's snapshot."""
        binaries = self._find_binaries(plan.snapshot.major)
        with disk_errors(self._work_dir):
            return PastCopy(create_folder(self._work_dir), binaries, plan, stored.log, self.clock)

    async def release(self) -> None:
        """Stop the past copy, if there is one, and remove its folder."""
        copy, self._copy = self._copy, None
        if copy:
            try:
                await copy.stop()
            finally:
                await asyncio.to_thread(copy.folder.remove)

    async def remove_abandoned(self) -> None:
        """Remove the past copies that ended processes have left in the work folder."""
        await asyncio.to_thread(remove_abandoned, self._work_dir)


def _continues(copy: PastCopy, log: OpenLog, plan: ReplayPlan) -> bool:
    """Tell whether an existing copy can serve ``plan`` by replaying on: it has the same history, and is in range."""
    same_history = (copy.log.extent.part, copy.log.extent.timeline) == (log.extent.part, log.extent.timeline)
    return same_history and plan.start <= copy.position <= plan.end
