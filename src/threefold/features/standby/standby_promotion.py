"""The two steps of a switch on the standby: replay the log to its sealed end, and become the primary.

The ``.history`` files of timelines that never reached the log are copied first, so that no number is used twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from threefold.features.standby.differences import differences
from threefold.features.standby.log_feeder import LogFeeder, pg_wal_of, put_histories, taken_timelines
from threefold.features.standby.machine_fit import REBUILDS, sequences_need_repair
from threefold.features.standby.position import StandbyPosition
from threefold.features.standby.settings_follower import SettingsFollower
from threefold.features.standby.standby_restore import CopyDeps
from threefold.features.standby.standby_rules import SYNCHRONOUS_STANDBY_NAMES, kept_when_promoted, standby_overrides
from threefold.features.standby.standby_runner import POLL_S, StandbyRunner
from threefold.features.standby.standby_tablespaces import remove_links
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.server.control import read_control, read_limits
from threefold.postgres.wal.timeline import begins_at, history_name, parse_history, timeline_at
from threefold.recover import conf_overrides
from threefold.recover.files.files_moment import newest_moment
from threefold.recover.folder.durable_writes import disk_errors, write_durably
from threefold.recover.folder.marker import read_marker
from threefold.recover.replay.start_server import Promoted
from threefold.recover.server_settings.configure import AUTO_CONF
from threefold.storage.files.choice import Moment
from threefold.storage.quorum.recovery_reader import Extent

_TIMELINE_LOOKUP_TIMEOUT_S: Final = 60.0


class StandbyPromotion:
    """Makes a standby the primary in a switch: `complete` replays the rest of the log, and `promote` opens it."""

    def __init__(self, runner: StandbyRunner, deps: CopyDeps, feeder: LogFeeder, settings: SettingsFollower) -> None:
        self._runner = runner
        self._deps = deps
        self._data_dir = runner.data_dir
        self._feeder = feeder
        self._follower = settings
        self._replayed_timeline = 0  # reached by `complete`; the timeline that PostgreSQL reports lags behind
        self._reached = Moment(0, 0)

    @property
    def differences(self) -> list[str]:
        """Return the sentences that say how this server differs from the primary that it replaces."""
        return self._runner.differences

    async def complete(self, end: Lsn, timeline: int, fenced: Extent | None = None) -> None:
        """Stop following the primary, and replay every complete record of the log below ``end``.

        ``end`` is the position at which a take-over has sealed the log, on ``timeline``. ``fenced`` is the log as that
        take-over left it; with None, it is read from the stores. The primary's newest settings are adopted too. Raises
        the same errors as `LogFeeder.feed`.
        """
        followed = self._runner.forget_primary()
        began, log = await asyncio.gather(self._runner.ensure_replaying(), self._deps.log(fenced))
        if log.extent.end < end:
            raise Unavailable(f"the log in the stores ends at {log.extent.end}, before {end}", hint="it is retried")
        await self._runner.stop_receiving(cancel_queries=True, followed=followed)
        files = pg_wal_of(self._runner.server, log)
        if timeline_at(files.history, end - 1) != timeline:
            raise Refused(f"the log is on timeline {timeline_at(files.history, end - 1)} below {end}, not {timeline}")
        newer = asyncio.create_task(self._follower.read_newer(log, fenced))
        try:
            if await self._feeder.write_wal(log, end):
                self._runner.server.reload()  # wakes the replay before wal_retrieve_retry_interval ends
            last = await asyncio.to_thread(files.last_record_end, began.replayed, end)
            await self._runner.wait_until_replayed(last)
            if await self._follower.adopt(await newer):
                await self._runner.wait_until_replayed(last)
        finally:
            newer.cancel()
        self._replayed_timeline = timeline
        self._reached = replace(newest_moment(log.extent), end=end, committed=end)

    async def moment(self) -> Moment:
        """Return the moment that `complete` has reached, by which the versions of the application's files are chosen.

        A standby that was restarted may have replayed no commit. Its last one is then before its checkpoint, whose time
        is used. Raises Unavailable.
        """
        ((committed_at,),) = await self._runner.queries.rows(
            "SELECT coalesce(pg_last_xact_replay_timestamp(), checkpoint_time) FROM pg_control_checkpoint()"
        )
        return replace(self._reached, committed_at=committed_at)

    async def confirming_standbys(self) -> set[str]:
        """Return the names of the standbys that stream from the promoted server and have confirmed a position.

        Raises Unavailable.
        """
        rows = await self._runner.queries.rows(
            "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming' AND flush_lsn IS NOT NULL"
        )
        return {name for (name,) in rows}

    def require(self, standby_names: str) -> None:
        """Make commits on the promoted server wait for these standbys, by setting synchronous_standby_names.

        The file is written directly, because ALTER SYSTEM would need a superuser.
        """
        path, setting = self._data_dir / AUTO_CONF, {"synchronous_standby_names": standby_names}
        with disk_errors(self._data_dir):
            write_durably(path, conf_overrides.appended(path.read_text(errors="surrogateescape"), setting))
        self._runner.server.reload()

    async def promote(self, *, settings: Mapping[str, str]) -> Promoted:
        """Promote the standby to a primary, and return its new timeline and the position at which that begins.

        ``settings`` are in force from the first write on. If this machine may sort differently, the indexes are checked
        before a client can connect. After an interrupted call, a second one returns the result of the promotion. Raises
        Unavailable, with PostgreSQL's message.
        """
        server, machine = self._runner.server, self._follower.machine
        primary_limits, rebuilt = read_limits(self._data_dir), []
        if machine.is_unfinished:
            rebuilt = await machine.promote(self._runner)
        if server.pid is None:
            await self._runner.launch()
        position = await self._runner.position()
        last_commit = ""
        if not position.primary:
            await machine.require_build(self._runner)
            await self._runner.detach()
            await self._prepare_promotion(settings, position)
            ((last_commit,),) = await self._runner.queries.rows(
                "SELECT coalesce(pg_last_xact_replay_timestamp()::text, '')"
            )
            machine.reached(max(self._replayed_timeline, position.timeline))
            inspect = await machine.needs_inspection(self._runner)
            if inspect or await sequences_need_repair(self._runner):
                rebuilt = await machine.promote(self._runner, inspect=inspect)
            else:
                await server.promote()
            while not (position := await self._runner.position()).primary:
                await self._deps.clock.sleep(POLL_S)
        control = await read_control(server.binaries, self._data_dir)
        kept = kept_when_promoted(standby_overrides(control.limits, control.segment_size, follow=""), settings)
        self._runner.write_overrides(kept)
        server.reload()
        with disk_errors(self._data_dir):
            remove_links(self._data_dir, await self._runner.dropped_tablespaces())
        self._runner.differences = self._runner.differences or await asyncio.to_thread(differences, server)
        self._runner.differences += [
            f"{name} is '{value}', because the replay needed that; the primary had '{primary_limits[name]}'"
            for name, value in control.limits.items()
            if value != primary_limits[name]
        ]
        self._runner.differences = [each for each in self._runner.differences if REBUILDS not in each] + rebuilt
        machine.forget()
        self._runner.forget_replay()
        path = self._data_dir / "pg_wal" / history_name(position.timeline)
        history = parse_history(position.timeline, path.read_bytes() if path.exists() else None)
        return Promoted(position.timeline, begins_at(history), last_commit)

    async def _prepare_promotion(self, settings: Mapping[str, str], position: StandbyPosition) -> None:
        """Put the new primary's ``settings`` in force before the promotion, and make it choose an unused timeline."""
        control = await read_control(self._runner.server.binaries, self._data_dir)
        if not self._replayed_timeline:
            history = pg_wal_of(self._runner.server, await self._deps.log()).history
            self._replayed_timeline = timeline_at(history, max(position.replayed - 1, 0))
        timeline = max(self._replayed_timeline, position.timeline)
        deps, part = self._deps, read_marker(self._data_dir).part
        taken = await taken_timelines(
            deps.stores, deps.keyring, deps.clock, part=part, above=timeline, timeout_s=_TIMELINE_LOOKUP_TIMEOUT_S
        )
        target = str(timeline) if taken else "latest"
        recovery_settings = standby_overrides(
            control.limits, control.segment_size, follow="", timeline=target, cancel_queries=True
        )
        self._runner.write_overrides({**recovery_settings, **settings})
        ((active, redo),) = await self._runner.queries.rows(
            "SELECT current_setting('synchronous_standby_names'), redo_lsn::text FROM pg_control_checkpoint()"
        )
        requested = settings.get("synchronous_standby_names", SYNCHRONOUS_STANDBY_NAMES)
        if not taken and requested in {"", active} and self._runner.tablespace_at < Lsn.parse(redo):
            self._runner.server.reload()
            return
        # Restart instead of a reload. A reload would change synchronous_standby_names some time after the promotion,
        # and a running server that follows the latest timeline would switch to the ones of these .history files.
        # Streaming may have restored the original of a CREATE TABLESPACE, which a crash recovery would replay.
        await self._runner.stop()
        await asyncio.to_thread(put_histories, self._data_dir / "pg_wal", taken, self._runner.server.account)
        await self._runner.launch(write=False)
        await self._runner.wait_until_replayed(position.replayed)
