"""Runs the PostgreSQL of a warm standby, and keeps it replaying. It does not use the stores."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil

from threefold.features.standby.differences import (
    SOCKETS,
    differences,
    fit_to_machine,
    local_overrides,
    primary_settings,
)
from threefold.features.standby.position import StandbyPosition, StandbyQueries
from threefold.features.standby.replay_watch import STALL_S, NotReplaying, RepeatsCopy, ReplayFails, ReplayWatch
from threefold.features.standby.standby_folder import editing_standby, missing_wal, port_of_running, repeated_copy
from threefold.features.standby.standby_rules import (
    SYNCHRONOUS_STANDBY_NAMES,
    standby_overrides,
    with_larger_wal_keep_size,
)
from threefold.features.standby.standby_tablespaces import place_tablespaces, without_files
from threefold.features.standby.upstream import own_conninfo, primary_conninfo
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.binaries import Binaries, major_of
from threefold.postgres.server.control import read_control, read_limits
from threefold.postgres.server.data_folders import set_writable
from threefold.postgres.server.process import Server
from threefold.recover import conf_overrides
from threefold.recover.folder.durable_writes import disk_errors, write_durably
from threefold.recover.folder.marker import read_marker
from threefold.recover.replay.start_server import recovery_error, wait_until_open
from threefold.recover.server_settings import local_settings
from threefold.recover.server_settings.configure import AUTO_CONF
from threefold.recover.wal.uncommitted import statement

POLL_S: Final = 0.01
_OPEN_TIMEOUT_S: Final = 600.0
_RECEIVER_TIMEOUT_S: Final = 10.0
_RESUME_INTERVAL_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class _Start:
    """What the folder was like just before a start of PostgreSQL, to explain it later if the server ends.

    It has the control file's limits, and the time at which postmaster.opts was written.
    """

    limits: Mapping[str, str]
    options_written_ns: int


@dataclass(frozen=True, slots=True)
class StandbyPlace:
    """Where a standby runs."""

    site: str
    data_dir: Path
    host: str
    port: int
    login: str  # the connection string of [system] dsn with its password; that role queries the standby's position
    settings: Mapping[str, str] = field(default_factory=dict)  # override the settings in all files
    standby_names: str = SYNCHRONOUS_STANDBY_NAMES  # the value that a promotion will probably need


class StandbyRunner:
    """Starts and stops the server of one data folder, and chooses the primary that it follows."""

    def __init__(
        self, place: StandbyPlace, find_binaries: Callable[[int], Binaries], clock: Clock, progress: Progress
    ) -> None:
        """Work out the connection string and the settings of the standby at ``place``, without starting it.

        ``find_binaries`` returns PostgreSQL's programs for a major version.
        """
        self.place = place
        self.data_dir = place.data_dir.absolute()
        self._clock = clock
        self._progress = progress
        self._find_binaries = find_binaries
        self.conninfo = own_conninfo(place.login, host=place.host, port=place.port)  # contains the password
        self.queries = StandbyQueries(self.conninfo, clock)
        # A data_directory in the restored postgresql.conf would make the server open another database.
        self.settings = {"data_directory": str(self.data_dir), "external_pid_file": "", **place.settings}
        self._server: Server | None = None
        self._follow: str | None = None
        self._receiver_off = False  # no walreceiver runs, and PostgreSQL starts none
        self._started: _Start | None = None  # None: this process has stopped the server, or has not started it
        self._watch = ReplayWatch()
        self._resumed_at = clock.monotonic()
        self.differences: list[str] = []  # how the standby differs from the primary, as sentences
        self.last_position: StandbyPosition | None = None

    @property
    def server(self) -> Server:
        """Return the `Server` object for the standby's folder, with the programs of the folder's major version.

        Raises NotFound before there is a data folder.
        """
        major = major_of(self.data_dir)  # an upgrade changes the major version
        if self._server is None or major not in {None, self._server.binaries.major}:
            if major is None:
                raise NotFound(f"{self.data_dir} has no PostgreSQL data folder", hint="prepare it first")
            self._server = Server(
                self._find_binaries(major),
                self.data_dir,
                self.place.port,
                self.place.host,
                settings=self.settings,
                clock=self._clock,
                from_files=True,
            )
        return self._server

    # --- running ---

    async def start(self, follow: str | None) -> None:
        """Run the server as a hot standby, and wait until it accepts read-only connections.

        ``follow`` is the connection string of the primary, or None for no primary. A server that runs already is
        reused. Raises Refused for a folder without a standby. Raises Damaged, BadInput or Unavailable, with
        PostgreSQL's message, if the server ends instead.
        """
        if not (self.data_dir / "standby.signal").exists():
            raise Refused(
                f"{self.data_dir} is not the data folder of a standby",
                hint="if it was promoted, it is the primary now; otherwise prepare it first",
            )
        self._follow = follow
        self._receiver_off = False
        await self._write_settings()
        port = port_of_running(self.server)
        if port not in {None, self.place.port} or self.runs_other_programs():
            await self.stop()
        if self.server.pid is None:
            await self.launch()
        else:
            self.server.reload()
            await wait_until_open(self.server, self._clock, _OPEN_TIMEOUT_S, POLL_S)

    def runs_other_programs(self) -> bool:
        """Decide whether the running server is of another installation, as after a complete build was installed."""
        if self.server.pid is None:
            return False
        try:
            options = (self.data_dir / "postmaster.opts").read_text(errors="surrogateescape")
        except OSError:
            return False
        program = options.partition(' "')[0].strip()
        return bool(program) and Path(program).resolve().parent != self.server.binaries.bin_dir

    async def follow(self, conninfo: str | None) -> None:
        """Make the standby stream from the primary at ``conninfo``.

        With None, it follows none, and its walreceiver ends.
        """
        self._follow = conninfo
        self._receiver_off = False
        await self._write_settings()
        if self._server is not None and self.server.pid is not None:
            self.server.reload()

    async def follow_again(self) -> None:
        """Let the standby stream again after `stop_receiving`, if there is a primary to follow."""
        if self._follow:
            await self.follow(self._follow)

    def forget_primary(self) -> bool:
        """Forget the primary, so that the standby follows none from the next start or `stop_receiving` on.

        Returns whether it has followed one.
        """
        followed, self._follow = self._follow is not None, None
        return followed

    async def detach(self) -> None:
        """End the streaming from the primary permanently, before a promotion, unless `stop_receiving` has ended it."""
        if not self._receiver_off:
            self._follow = None
            await self.stop_receiving(cancel_queries=True)

    async def position(self) -> StandbyPosition:
        """Ask the standby for its position, and record that for the detection of a stuck replay.

        Raises Unavailable if it does not run, or does not accept connections yet.
        """
        position = self.last_position = await self.queries.position()
        self._watch.observe(position, self._clock.monotonic())
        return position

    async def keep_replaying(self, position: StandbyPosition) -> None:
        """Check that the standby at ``position`` still replays, and continue a replay that is paused or suspended.

        Raises NotReplaying if that is not possible. A pause by an administrator is kept while the primary streams.
        Afterwards it is ended, because the standby may have to take over.
        """
        if position.paused:
            if position.streaming and not await self._limits_too_low():
                raise NotReplaying(
                    f"the replay was paused at {position.replayed} with pg_wal_replay_pause()",
                    hint="on the standby: SELECT pg_wal_replay_resume()",
                )
            await self.ensure_replaying()
            return
        now = self._clock.monotonic()
        if min(self._watch.unmoved_s(now), now - self._resumed_at) > _RESUME_INTERVAL_S:
            self._resume_suspended()
        if fault := self._watch.fault(position, now):
            raise self.not_replaying(fault)

    async def stop(self) -> None:
        """Stop the server. Does nothing where none runs."""
        await self.queries.close()
        self._started = None
        if major_of(self.data_dir) is not None:
            await self.server.stop()

    async def close(self) -> None:
        """Close the connection to the standby. PostgreSQL keeps running."""
        await self.queries.close()

    # --- steps ---

    async def ensure_replaying(self) -> StandbyPosition:
        """Make sure that the standby runs and replays WAL; returns its position.

        PostgreSQL pauses the replay if a limit such as max_connections was raised on the primary. The control file has
        the new limits, so the standby is restarted with them. A restart also ends every other pause.
        """
        if self.server.pid is None:
            await self.launch()
        position = await self.position()
        if position.primary:
            raise Refused(f"{self.data_dir} is not a standby: it was promoted", hint="it takes writes already")
        if position.paused:
            self._progress.note("restarting the standby, because its replay is paused")
            await self.stop()
            await self.launch()
            position = await self.position()
        return position

    async def _limits_too_low(self) -> bool:
        """Decide whether the standby runs with a lower limit, such as max_connections, than the primary has."""
        running = dict(await self.queries.rows("SELECT name, setting FROM pg_settings WHERE name LIKE 'max%'"))
        return bool(local_settings.limits(running, read_limits(self.data_dir)))

    async def launch(self, *, write: bool = True) -> None:
        """Start PostgreSQL on the standby's folder, and wait until it accepts connections.

        If it ends at WAL that needs a change of the folder, a new tablespace or a higher limit, that change is made and
        it is started again. With ``write``, the standby's settings are written before each start.
        """
        attempted = False
        while True:
            with disk_errors(self.data_dir):
                before, self._started = self._started, None
                repaired = before is not None and read_limits(self.data_dir) != before.limits
                if is_standby := (self.data_dir / "standby.signal").exists():
                    repaired |= await self._prepare_wal()
                if before is not None and not repaired:
                    error = self._watch.ended(self._why_ended(before))
                    if attempted or isinstance(error, ReplayFails):
                        raise error
                if write and is_standby:
                    await asyncio.to_thread(fit_to_machine, self.server)
                    await self._write_settings()
                    self.differences = await asyncio.to_thread(differences, self.server)
                self._started, attempted = _Start(read_limits(self.data_dir), self._options_written_ns()), True
                await self.server.start(wait=False)
            try:
                await wait_until_open(self.server, self._clock, _OPEN_TIMEOUT_S, POLL_S)
            except ThreefoldError:
                if self.server.pid is not None:
                    raise
            else:
                self._watch.started(self._clock.monotonic())
                return

    async def _prepare_wal(self) -> bool:
        """Make the WAL in ``pg_wal`` safe to replay before a start; return whether a tablespace needed a change.

        The marker keeps the position of the last CREATE TABLESPACE. Raises ReplayFails if the WAL for the start is
        missing, or if its replay would destroy a database.
        """
        size = (await read_control(self.server.binaries, self.data_dir)).segment_size
        if redo := missing_wal(self.data_dir, size):
            raise ReplayFails(f"the standby's pg_wal lacks the WAL from {redo} on", hint="the agent rebuilds it")
        if copy := await asyncio.to_thread(repeated_copy, self.data_dir, size):
            raise RepeatsCopy(
                f"the standby ended abruptly after {statement(copy)}, and a second replay would destroy that database",
                hint="the agent rebuilds it; if this recurs, take a snapshot",
            )
        newest, changed = await asyncio.to_thread(place_tablespaces, self.data_dir, size, self.server.account)
        if newest > self.tablespace_at:
            with editing_standby(self.data_dir) as marker:
                marker.tablespace_at = int(newest)
        return changed

    @property
    def tablespace_at(self) -> int:
        """Return the LSN of the last CREATE TABLESPACE that was prepared for this standby, or 0."""
        return read_marker(self.data_dir).tablespace_at

    async def dropped_tablespaces(self) -> dict[int, Path]:
        """Find the tablespaces that are dropped but still have a link, and return their folders by OID.

        These are the links that the standby's catalog lacks, and whose folders have no files.
        """
        empty = without_files(self.data_dir)
        known = {oid for (oid,) in await self.queries.rows("SELECT oid FROM pg_tablespace")} if empty else set()
        return {oid: folder for oid, folder in empty.items() if oid not in known}

    def forget_replay(self, *, new_files: bool = False) -> None:
        """Discard what was observed of the replay and its failures, after the folder was rebuilt or changed its role.

        ``new_files`` also discards the `Server` object, because the files may be those of another major version.
        """
        if new_files:
            self._server = None
        self._started, self._watch, self.last_position = None, ReplayWatch(), None

    def _why_ended(self, start: _Start) -> ThreefoldError:
        """Return the error that explains why PostgreSQL has ended since this start.

        PostgreSQL writes postmaster.opts when it has its port and memory. An end before that is no fault of the replay,
        and gives BadInput instead of Damaged.
        """
        error = recovery_error(self.server)
        if isinstance(error, Damaged) and self._options_written_ns() == start.options_written_ns:
            error = BadInput(f"PostgreSQL does not start on {self.data_dir}: {self.server.log_tail()}")
        error.hint = f"the agent starts it again; see its log: {self.server.log_file}"
        return error

    def _options_written_ns(self) -> int:
        """Return the time at which PostgreSQL last wrote postmaster.opts, in nanoseconds, or 0 without that file."""
        options = self.data_dir / "postmaster.opts"
        return options.stat().st_mtime_ns if options.exists() else 0

    def _resume_suspended(self) -> None:
        """Continue the server's processes that a signal has suspended.

        Processes under a debugger have another state, and are left alone.
        """
        self._resumed_at, pid = self._clock.monotonic(), self.server.pid
        with suppress(psutil.Error):
            for child in psutil.Process(pid).children() if pid else ():
                if child.status() == psutil.STATUS_STOPPED:
                    self._progress.note(f"process {child.pid} of the standby was suspended, and is continued")
                    child.resume()

    def not_replaying(self, why: str) -> NotReplaying:
        """Build the error for a replay that has stopped, with a hint that names the standby's log."""
        return NotReplaying(why, hint=f"see the standby's log: {self.server.log_file}")

    async def wait_until_replayed(self, target: Lsn) -> None:
        """Wait until the standby has replayed the WAL up to ``target``, and restart it if it ends or pauses.

        Raises NotReplaying, with the reason, if the replay stalls; the caller may wait again.
        """
        began = self._clock.monotonic()
        while (position := await self.ensure_replaying()).replayed < target:
            await self.keep_replaying(position)
            now = self._clock.monotonic()
            if min(self._watch.unmoved_s(now), now - began) > STALL_S:
                raise self.not_replaying(
                    f"the replay stays at {position.replayed}, before {target}: {self.server.log_tail()}"
                )
            await self._clock.sleep(POLL_S)

    async def stop_receiving(self, *, cancel_queries: bool = False, followed: bool = True) -> None:
        """End the walreceiver, and keep PostgreSQL from starting another one.

        ``cancel_queries`` also makes PostgreSQL cancel queries that delay the replay. ``followed`` is False if an
        earlier reload has removed the primary; the check then needs no new connection. Raises Unavailable if the
        walreceiver does not stop.
        """
        if self._receiver_off and not cancel_queries:
            return
        control = await read_control(self.server.binaries, self.data_dir)
        self._write_own(
            standby_overrides(control.limits, control.segment_size, follow="", cancel_queries=cancel_queries)
        )
        self.server.reload()
        until = self._clock.monotonic() + _RECEIVER_TIMEOUT_S
        absent = 0
        # Check twice: PostgreSQL may have been about to start one when it read the new settings.
        while (absent := 0 if await self.queries.receiving(reconnect=followed and not absent) else absent + 1) < 2:
            if self._clock.monotonic() > until:
                self._resume_suspended()
                raise Unavailable("the standby's walreceiver did not stop", hint="see the standby's log")
            await self._clock.sleep(POLL_S)
        self._receiver_off = True

    # --- settings ---

    async def _write_settings(self) -> None:
        """Write the standby's overrides, with the primary to follow and its limits, and make pg_tblspc read-only.

        Raises BadInput if one of the standby's own settings is lower than the primary's limit.
        """
        control = await read_control(self.server.binaries, self.data_dir)
        passfile = self.data_dir.with_name(f"{self.data_dir.name}.pgpass")
        follow = ""
        with disk_errors(self.data_dir):
            set_writable(self.data_dir, writable=False)
            if self._follow and not self._receiver_off:
                follow = primary_conninfo(
                    self._follow, site=self.place.site, passfile=passfile, owner=self.server.account
                )
        for name, minimum in control.limits.items():
            if int(self.settings.get(name, minimum)) < int(minimum):
                raise BadInput(
                    f"{name} is {self.settings[name]} on the standby, but {minimum} on the primary: it must not be "
                    "lower",
                    hint=f"remove {name} from the standby's own settings",
                )
        self._write_own(standby_overrides(control.limits, control.segment_size, follow=follow))

    def _write_own(self, settings: Mapping[str, str]) -> None:
        """Write these overrides, with the synchronous_standby_names that a promotion will probably need."""
        self.write_overrides({**settings, "synchronous_standby_names": self.place.standby_names})

    def write_overrides(self, settings: Mapping[str, str]) -> None:
        """Replace the standby's block of overrides in postgresql.auto.conf by ``settings``.

        The standby's address and the paths for this machine are added. The caller reloads the server.
        """
        path = self.data_dir / AUTO_CONF
        before = path.read_text(errors="surrogateescape") if path.exists() else ""
        address = {name: value for name, value in self.server.addresses.items() if name != SOCKETS}
        settings = with_larger_wal_keep_size(settings, primary_settings(self.data_dir))
        after = conf_overrides.with_standby(before, {**address, **local_overrides(self.data_dir), **settings})
        if after != before:
            with disk_errors(self.data_dir):
                write_durably(path, after)
