"""Notices that the log has gone on since an interrupted recovery completed its database.

Such a recovery continues with the files alone. But the old primary may have come back meanwhile, and the folder then
lacks its commits.
"""

from __future__ import annotations

from pathlib import Path

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import segment_no, segment_start
from threefold.postgres.wal.timeline import contains, history_name, parse_history
from threefold.protect.production.origin import server_of
from threefold.recover.folder.marker import editing_marker, read_marker
from threefold.recover.machine.first_checks import was_used
from threefold.recover.plan.recovery_log import LogExtent, OpenLog
from threefold.recover.point.target_in_log import newest_commit_in
from threefold.storage.files.choice import Moment, parse_moment


def recovered_moment(data_dir: Path) -> Moment:
    """Read the moment of a recovery from its folder's marker. An earlier release has kept it only for the files."""
    marker = read_marker(data_dir)
    return parse_moment(marker.moment or marker.required_files().moment)


async def has_gone_on(log: OpenLog, moment: Moment) -> bool:
    """Decide whether a log that ended at ``moment`` has later commits or a later history. Raises as `OpenLog.read`."""
    extent = log.extent
    if (extent.part, extent.timeline, extent.end) <= (moment.part, moment.timeline, moment.end):
        return False  # a single store can be behind
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    if extent.part != moment.part or not contains(history, moment.timeline, moment.committed):
        return True
    start = segment_start(segment_no(Lsn(moment.end - 1), extent.segment_size), extent.segment_size)
    newest = await newest_commit_in(log, max(start, extent.start), extent.end, extent.segment_size)
    return newest is not None and (moment.committed_at is None or newest > moment.committed_at)


def writes_log(data_dir: Path, extent: LogExtent) -> bool:
    """Decide whether the log ends on the timeline that the folder's server has begun."""
    own = max((data_dir / "pg_wal").glob("*.history"), default=None)
    if own is None or own.name != history_name(extent.timeline) or (data_dir / "recovery.signal").exists():
        return False
    here = own.read_bytes()
    stored = extent.history_files.get(extent.timeline)
    same_forks = parse_history(extent.timeline, here) == parse_history(extent.timeline, stored)
    return same_forks and server_of(here) == server_of(stored)


def has_committed(data_dir: Path, segment_size: int) -> bool:
    """Decide whether the folder's server may have committed a transaction since its recovery. Blocks."""
    if read_marker(data_dir).replay_end is None:  # an earlier build drops it when the database is complete
        with editing_marker(data_dir) as marker:
            marker.replay_end = Lsn(recovered_moment(data_dir).end)
            marker.segment_size = segment_size
    return was_used(data_dir)
