"""Writes the snapshot and the log of a planned recovery into its folder, up to the start of the server.

The restore_command selects the timeline to replay, instead of recovery_target_timeline. recovery_target_timeline would
stay in force until a restart. Without it, PostgreSQL follows the latest timeline: it requests one history file after
the other, until one is missing (timeline.c, findNewestTimeLine). It does so twice: before it reads WAL, to choose the
timeline to replay; and at the promotion, to choose an unused number. The restore_command answers differently: in the
first search it provides files up to the wanted timeline, in the second up to the last known one.

PostgreSQL only checks whether these files exist, so empty ones suffice. At the first request for WAL, the command
writes a file with the process id of the requesting process. That file marks the beginning of the second phase. A
restarted server has another process id and begins with the first phase again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial

from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.parsing.json_records import to_json
from threefold.postgres.binaries import account
from threefold.postgres.wal.record_search import WholeRecord
from threefold.postgres.wal.timeline import CHOSEN_END, History, history_name, parse_history
from threefold.protect.production.recovery_marks import recovery_mark
from threefold.recover.conf_overrides import BRANCH, HISTORY_MARKS, REPLAYING
from threefold.recover.files.files_moment import moment_of
from threefold.recover.files.last_saves import LastSaves, last_saves
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import PendingFiles, editing_marker, read_marker
from threefold.recover.machine.indexes import IndexRebuild
from threefold.recover.machine.sort_history import later_machines
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Immediate, Latest, Position, Time
from threefold.recover.planning import PlannedRecovery
from threefold.recover.point.point_doubts import note_guard
from threefold.recover.point.point_search import PointSearch
from threefold.recover.point.verdict import Verdict
from threefold.recover.recording_progress import RecordingProgress
from threefold.recover.replay.completion import Replay, end_at_target, prepare_early_replay, prepare_replay
from threefold.recover.replay.open_server import RestOfLog
from threefold.recover.replay.overlap import StartOver
from threefold.recover.replay.private_replay import sync_data_folder
from threefold.recover.request import RecoveryRequest
from threefold.recover.reuse.old_folder import OldFolder
from threefold.recover.reuse.replacement import Replacement
from threefold.recover.server_settings.outbound_connections import OutboundConnections
from threefold.recover.server_settings.recorded_settings import record_at
from threefold.recover.server_settings.server_files import ServerFiles
from threefold.recover.wal.stop_point import StopPoint
from threefold.recover.wal.wal_feed import WalFeed, window_bytes
from threefold.recover.wal.wal_files import BackgroundWal
from threefold.storage.files.choice import Moment, moment_json
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import ServerRecord


def restore_command(*, snapshot: int, wanted: int, known: Collection[int], highest: int = 0) -> str:
    """Build the restore_command that makes PostgreSQL replay the timeline ``wanted``, and then choose an unused one.

    ``snapshot`` is the timeline of the snapshot. ``known`` has every timeline with a history file, also abandoned ones.
    The new timeline is also above ``highest``, which may be of another part of the log.

    For example, if 2 is wanted and 3 is known, the command hides the history of 3 before the replay, and provides it at
    the promotion. PostgreSQL then replays timeline 2, and continues on 4.
    """
    between = [number for number in range(snapshot + 1, wanted) if number not in known]
    later = range(wanted + 1, max([highest, *known]) + 1)
    if not between and not later:
        return "false"
    cases = []
    if between:
        cases.append(f"{_names(between)}) : > %p;;")
    if later:
        cases.append(f'{_names(later)}) test "$(cat {REPLAYING} 2>/dev/null)" = $PPID && : > %p;;')
    return f"case %f in {' '.join(cases)} *.history) false;; *) echo $PPID > {REPLAYING}; false;; esac"


def _names(numbers: Collection[int]) -> str:
    """Return a pattern for the shell's ``case`` that matches the history files of these timelines."""
    return "|".join(history_name(number) for number in numbers)


@dataclass
class Placement:
    """Does the work of one recovery between its plan and the start of its server. Begin with `place`."""

    request: RecoveryRequest
    planned: PlannedRecovery
    vault: Vault
    search: PointSearch
    progress: RecordingProgress
    connections: OutboundConnections
    tasks: AsyncExitStack  # ends the fetch of the log, which may outlast `place`
    # `place` sets these.
    record: ServerRecord | None = field(default=None, init=False)  # the old server's settings at the target
    rest: RestOfLog | None = field(default=None, init=False)  # None if all of the log is in place
    _last_saves: dict[str, LastSaves] = field(default_factory=dict, init=False)

    async def place(self) -> tuple[int, Replay]:
        """Write the snapshot and the WAL into the folders, and choose the settings that the target had.

        Of a long log, only the beginning may be written; ``rest`` then fetches the remainder during the replay. Returns
        the number of the snapshot's bytes that were fetched, and the description of the replay.
        """
        if self.planned.replaced:
            return await self._replace(self.planned.replaced)
        planned = self.planned
        progress = self.progress

        # The log is fetched beside the snapshot, as soon as the folders are ready for it.
        feed = self._feed()
        wal = BackgroundWal(planned.log, planned.plan, planned.destination.into, feed)
        await self.tasks.enter_async_context(wal)
        # A replay that begins during the fetch ends with a sync of the whole folder, so the snapshot needs none.
        sync_later = feed is not None and feed.is_long
        with progress.phase("restore"):
            fetched = await planned.preparation.restore(
                self.vault, planned.manifest, progress, on_prepared=wal.start, sync=not sync_later
            )

        with progress.phase("wal"), disk_errors(self.request.into):
            if feed and await wal.waits_for_replay(progress):
                return fetched, await self._begin_early(wal, feed)
            found = await wal.finish(progress)
            if sync_later:  # the fetch has ended without the replay, for example at a target time
                progress.step("restore-sync", "writing everything to the disk", unit="files")
                await asyncio.to_thread(sync_data_folder, planned.destination.into)
        return fetched, await self._prepare_whole_replay(wal.plan, found)

    async def _replace(self, old: OldFolder) -> tuple[int, Replay]:
        """Do the work of `place` for ``--reuse``, which fetches all of the log before it changes the old database."""
        planned = self.planned
        replacement = Replacement(
            old=old,
            preparation=planned.preparation,
            vault=self.vault,
            manifest=planned.manifest,
            progress=self.progress,
            last_check=self.connections.last_check,
        )
        fetched, plan, found = await replacement.place(planned.plan, planned.log)
        return fetched, await self._prepare_whole_replay(plan, found)

    def _feed(self) -> WalFeed | None:
        """Create the `WalFeed` that lets the replay begin during the fetch; return None if it must not."""
        start = self.request.start
        if start is None or not self.planned.may_overlap:
            return None
        pg_wal = self.planned.destination.into / "pg_wal"
        return WalFeed(pg_wal, self.planned.plan, account(start.run_as), self._on_obstacle)

    def _on_obstacle(self, statement: str, at: Lsn) -> None:
        """Tell the user that the log from ``at`` on is fetched before its replay, and check the disk space for it.

        ``statement`` names the record at which the replay has to wait, such as DROP DATABASE. Nothing is done if little
        log is left, or for a target time, whose position is still unknown.
        """
        plan = self.planned.plan
        if isinstance(plan.target, Time):
            return
        remaining_bytes = plan.end - at
        if remaining_bytes <= window_bytes(plan.snapshot.segment_size):
            return
        self.progress.note(f"the log has {statement} at {at}: all of it after that is fetched before its replay")
        destination = self.planned.destination
        destination.check_room({destination.wal or destination.into: remaining_bytes})

    async def _prepare_whole_replay(self, plan: ReplayPlan, found: list[WholeRecord]) -> Replay:
        """Prepare the replay of a log that is completely fetched.

        ``plan`` has the end of the fetched WAL, and ``found`` the records that `WalScan` has kept.
        """
        log = self.planned.log
        with self.progress.phase("wal"), disk_errors(self.request.into):
            await self._create_placeholders()
            replay = await prepare_replay(self.planned.destination, plan, log, found, self.progress)
            await self._decide_settings(plan, replay.stop)
            await note_guard(self.search, log.extent, replay.stop)
            await self._finish_checks()
        return replay

    async def _begin_early(self, wal: BackgroundWal, feed: WalFeed) -> Replay:
        """Prepare a replay that begins while most of the log is still to be fetched."""
        await self._create_placeholders()
        early = await prepare_early_replay(self.planned.destination, wal.plan)
        await self._decide_settings(wal.plan, early.stop)
        await self._finish_checks()
        self.rest = RestOfLog(feed, partial(self._fetch_rest, early, wal, feed))
        return early

    async def _fetch_rest(self, early: Replay, wal: BackgroundWal, feed: WalFeed) -> tuple[Replay, IndexRebuild | None]:
        """Wait for the rest of the log while PostgreSQL replays its beginning, and end the WAL at the target.

        ``early`` describes the replay as it was begun. Returns its final description, and the result of
        `index_rebuild`. Raises StartOver if the replay began on a wrong assumption.
        """
        log = self.planned.log
        try:
            with disk_errors(self.request.into):
                found = await wal.rest()
                plan = wal.plan  # now with the end of the fetched WAL
                replay = await end_at_target(
                    early.destination, plan, log, found, self.progress, early.highest_limits, horizon=feed.horizon
                )
        except (Damaged, NotFound) as error:
            raise await self.search.with_newest_point(error, self.request.into) from error
        await self._check_assumptions(plan, early, replay)
        await note_guard(self.search, log.extent, replay.stop)
        self.before_opening(plan, replay)
        return replay, await self.index_rebuild(plan, replay)

    async def _check_assumptions(self, plan: ReplayPlan, early: Replay, final: Replay) -> None:
        """Raise StartOver if an early replay was wrong about the timeline, the settings or the old server's loss."""
        if final.stop.timeline != early.stop.timeline:
            raise StartOver("the target is on an earlier timeline")
        # For these targets, the settings depend on the time of the last replayed commit.
        if isinstance(plan.target, Position | Immediate):
            at_target = await self._settings_at(final.stop, plan, NoProgress())
            if at_target != self.record:
                raise StartOver("the settings changed just before the target")
        if await self.connections.original_is_back():
            raise StartOver("the protected server is back")

    async def _create_placeholders(self) -> None:
        """Create sparse files in place of the relations of the databases that ``--only`` leaves out."""
        if selected := self.planned.selected:
            await asyncio.to_thread(selected.part.create_placeholders, self.planned.destination)

    async def _decide_settings(self, plan: ReplayPlan, stop: StopPoint) -> None:
        """Set ``record`` to the primary's settings at the target, and check this machine again if they are newer."""
        self.record = await self._settings_at(stop, plan, self.progress)
        if self.record and self.record.replaces_files:
            await self.planned.machine.admit(self.record)

    async def _settings_at(self, stop: StopPoint, plan: ReplayPlan, progress: Progress) -> ServerRecord | None:
        """Read the settings and access rules that the primary had at the point where the replay stops."""
        return await record_at(
            self.vault,
            self.planned.manifest,
            progress,
            history=self._history(plan),
            target=self.search.target,
            end=stop.end,
            at=self.search.point_at or stop.last_commit,
        )

    def _history(self, plan: ReplayPlan) -> History:
        """Return the timelines that lead to the plan's timeline."""
        return parse_history(plan.timeline, self.planned.log.extent.history_files.get(plan.timeline))

    async def _finish_checks(self) -> None:
        """Wait for the background checks on which the server's settings depend."""
        if self.planned.origin:
            await self.planned.origin.wait()
        await self.connections.decided()

    async def index_rebuild(self, plan: ReplayPlan, replay: Replay) -> IndexRebuild | None:
        """Return the step that checks the replayed databases on this machine, and rebuilds indexes where needed.

        Returns None if the databases are known to be right here, or if this recovery starts no server.
        """
        machine = self.planned.machine
        check = machine.check
        if check is None:
            return None
        # A timeline without a replayed commit has rebuilt nothing.
        later = await later_machines(self.vault, self.planned.manifest, self._history(plan), replay.stop.quiet_from)
        await machine.admit_orders(later)
        # The machine of a later timeline may have left its own versions of the collations in the catalogs.
        other_timeline = bool(check.recorded) and replay.stop.timeline != plan.snapshot.timeline
        if not await machine.needs_inspection(log_adds_needs=replay.creates_database or other_timeline):
            return None
        request = self.request
        way_out = "" if request.drill else "run `threefold recover` with --open-anyway"
        return IndexRebuild(check, self.progress, request.open_anyway, way_out, shows_values=not request.drill)

    def server_files(self, replay: Replay) -> ServerFiles:
        """Create the object that writes the configuration files of the recovered server."""
        start = self.request.start
        snapshot = self.planned.plan.snapshot
        origin = self.planned.origin
        command = restore_command(
            snapshot=snapshot.timeline,
            wanted=replay.stop.timeline,
            known=self.planned.log.extent.history_files.keys(),
            highest=origin.highest_timeline(snapshot.system_identifier) if origin else 0,
        )
        files = ServerFiles(
            replay.destination.into,
            self.progress,
            command,
            start.chosen if start else {},
            self.connections,
            highest_limits=replay.highest_limits,
            last_limits=replay.last_limits,
            for_patroni=start is not None and start.for_patroni,
        )
        is_newest = isinstance(self.search.target, Latest) and not self.planned.plan.is_earlier_history
        if self.connections.isolated or self.request.stores_as_of or not is_newest:
            files.start_overrides[BRANCH] = self.vault.clock.new_id()
        return files

    def before_opening(self, plan: ReplayPlan, replay: Replay) -> None:
        """Record what has to be known before the server can open, because it may outlive this process.

        The marker gets the moment for the application's files, and the caller is told the timeline of a successor. Call
        this when the WAL in the folder is complete.
        """
        self._write_history_marks(plan, replay)
        if self.request.files:
            with disk_errors(self.request.into):
                pg_wal = replay.destination.into / "pg_wal"
                self._last_saves = last_saves(self.search, plan, replay.stop, pg_wal, self.progress.notes)
            pending = self._pending_files(plan, replay.stop)
            with disk_errors(self.request.into), editing_marker(replay.destination.into) as marker:
                marker.files_if_used = pending
                marker.isolated = self.connections.isolated
        if not self.connections.isolated:
            self.request.before_successor(replay.stop.timeline)

    def _write_history_marks(self, plan: ReplayPlan, replay: Replay) -> None:
        """Write the comments that PostgreSQL appends to the new timeline's history file at its promotion."""
        marks = []
        is_newest_state = isinstance(self.search.target, Latest) and not plan.is_earlier_history
        if not is_newest_state:
            marks.append(f"{CHOSEN_END}\n")  # it has to be the first
        if self.planned.origin:
            origin = self.planned.origin.result()
            report = self.search.report
            confirmed_early = report is not None and (report.confirms_early or report.stopped)
            moment = self.moment(plan, replay.stop)
            marks.append(f"{origin.line}\n")
            marks.append(recovery_mark(origin.server, moment, self.vault.clock.now(), confirmed_early=confirmed_early))
        with disk_errors(self.request.into):
            replace_file(replay.destination.into / HISTORY_MARKS, "".join(marks), mode=READABLE)

    def finish(self, stop: StopPoint, verdict: Verdict, indexes: IndexRebuild | None) -> None:
        """Mark the folder as finished, with all that a later run needs to restore the application's files alone."""
        preparation = self.planned.preparation
        marker = preparation.marker
        marker.reused = None  # only an unfinished recovery has claimed folders
        marker.isolated = self.connections.isolated
        marker.verdict = verdict.saved()
        marker.moment = moment_json(self.moment(self.planned.plan, stop))
        if self.request.files:
            marker.files = self._pending_files(self.planned.plan, stop)
            marker.index_warnings = indexes.warnings() if indexes else []
            # By these two, reuse/outdated.py tells whether the server has committed anything since.
            unfinished = read_marker(preparation.destination.into)
            marker.replay_end = unfinished.replay_end
            marker.segment_size = unfinished.segment_size
        preparation.finish(self.vault.clock.now())

    def _pending_files(self, plan: ReplayPlan, stop: StopPoint) -> PendingFiles:
        """Return the marker's entry that says for which moment the application's files are still to be restored."""
        origin = self.planned.origin
        return PendingFiles(
            target=str(self.request.target),
            moment=moment_json(self.moment(plan, stop)),
            reuse=self.request.reuse,
            stores_as_of=self.request.stores_as_of,
            recovery=origin.result().server if origin else "",
            last_saves=to_json(self._last_saves),
        )

    def moment(self, plan: ReplayPlan, stop: StopPoint) -> Moment:
        """Return the moment that selects the application's files which belong to the recovered database."""
        return moment_of(plan, stop, self.planned.log.extent, self.search.point_at)
