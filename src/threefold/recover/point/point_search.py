"""Finds the snapshot and the part of the log for a recovery's target. Reads the stores, and writes nothing.

For damaged data, `find_newest_point` finds the newest recoverable point, by reading what its recovery would read. This
runs only after a recovery has failed. The point is given by the newest snapshot of which every chunk is readable on
some store, and by the log from there up to the damage. An older snapshot cannot get further, because its recovery needs
the same part of the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput, Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.notes import Doubt
from threefold.kernel.output.progress import Progress
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.wal.timed_records import commit_times
from threefold.protect.production.open_fork import OpenFork
from threefold.recover.plan.log_histories import HistoryChoice, WantedHistory, part_for, within_fork
from threefold.recover.plan.recovery_log import LogOpener, OpenLog, open_partial_log
from threefold.recover.plan.replay_plan import ReplayPlan, choose, pinned_snapshot, single_at, with_exact_time
from threefold.recover.plan.targets import Immediate, Latest, Pinned, Position, RestorePoint, Target, Time
from threefold.recover.point.after_upgrade import check_not_superseded, last_state_command, stopped_note
from threefold.recover.point.protected_server import LeaderReport, ProtectedServer
from threefold.recover.point.stored_histories import StoredHistories, read_open_fork
from threefold.recover.point.target_in_log import check_end, find_restore_point, needs_later_report
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import SnapshotCatalogue, Vault
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.pack import ChunkLocation
from threefold.storage.vault.revisions import original

_NEXT_REPORT_S: Final = 3.0  # a leader reports every two seconds
_POLL_S: Final = 0.25

_PAGE_BYTES: Final = 8192
_READ_BYTES: Final = 4 * 1024 * 1024


@dataclass
class PointSearch:
    """Finds the snapshot and the part of the log from which a target can be recovered.

    ``vault`` has the stores to read, which may be just one of ``all_stores``. `find` sets the fields from ``log`` on,
    and replaces a ``target`` that is a restore point, or the end of a history at an open fork, by its position.
    """

    vault: Vault
    all_stores: Mapping[str, ObjectStore]
    progress: Progress
    open_log: LogOpener
    target: Target
    protected: ProtectedServer | None = None
    wanted: WantedHistory | None = None  # None: never ask between histories
    log: OpenLog | None = None
    newest: OpenLog | None = None  # the newest part, whichever has the target
    snapshots: Sequence[Summary] = ()
    chosen: ReplayPlan | None = None
    point_snapshot: Summary | None = None  # of the restore point, whose position can repeat in other parts
    point_at: datetime | None = None  # the time of the restore point
    report: LeaderReport | None = None  # the leader's beacon, if the search has read it
    has_limit: bool = False  # set by point_doubts.py: max_wait may have let commits return after the log's end

    async def find(self, snapshot: str | None) -> tuple[ReplayPlan, OpenLog]:
        """Choose the snapshot and the WAL for the target; return that plan, and the opened part of the log.

        ``snapshot`` is the id of a snapshot that the user has named. Raises BadInput, Refused, NotFound, Damaged or
        Unavailable.
        """
        self.progress.step("plan", "finding the recovery points", unit="objects")

        # Read what the stores have.
        now = self.vault.clock.now()
        report = await self._report_for(self.target.at) if isinstance(self.target, Time) else None
        catalogue, opened, fork = await asyncio.gather(self.vault.catalogue(), self._open(), self._open_fork())
        self.snapshots = catalogue.summaries
        for note in catalogue.notes:
            self.progress.note(note)

        # Choose the snapshot and the part of the log.
        snapshot = self._resolve_pin(catalogue, snapshot)
        self.target = with_exact_time(self.snapshots, self.target)
        log = await self._open_damaged(opened, snapshot) if isinstance(opened, ThreefoldError) else opened
        self.newest = log
        plan, log = await self._choose(log, snapshot, fork)
        self.chosen = plan

        # Check that this gives what the user has asked for.
        plan = await self._check_end(plan, log, report, now, newest=log is opened)
        if snapshot is None and isinstance(self.target, Latest | Immediate):
            await check_not_superseded(self.all_stores, self.vault.keyring, plan, self.progress.note)
        self.target = plan.target
        return plan, log

    def _resolve_pin(self, catalogue: SnapshotCatalogue, snapshot: str | None) -> str | None:
        """Replace a target that is a pin by ``immediate``, and return the id of the snapshot to use, if any."""
        if not isinstance(self.target, Pinned):
            return snapshot
        pinned = original(pinned_snapshot(catalogue.summaries, catalogue.records, self.target).id)
        if snapshot is not None and original(snapshot) != pinned:
            raise BadInput(f"{self.target} is snapshot {pinned}, not {snapshot}", hint="omit --snapshot")
        self.target = Immediate()
        return pinned

    async def _choose(
        self, log: OpenLog, snapshot: str | None, fork: OpenFork | Unavailable | None
    ) -> tuple[ReplayPlan, OpenLog]:
        """Choose the history, the part and the snapshot, beginning at the newest part, ``log``.

        Raises UndecidedHistories if a person has to choose the history, and Unavailable if that is unknown.
        """
        if isinstance(fork, Unavailable):
            if snapshot is None:
                raise fork
            fork = None  # a named snapshot has one history
        stored = StoredHistories(self.vault, log.extent)
        history = None
        snapshots = self.snapshots
        if self.wanted and snapshot is None:
            stored = await StoredHistories.read(self.vault, log.extent, fork)
            history = self.wanted.among(stored.boundaries, stored.fork_lsn)
        if history:
            snapshots, log = await self._enter(history, log)
        if isinstance(self.target, RestorePoint):
            await self._find_restore_point(self.target, log, snapshots, snapshot)
        if self.point_snapshot:
            snapshots = [self.point_snapshot]
            snapshot = self.point_snapshot.id
        if not history and stored.needs_choice(self.target, snapshots):
            if fork and not stored.fork:
                self.progress.note(
                    f"host {fork.host} left the log at {iso(fork.parted_at)}, and went on as a copy; if it had the "
                    "real work, give that time to --to"
                )
            raise await stored.question(self.snapshots)
        if history and history.ends_at_fork and stored.fork:
            self._end_at(stored.fork)
        self.log = log = await self._part(log, snapshots, snapshot)
        plan = choose(snapshots, log.extent, self.target, snapshot=snapshot)
        return replace(plan, history=history), log

    async def _open_fork(self) -> OpenFork | Unavailable | None:
        """Read the open fork, if this search asks between histories. An error is returned, as the log's says more."""
        try:
            return await read_open_fork(self.vault) if self.wanted else None
        except Unavailable as error:
            return error

    def _end_at(self, fork: OpenFork) -> None:
        """Move a later target back to the fork, and say what the recovery then lacks."""
        target = within_fork(fork, self.target)
        if target != self.target:
            reason = f"host {fork.host} went on as an unprotected copy"
            self.progress.note(Doubt(f"saves after {iso(fork.parted_at)} may be missing: {reason}").because(reason))
        self.target = target

    async def _enter(self, history: HistoryChoice, newest: OpenLog) -> tuple[Sequence[Summary], OpenLog]:
        """Return the snapshots and the last part of the chosen history. Raises NotFound if it has no snapshot."""
        snapshots = history.snapshots(self.snapshots)
        if not snapshots:
            hint = "choose another history"
            if history.is_newest:
                hint += ", or run `threefold snapshot` if its server still works"
            raise NotFound(f"history {history.number} cannot be recovered: it has no snapshot", hint=hint)
        self.progress.note(f"recovering history {history.number} of {len(history.boundaries) + 1}, as chosen")
        return snapshots, await self.open_part(newest, history.last_part(newest.extent))

    async def _find_restore_point(
        self, target: RestorePoint, newest: OpenLog, snapshots: Sequence[Summary], snapshot: str | None
    ) -> None:
        """Search the log after the ``snapshots`` for the named restore point, and make its position the target."""
        open_part = partial(self.open_part, newest)
        named = [each for each in snapshots if snapshot is None or original(each.id) == original(snapshot)]
        if not named:
            choose(named, newest.extent, target, snapshot=snapshot)  # raises the error for a missing snapshot
        point = await find_restore_point(target, named, open_part, self.progress, first=snapshot is not None)
        self.target = Position(point.end)
        self.point_at = point.at
        self.point_snapshot = point.snapshot

    async def open_part(self, opened: OpenLog, part: int) -> OpenLog:
        """Open the part of the log with the number ``part``, or return ``opened`` if that is this part already."""
        if part == opened.extent.part:
            return opened
        return await self.open_log(
            self.vault.stores, self.vault.keyring, self.vault.clock, self.progress.note, part=part
        )

    async def _report(self) -> LeaderReport | None:
        """Read the leader's newest beacon; return None if there is none, or no way to ask for it."""
        self.report = await self.protected.last_report() if self.protected else None
        return self.report

    async def _report_for(self, target: datetime) -> LeaderReport | None:
        """Read the leader's newest beacon, and wait briefly for a later one if only that can cover ``target``."""
        clock = self.vault.clock
        report = await self._report()
        until = clock.monotonic() + _NEXT_REPORT_S
        while report is not None and needs_later_report(report, target) and clock.monotonic() < until:
            await clock.sleep(_POLL_S)
            report = await self._report() or report
        return report

    async def _check_end(
        self, plan: ReplayPlan, log: OpenLog, report: LeaderReport | None, now: datetime, *, newest: bool
    ) -> ReplayPlan:
        """Check that the log reaches a target time, and return the plan as `check_end` has adapted it.

        For the latest state, a note says if the DRaaS server had stopped. ``newest`` is true if ``log`` is the part
        that the leader writes, and is undamaged; only then does the leader's ``report`` count.
        """
        if newest and isinstance(self.target, Latest):
            last = await self._report()
            if last and last.stopped:
                self.progress.note(stopped_note(last))
        try:
            return await check_end(plan, log, self.snapshots, report if newest else None, now)
        except BadInput as error:
            if newest:
                raise
            hint = f"{last_state_command(plan.snapshot, plan.end)} gives the last state before that time"
            raise BadInput(error.message, hint=hint) from None

    async def _open(self) -> OpenLog | ThreefoldError:
        """Open the newest part of the log; return the error instead if the log is damaged, missing or unreachable."""
        vault = self.vault
        try:
            return await self.open_log(vault.stores, vault.keyring, vault.clock, self.progress.note)
        except (Damaged, NotFound, Unavailable) as error:
            return error

    async def _part(self, newest: OpenLog, snapshots: Sequence[Summary], snapshot: str | None) -> OpenLog:
        """Open the part of the log that contains the target, which may be an earlier one than ``newest``."""
        part = part_for(snapshots, newest.extent, self.target, snapshot=snapshot)
        vault = self.vault
        if part == newest.extent.part:
            return newest
        self.progress.note(f"the recovery point is in an earlier part of the log: part {part}")
        return await self.open_log(vault.stores, vault.keyring, vault.clock, self.progress.note, part=part)

    async def _open_damaged(self, why: ThreefoldError, snapshot: str | None) -> OpenLog:
        """Open the readable part of a log that could not be opened as a whole, because of the error ``why``.

        That part ends early, so it serves only a time, a position within it, or ``immediate``. For any other target,
        and if nothing is readable, the error is raised.
        """
        vault = self.vault
        target = self.target
        wanted = (each for each in self.snapshots if original(each.id) == original(snapshot or ""))
        single = next((each for each in wanted if each.is_single), single_at(self.snapshots, target))
        log = self.log = await open_partial_log(
            vault.stores, vault.keyring, vault.clock, [single] if single else self.snapshots, self.progress.note
        )
        if log is None:
            raise why
        is_readable_position = isinstance(target, Position) and target.lsn <= log.extent.end
        if not (is_readable_position or isinstance(target, Time | Immediate)):
            raise why if isinstance(why, Damaged) else Damaged(why.message, hint=why.hint)
        self.progress.note(f"{why.message}: the readable part of the log ends at {log.extent.end}")
        return log

    async def with_newest_point(self, error: ThreefoldError, into: Path) -> ThreefoldError:
        """Search for the newest point that is still recoverable, and add it and its command to a recovery's error.

        The error is returned unchanged if the search fails, or finds the same point whose recovery has just failed.
        """
        if self.log is None or not self.snapshots:
            return error
        self.progress.note(f"{error.message}; searching for the newest recoverable point")
        try:
            point = await find_newest_point(self.vault, self.log, self.snapshots, self.progress)
        except ThreefoldError:
            return error
        tried = self.chosen
        if point and tried and (point.snapshot, point.lsn) == (tried.snapshot.id, tried.end):
            return error
        only = next(iter(self.vault.stores)) if len(self.vault.stores) == 1 else ""
        return with_newest_point(error, point, str(into), only=only)


@dataclass(frozen=True, slots=True)
class Reachable:
    """A recovery point that the stores can still deliver: ``snapshot``, replayed up to ``lsn``.

    ``commit`` is the time of its last known transaction, by the primary's clock.
    """

    snapshot: str
    lsn: Lsn
    commit: datetime

    @property
    def command(self) -> str:
        """Return the command that recovers this point."""
        return f"threefold recover --to {self.lsn} --snapshot {self.snapshot}"

    @property
    def sentence(self) -> str:
        """Return the words that name this point in an error message."""
        return f"the newest point that can be restored is {self.lsn}, of {iso(self.commit)}"


async def find_newest_point(
    vault: Vault, log: OpenLog, snapshots: Sequence[Summary], progress: Progress
) -> Reachable | None:
    """Find the newest point for which both a snapshot and the log after it can be read from the stores.

    Returns None if there is none. Raises Unavailable if a store did not answer, and has to be read again.
    """
    progress.step("newest-point", "searching for the newest recoverable point", unit="objects")
    for summary in sorted(snapshots, key=lambda each: (each.stop, each.id), reverse=True):
        try:
            plan = choose(snapshots, log.extent, Immediate() if summary.is_single else Latest(), snapshot=summary.id)
            await _check_chunks(vault, summary)
        except (Damaged, NotFound):
            continue
        lsn, commit = await _readable_log(log, plan.start, plan.end, summary)
        if lsn >= summary.stop:
            return Reachable(summary.id, lsn, max(commit or summary.stopped, summary.stopped))
    return None


async def _check_chunks(vault: Vault, summary: Summary) -> None:
    """Check that the snapshot can be restored, by reading every one of its chunks.

    Raises Damaged or NotFound if a chunk is readable on no store.
    """
    manifest = await vault.restorable(summary.id)
    places = sorted(zip(manifest.names, manifest.places, strict=True), key=lambda each: each[1])
    group: list[tuple[bytes, ChunkLocation]] = []
    for name, place in places:
        if group and (place.pack != group[0][1].pack or place.offset - group[0][1].offset > _READ_BYTES):
            await vault.chunks(group)
            group = []
        group.append((name, place))
    if group:
        await vault.chunks(group)


async def _readable_log(log: OpenLog, start: Lsn, end: Lsn, summary: Summary) -> tuple[Lsn, datetime | None]:
    """Read the log up to ``end`` or its first damage; return that position and the last commit time seen."""
    readable_end = start
    commit = None
    try:
        async for _, at, data in log.read(start, end):
            readable_end = Lsn(at + len(data))
            if at % _PAGE_BYTES == 0:
                times = commit_times(data, start=at, segment_size=summary.segment_size)
                commit = times[-1] if times else commit
    except (Damaged, NotFound):
        pass
    return readable_end, commit


def with_newest_point(error: ThreefoldError, point: Reachable | None, into: str, *, only: str = "") -> ThreefoldError:
    """Return the error of a failed recovery, extended by the point that can still be restored and its command.

    If ``point`` is None, the hint says that nothing is recoverable. ``into`` is the target folder, and ``only`` names
    the store if just one is read; both appear in the command.
    """
    if point is None:
        hint = "no snapshot is recoverable from these stores: bring back a missing store or its disk"
        return type(error)(error.message, hint=hint)
    hint = f"{point.command}{f' --from {only}' if only else ''} --into {into}"
    return Damaged(f"{error.message}; {point.sentence}", hint=hint, option="--to")
