"""Manages the PostgreSQL server of the agent's site: as standby, as source of a planned switch, or as primary.

One lock serializes all operations on the server. This module does not decide which site is active: the agent reads
that from the journal and calls the matching method.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf
from typing import Any, Final

from threefold.features.failover.failover_policy import StandbyReadiness
from threefold.features.failover.switching.site_files import SiteFiles
from threefold.features.standby.log_feeder import ForeignCopy, PgWal
from threefold.features.standby.machine_fit import machine_faults
from threefold.features.standby.position import StandbyPosition
from threefold.features.standby.replay_watch import NotReplaying, RepeatsCopy, ReplayFails
from threefold.features.standby.settings_follower import NewerSettings
from threefold.features.standby.standby_promotion import StandbyPromotion
from threefold.features.standby.warm_standby import Standby
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.report import Report
from threefold.postgres.server.control import read_control, system_identifier_of
from threefold.postgres.server.process import Server
from threefold.postgres.wal.timeline import History
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.entry_cache import EntryCache

_FEED_INTERVAL_S: Final = 1.0
# A standby that has neither streamed nor read the log for this long may be unable to reach the log's end: not ready.
_STALE_S: Final = 30.0
# A standby whose PostgreSQL has answered no query for this long is not ready. One query takes up to 5 s.
_SILENT_S: Final = 9.0
_FRESH_S: Final = 5.0
_TIDY_INTERVAL_S: Final = 30.0
_FRUGAL_LOOKUP_S: Final = 300.0
_REBUILD_INTERVAL_S: Final = 3600.0  # between rebuilds for a failing replay, which may fail again from the snapshot
_LOOKUP_BYTES: Final = 32 * 1024
_MAX_SURPLUS_BYTES: Final = 64 * 2**20


class StandbyManager:
    """Runs the PostgreSQL server of one site, and its copies of the files, in the role that the agent asks for.

    ``copy`` says whether the standby is ready to take over, and if not, why.
    """

    def __init__(
        self,
        standby: Standby,
        clock: Clock,
        report: Report,
        *,
        rebuild: bool = False,
        cache: EntryCache | None = None,
        files: SiteFiles | None = None,
        settings: StoredDocuments | None = None,
    ) -> None:
        """Set up the manager, without touching the server yet.

        ``rebuild`` allows replacing a data directory that does not belong to the history of the log. ``cache`` is the
        cache through which ``standby`` reads the log. ``files`` is None if the settings have no [[files]]. ``settings``
        gives access to the primary's stored settings.
        """
        self.files = files
        self.cache = cache or EntryCache()
        self._standby = standby
        self._clock = clock
        self._report = report
        self._rebuild = self._rebuilds_files = rebuild
        self._lock = asyncio.Lock()
        self._prepared = False
        self.had_copy = False  # prepared at least once: `rebuild` permits one replacement and is used up
        self._following: str | None = None
        self._fed_at: float | None = None
        self._silent_since: float | None = None  # when the first unanswered query was sent
        self._last_logged = ""
        self._rebuilt_at = self._tidied_at = self._looked_up_at = -inf
        self.saves_requests = False  # a store charges for them, and all is well
        self._settings = settings
        self._looked_up: object = None  # the situation in which the standby was found to have the newest settings
        self._lookup: asyncio.Task[NewerSettings] | None = None
        self.copy = StandbyReadiness(ready=False, why="")
        self.position: StandbyPosition | None = None
        self.working = ""  # the long operation in progress, or ""

    @property
    def server(self) -> Server | None:
        """Return the server of this site's data directory, standby or primary, or None if the directory is empty."""
        try:
            return self._standby.server
        except NotFound:
            return None

    # --- while another site is active ---

    async def keep(self, follow: str | None) -> None:
        """Do one round of maintaining the standby: restore and start it if necessary, and keep it up to date.

        The standby streams from the DSN ``follow``, and reads the log from the stores while nothing streams. An
        Unavailable error is only recorded and logged. Raises Refused.
        """
        async with self._lock:
            try:
                await self._keep(follow)
            except Unavailable as error:
                self._not_ready(error)

    async def _keep(self, follow: str | None) -> None:
        """Do one round of maintaining the standby while `keep` holds the lock, and mark it ready if all succeeds."""
        server = await self._prepare()
        if self.files is not None:
            await self.files.follow()
        if server.pid is None:
            await self._start(follow)
        elif follow != self._following:
            await self._standby.runner.follow(follow)
            self._following = follow
        position = self.position = await self._read_position()
        await self._standby.runner.keep_replaying(position)
        now = self._clock.monotonic()
        if not position.streaming and (self._fed_at is None or now - self._fed_at > _FEED_INTERVAL_S):
            await self._feed()
        if position.streaming:
            self._fed_at = now
        self.copy, self._last_logged = StandbyReadiness(ready=True), ""
        if self.files is not None and (fault := self.files.fault):
            self.failed(fault)
        if position.streaming:
            await self._tidy(now, position)

    async def _tidy(self, now: float, position: StandbyPosition) -> None:
        """Let the standby adopt the primary's newer settings and give up dropped tablespaces, every 30 seconds.

        One call starts reading the settings in the background, and a later call applies them, because a slow store must
        not delay the start of a switch.
        """
        if self._lookup is None and now - self._tidied_at > _TIDY_INTERVAL_S:
            self._lookup, self._tidied_at = asyncio.create_task(self._read_newer(position)), now
        elif self._lookup is not None and self._lookup.done():
            newer, self._lookup = self._lookup.result(), None
            await self._standby.tidy(newer)

    async def _read_newer(self, position: StandbyPosition) -> NewerSettings:
        """Return the primary's stored settings if they are newer than the standby's, and otherwise None.

        The lookup opens the log, which takes many requests. So it is skipped unless the stored settings have changed,
        the server was restarted, or the replay has advanced into the next `_LOOKUP_BYTES`. Opening the log after new
        WAL also lets a switch find that WAL cached. With ``saves_requests``, the stores are asked only every
        `_FRUGAL_LOOKUP_S`; a promotion reads the newest settings in any case.
        """
        now = self._clock.monotonic()
        if self.saves_requests and self._looked_up is not None and now - self._looked_up_at < _FRUGAL_LOOKUP_S:
            return None
        self._looked_up_at = now
        situation = None
        if self._settings is not None:
            with suppress(ThreefoldError):
                situation = await self._settings.names(), self._standby.server.pid, position.replayed // _LOOKUP_BYTES
        if situation is not None and situation == self._looked_up:
            return None
        newer = await self._standby.settings.read_newer()
        self._looked_up = situation if newer is None else None
        return newer

    async def _start(self, follow: str | None) -> None:
        """Start the standby's PostgreSQL, streaming from the DSN ``follow``, and rebuild it if its replay fails.

        Such a rebuild happens at most once in `_REBUILD_INTERVAL_S`, because the replay may fail again from the
        snapshot. The limit does not apply to a `RepeatsCopy` error without ``follow``, as in a switch.
        """
        self._following = follow
        if self.copy.ready or not self.copy.why:
            self.held_up("its PostgreSQL is starting")
        try:
            await self._standby.runner.start(follow)
        except ReplayFails as error:
            helps = follow is None and isinstance(error, RepeatsCopy)  # a switch must not wait for the interval
            if not helps and self._clock.monotonic() - self._rebuilt_at < _REBUILD_INTERVAL_S:
                raise
            await self._rebuild_after(error)
            self._rebuilt_at = self._clock.monotonic()
            await self._standby.runner.start(follow)
        self.held_up("")

    async def _rebuild_after(self, error: ThreefoldError) -> None:
        """Restore the standby from the stores again, because ``error`` shows that it cannot continue."""
        self._report("rebuilding the standby", level="warning", **error.for_log())
        self.held_up(f"it is being rebuilt: {error.message}")
        self._prepared, self._rebuild = False, True
        await self._prepare()

    async def _read_position(self) -> StandbyPosition:
        """Ask the standby for its WAL position, and track since when it has left such queries unanswered."""
        sent_at = self._clock.monotonic()
        try:
            position = await self._standby.runner.position()
        except Unavailable:
            self._silent_since = sent_at if self._silent_since is None else self._silent_since
            raise
        self._silent_since = None
        return position

    async def _prepare(self) -> Server:
        """Turn the data directory into a standby of the log, unless that is done, and return its server.

        This may restore a snapshot from the stores. The first success uses up the permission to rebuild.
        """
        if not self._prepared:
            self.working = "preparing"
            if not self.copy.why:
                self.held_up("it is being restored from the stores")
            try:
                done = await self._standby.prepare(rebuild=self._rebuild)
            finally:
                self.working = ""
            if self.files is not None and self._rebuilds_files:
                self.files.permit_rebuild()
            self._rebuilds_files = False
            self.held_up("")
            self._report("copy prepared", how=done.how, snapshot=done.snapshot, fetched=done.bytes_fetched)
            self._prepared, self._rebuild, self.had_copy = True, False, True
        return self._standby.server

    def failed(self, error: ThreefoldError) -> None:
        """Mark the standby as not ready, with ``error`` as the reason that the beacon publishes."""
        self.held_up(error.message, error.hint)

    def held_up(self, why: str, hint: str = "") -> None:
        """Mark the standby as not ready, and record for the beacon what it, or a switch to it, waits for.

        An empty ``why`` clears the reason, but does not make the standby ready.
        """
        self.copy = StandbyReadiness(ready=False, why=why, hint=hint)

    def facts(self) -> dict[str, Any]:
        """Return the standby's details for the beacon: its WAL position, its files, and the hint for its fault.

        The position is the last one that was read, so it is also there during a switch.
        """
        position = self._standby.runner.last_position if self._prepared else None
        facts: dict[str, Any] = {"hint": self.copy.hint} if self.copy.hint else {}
        if self.files is not None and (copies := self.files.facts()):
            facts["files"] = copies
        if position is None or position.primary:
            return facts
        return facts | {
            "received": str(position.received) if position.received is not None else None,
            "replayed": str(position.replayed),
            "timeline": position.timeline,
            "streaming": position.streaming,
            "replay_age_s": position.replay_age_s,
            "differences": self._standby.runner.differences,
            "machine": machine_faults(self._standby.data_dir),
        }

    def _not_ready(self, error: ThreefoldError) -> None:
        """Log a failed round of the standby, and mark the standby as not ready unless the failure is brief.

        A ready standby stays ready until it has answered no query for `_SILENT_S`, has neither streamed nor read the
        log for `_STALE_S`, or no longer replays.
        """
        now = self._clock.monotonic()
        silent = self._silent_since is not None and now - self._silent_since > _SILENT_S
        stale = self._fed_at is None or now - self._fed_at > _STALE_S
        if silent or stale or isinstance(error, NotReplaying) or not self.copy.ready:
            self.failed(error)
        if error.message != self._last_logged:
            self._last_logged = error.message
            self._report("the standby does not keep up", level="warning", **error.for_log())

    # --- a switch to this site ---

    async def ready(self) -> StandbyPromotion:
        """Get the standby ready for a switch: restored, running, nearly up to date, and streaming from no server.

        Returns the object that completes and promotes the standby. Raises Unavailable or Refused.
        """
        async with self._lock:
            server = await self._prepare()
            if server.pid is None:
                await self._start(None)
            await self._stop_streaming()
            if not self._is_fresh:
                await self._feed()
            self.held_up("")
            return self._standby.promotion

    async def _feed(self) -> None:
        """Replay the log from the stores. Rebuild a standby of another history, or whose WAL the log no longer has."""
        try:
            await self._standby.feeder.feed()
        except (ForeignCopy, NotFound) as error:
            await self._rebuild_after(error)
            await self._standby.runner.start(self._following)
            await self._standby.feeder.feed()
        self._fed_at = self._clock.monotonic()

    @property
    def _is_fresh(self) -> bool:
        """Tell whether the standby streamed or read the log a moment ago, so that it lacks little of the log."""
        return self._fed_at is not None and self._clock.monotonic() - self._fed_at < _FRESH_S

    async def surplus(self, end: Lsn, timeline: int, system: int) -> bytes:
        """Return the WAL that the standby has received beyond ``end``, the end of the log, for the fence to add.

        The source wrote this WAL but confirmed no commit in it. The walreceiver is stopped first, so that no more
        arrives. A standby that is not ready yet has no surplus, nor has one on another ``timeline`` or of another
        database ``system``. Raises Unavailable if the standby is further ahead than streaming explains.
        """
        if self._lock.locked() and self.working:
            return b""
        async with self._lock:
            server = self.server
            if server is None or server.pid is None or not self._prepared:
                return b""
            await self._stop_streaming()
            position = await self._standby.runner.position()
            if position.primary:
                return b""
            have = max(position.received or position.replayed, position.replayed)
            if position.timeline != timeline or have <= end or system_identifier_of(server.data_dir) != system:
                return b""
            if have - end > _MAX_SURPLUS_BYTES:
                raise Unavailable(f"the standby is {have - end} bytes ahead of the log, more than streaming explains")
            return await asyncio.to_thread(_read_wal, server, timeline, end, Lsn(have))

    async def _stop_streaming(self) -> None:
        """Disconnect the standby from the primary, if it is set to stream from one."""
        if self._following is not None:
            await self._standby.runner.follow(None)
            self._following = None

    async def promoted(self) -> StandbyPromotion:
        """Hand the files over to the application, and return the object that promotes the standby.

        Call it after ``promoting`` was decided. That object's `promote` starts the server if it is not running.
        """
        async with self._lock:
            if self.files is not None:
                await self.files.hand_over()
            return self._standby.promotion

    # --- while this site is active ---

    async def serve(self, *, start: bool) -> bool:
        """Treat this site's PostgreSQL as the primary, and return whether it runs.

        With ``start`` it is started if necessary. A running server is never stopped. The state of the standby is reset,
        and the files are handed over to the application.
        """
        async with self._lock:
            self._prepared, self._following, self._fed_at, self.position = False, None, None, None
            self._silent_since = self._lookup = None
            if self.files is not None:
                await self.files.hand_over()
            server = self.server
            if server is None:
                return False
            if server.pid is None and start:
                self._report("starting the PostgreSQL that serves", level="warning", data_dir=str(server.data_dir))
                await server.start(as_before=True)
            if server.pid is not None:
                self.held_up("")
            return server.pid is not None

    # --- a planned switch to another site ---

    async def stop_source(self) -> Lsn:
        """Shut PostgreSQL down cleanly, after its WAL senders have sent all WAL. Returns the LSN of its checkpoint."""
        async with self._lock:
            server = self._standby.server
            await server.stop("fast", timeout=50)
            return (await read_control(server.binaries, server.data_dir)).checkpoint

    async def demoted(self, *, with_files: bool) -> None:
        """Turn the cleanly stopped former primary into a standby of the active site. Does nothing if that is done.

        ``with_files``: the switch has moved them. Otherwise the application may still use them here.
        """
        async with self._lock:
            server = self.server
            if self._prepared or server is None or server.pid is not None:
                return
            if self.files is not None and with_files and not (server.data_dir / "standby.signal").exists():
                self.files.permit_rebuild()
            done = await self._standby.demote()
            self._report("the former primary is a standby now", how=done.how, fetched=done.bytes_fetched)
            self._prepared = self.had_copy = True


def _read_wal(server: Server, timeline: int, start: Lsn, end: Lsn) -> bytes:
    """Read the WAL from ``start`` up to ``end`` in the server's pg_wal. Raises Unavailable if it ends earlier."""
    folder = server.data_dir / "pg_wal"
    size = next(path.stat().st_size for path in folder.iterdir() if len(path.name) == 24 and path.is_file())
    found = PgWal(folder, size, History(timeline), server.account).read_original(start, end)
    if start + len(found) < end:
        raise Unavailable(f"the standby's WAL ends at {Lsn(start + len(found))}, before {end}")
    return found
