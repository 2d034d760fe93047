"""Notices that the log has gone on since an interrupted recovery completed its database.

Such a recovery continues with the files alone. But the old primary may have come back meanwhile, and the folder then
lacks its commits. A database that has committed nothing is recovered again. Any other is never replaced unasked.
"""

from __future__ import annotations

from enum import Enum, auto
from pathlib import Path

from threefold.engine.production.origin import server_of
from threefold.engine.recover.folder.destination import Destination, read_marker
from threefold.engine.recover.machine.first_checks import was_used
from threefold.engine.recover.plan.log import LogExtent, OpenLog
from threefold.engine.recover.point.log_end import newest_commit_in
from threefold.kernel.lsn import Lsn
from threefold.postgres.server.folders import links
from threefold.postgres.wal.layout import segment_no, segment_start
from threefold.postgres.wal.timeline import contains, history_name, parse_history
from threefold.storage.files.choice import Moment
from threefold.storage.files.moment_format import parse_moment


class Advance(Enum):
    """What the log has gained since a recovery read it."""

    NOTHING = auto()
    OWN = auto()  # the recovered server writes the log
    WAL = auto()  # records of another server, but no commit
    COMMITS = auto()  # commits of another server, or another history


def recovered_moment(data_dir: Path) -> Moment:
    """Read the moment of a recovery whose files are unfinished from its folder's marker."""
    return parse_moment((read_marker(data_dir) or {})["files"]["moment"])


async def advance_since(data_dir: Path, log: OpenLog) -> Advance:
    """Compare another server's log with a folder that was recovered to its end. Raises as `OpenLog.read` does."""
    extent, moment = log.extent, recovered_moment(data_dir)
    if (extent.part, extent.timeline) == (moment.part, moment.timeline) and extent.end <= moment.end:
        return Advance.NOTHING
    history = parse_history(extent.timeline, extent.history_files.get(extent.timeline))
    if extent.part != moment.part or not contains(history, moment.timeline, moment.committed):
        return Advance.COMMITS
    start = segment_start(segment_no(Lsn(moment.end - 1), extent.segment_size), extent.segment_size)
    newest = await newest_commit_in(log, max(start, extent.start), extent.end, extent.segment_size)
    has_commits = newest is not None and (moment.committed_at is None or newest > moment.committed_at)
    return Advance.COMMITS if has_commits else Advance.WAL


def writes_log(data_dir: Path, extent: LogExtent) -> bool:
    """Decide whether the log ends on the timeline that the folder's server has begun."""
    own = max((data_dir / "pg_wal").glob("*.history"), default=None)
    if own is None or own.name != history_name(extent.timeline) or (data_dir / "recovery.signal").exists():
        return False
    here, stored = own.read_bytes(), extent.history_files.get(extent.timeline)
    same_forks = parse_history(extent.timeline, here) == parse_history(extent.timeline, stored)
    return same_forks and server_of(here) == server_of(stored)


def has_committed(data_dir: Path, segment_size: int) -> bool:
    """Decide whether the folder's server may have committed a transaction since its recovery. Blocks."""
    if "replay_end" not in (read_marker(data_dir) or {}):  # an earlier build drops it when the database is complete
        end = Lsn(recovered_moment(data_dir).end)
        Destination(data_dir, {}).amend_marker(replay_end=str(end), segment_size=segment_size)
    return was_used(data_dir)


def begin_again(data_dir: Path) -> None:
    """Make the folder that of an unfinished recovery again. Its server is stopped, and has committed nothing.

    The marker keeps the paths that the sets have taken, as ``earlier_files``. The folder of ``--reuse`` stays a
    complete database, which that option replaces with all of its checks.
    """
    marker, pg_wal = read_marker(data_dir) or {}, data_dir / "pg_wal"
    files, destination = marker.pop("files"), Destination(data_dir.absolute(), {})
    if files.get("reuse"):
        destination.mark(marker)
        return
    taken = files.get("taken", {})
    marker["earlier_files"] = {"taken": taken, "merged": files.get("merged", []), "outdated": [*taken]}
    marker["tablespaces"] = [str(each) for each in links(destination.into).values()]
    marker["wal"] = str(pg_wal.readlink()) if pg_wal.is_symlink() else ""
    destination.mark(marker | {"finished": False})
    destination.withhold()
