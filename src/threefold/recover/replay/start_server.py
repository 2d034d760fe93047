"""Starts PostgreSQL on restored files, and waits for the end of the replay and for the promotion.

The replay has no timeout: it is awaited while the server runs. The outcome is read from the control file, the exit code
and the history files. It is not read from PostgreSQL's log, because its language and path depend on the user's
settings. Error messages quote the end of the log.

`ReplayMeter` measures how far PostgreSQL has replayed, for the display of the progress. The server admits no client
yet. But the title of its startup process names the segment that it is replaying.
"""

from __future__ import annotations

import re
import shutil
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import psutil

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Damaged, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.server.process import Server
from threefold.postgres.wal.layout import parse_segment_name
from threefold.postgres.wal.timeline import History, begins_at, history_name, parse_history
from threefold.recover.conf_overrides import HISTORY_MARKS
from threefold.recover.folder.durable_writes import write_durably

_SEGMENT: Final = re.compile(r"\b[0-9A-F]{24}\b")
_CALLS_PER_SEARCH: Final = 10  # a search reads the status of every process of this machine


_POLL_S: Final = 0.02
_DISK_FULL_BYTES: Final = 16 * 1024 * 1024  # with less free space, the next WAL segment does not fit


class ReplayMeter:
    """Counts the bytes that a server has replayed, in whole segments."""

    def __init__(self, server: Server, segment_size: int) -> None:
        self._server = server
        self._segment_size = segment_size
        self._startup: psutil.Process | None = None
        self._segment: int | None = None  # the highest number that was seen
        self._calls = 0

    def newly_replayed(self) -> int:
        """Return the bytes that were replayed since the last call, or 0 if that is unknown."""
        self._calls += 1
        if self._startup is None and self._calls % _CALLS_PER_SEARCH == 0:
            self._startup = self._find_startup()
        segment = self._segment_of(self._startup) if self._startup else None
        if segment is None:
            return 0
        previous = segment if self._segment is None else self._segment
        self._segment = max(segment, previous)
        return (self._segment - previous) * self._segment_size

    def _find_startup(self) -> psutil.Process | None:
        """Search the server's processes for the one whose title names a segment."""
        pid = self._server.pid
        with suppress(psutil.Error):
            for child in psutil.Process(pid).children() if pid else ():
                if self._segment_of(child) is not None:
                    return child
        return None

    def _segment_of(self, process: psutil.Process) -> int | None:
        """Return the number of the segment in the title of a process, or None if it names none or has ended."""
        try:
            name = _SEGMENT.search(" ".join(process.cmdline()))
        except psutil.Error:
            return None
        return parse_segment_name(name[0], self._segment_size)[1] if name else None


@dataclass(frozen=True, slots=True)
class Promoted:
    """The result of a promotion: the server writes on ``timeline``, which begins at ``at``, the end of the replay."""

    timeline: int
    at: Lsn
    last_commit: str = ""  # the time of the last replayed commit by the primary's clock; "" if there was none


async def start_and_promote(
    server: Server,
    clock: Clock,
    progress: Progress,
    *,
    segment_size: int,
    total: int | None,
) -> Promoted:
    """Start the server, and wait until it has replayed its WAL and accepts writes.

    ``total`` is the number of bytes to replay, if it is known, for the display of the progress. Raises Damaged if the
    replay fails, Unavailable if the server was killed or the disk is full, and BadInput if it does not start on this
    machine. The server is stopped in these cases.
    """
    progress.step("replay", "replaying the log", total=total, unit="bytes")
    meter = ReplayMeter(server, segment_size)
    counted = 0
    await server.start(wait=False)
    try:
        # `ready` is asked first: until the replay begins, the control file still says "in production", which is the
        # state of the snapshot's running primary.
        while not (server.ready() and server.in_production()):
            if server.pid is None:
                raise recovery_error(server)
            if replayed := meter.newly_replayed():
                progress.advance(replayed)
                counted += replayed
            await clock.sleep(_POLL_S)
    except BaseException:
        server.kill()
        raise
    if total is not None:  # the meter misses the first and the last segments
        progress.advance(max(total - counted, 0))
    history = _newest_history(server)
    return Promoted(history.timeline, begins_at(history))


def ended_early(server: Server, promoted: Promoted) -> Damaged:
    """Stop a server that has taken an invalid record for the end of the log, and return the error."""
    server.kill()
    return Damaged(
        f"PostgreSQL has ended the replay at {promoted.at}, before the target, because the next WAL record is invalid",
        hint=f"its log {server.log_file} has the reason. Recover from a later snapshot, or with --to {promoted.at}",
    )


def mark_history(server: Server, promoted: Promoted) -> None:
    """Move the recovery's comments into the new timeline's history file.

    PostgreSQL's recovery_end_command usually does that. This function does it if PostgreSQL could not run that command.
    """
    marks = server.data_dir / HISTORY_MARKS
    if marks.exists():
        path = server.data_dir / "pg_wal" / history_name(promoted.timeline)
        write_durably(path, path.read_bytes() + marks.read_bytes())
        marks.unlink()


async def wait_until_open(server: Server, clock: Clock, timeout_s: float, poll_s: float) -> None:
    """Wait until a standby accepts connections. It does so when the restored files are consistent."""
    until = clock.monotonic() + timeout_s
    while not server.ready():
        if server.pid is None:
            raise recovery_error(server)
        if clock.monotonic() > until:
            raise Unavailable(f"the standby accepts no connections after {timeout_s:g} s: {server.log_tail()}")
        await clock.sleep(poll_s)


def recovery_error(server: Server) -> ThreefoldError:
    """Work out why a server has ended during its recovery, and return the error with the end of its log."""
    log_tail = server.log_tail() or "its log is empty"
    if server.exit_code is not None and server.exit_code < 0:
        return Unavailable(
            f"PostgreSQL was ended by signal {-server.exit_code} during the recovery: {log_tail}",
            hint="run the same command again; where memory is short, lower shared_buffers with --set",
            option="--set",
        )
    if shutil.disk_usage(server.data_dir).free < _DISK_FULL_BYTES:
        return Unavailable(
            f"the disk of {server.data_dir} is full: {log_tail}", hint="free disk space and run the same command again"
        )
    if server.recovering():
        return Damaged(
            f"PostgreSQL cannot replay the restored WAL: {log_tail}",
            hint="recover from an earlier snapshot, and report this",
        )
    return BadInput(
        f"PostgreSQL on this machine does not start on {server.data_dir}: {log_tail}",
        hint="install what is missing, or change a setting with --set NAME=VALUE, and run the same command again",
        option="--set",
    )


def _newest_history(server: Server) -> History:
    """Read the history of the server's new timeline, which PostgreSQL has written into pg_wal at the promotion."""
    names = sorted(path.name for path in (server.data_dir / "pg_wal").glob("*.history"))
    timeline = int(names[-1].removesuffix(".history"), 16)
    return parse_history(timeline, (server.data_dir / "pg_wal" / history_name(timeline)).read_bytes())
