"""Checks whether a former primary can become a standby without a rebuild: the log must have all of its WAL."""

from __future__ import annotations

import asyncio
from pathlib import Path

from threefold.features.standby.feed import PgWal
from threefold.features.standby.settings import first_difference
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import Account
from threefold.postgres.server.control import Control
from threefold.postgres.wal.layout import records, segment_no, segment_start
from threefold.postgres.wal.timeline import fork_point, parse_history
from threefold.recover.plan.log import OpenLog

_RECORD_BYTES = 64 * 1024  # a checkpoint record has about 120 bytes


async def why_rebuild_needed(control: Control, log: OpenLog, pg_wal: Path, owner: Account) -> str:
    """Return the reason why a former primary has to be rebuilt to become a standby, or "" if it can follow as it is.

    It needs no rebuild if the log has all of its WAL. After a clean shutdown, the last record of a primary is that of
    the shutdown checkpoint. It can follow a new primary that forked off there or later. A new primary that forked off
    earlier lacks some of its WAL.
    """
    if not control.shut_down:
        return f"it was not shut down cleanly: the state in its control file is {control.state!r}"
    extent = log.extent
    if control.system_identifier != extent.system_identifier:
        return "it belongs to another database system"
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    files = PgWal(pg_wal, control.segment_size, parse_history(control.timeline, None), owner)
    start = segment_start(segment_no(control.checkpoint, control.segment_size), control.segment_size)
    data = await asyncio.to_thread(files.read, start, Lsn(control.checkpoint + _RECORD_BYTES))
    last = next(records(data, start=start, at=control.checkpoint, segment_size=control.segment_size), None)
    if last is None:
        return f"the record of its last checkpoint, {control.checkpoint}, is not in its pg_wal"
    log_end = extent.end if control.timeline == extent.timeline else fork_point(history, control.timeline)
    if log_end is None:
        return f"its timeline {control.timeline} is not in the history of the log"
    if last.end > log_end:
        return f"it ends at {last.end}, but the log has timeline {control.timeline} only up to {log_end}"
    begin = max(start, extent.start)
    if begin < last.end:
        logged = b"".join([part async for _, _, part in log.read(begin, last.end)])
        at = first_difference(files.comparable(begin, logged), data[begin - start : last.end - start])
        if at is not None:
            return f"it differs from the log at {Lsn(begin + at)}"
    return ""
