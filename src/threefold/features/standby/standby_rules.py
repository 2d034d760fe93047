"""Settings of a warm standby, and what `Standby.prepare` does with an existing data folder. Pure.

**How the standby's WAL may differ from the log.** A standby receives all WAL that its primary has flushed, also bytes
that the log never settled. That is harmless after the log's end: replaying unconfirmed changes loses nothing, and a
server that is promoted there can continue the log (protect/leader/continuity.py, "forked beyond it"). The DRaaS server
then streams the old timeline from the log's end up to the fork, and the new timeline after that.

Before the log's end, standby and log must be identical. PostgreSQL replays complete records in order. So where the
complete records in ``pg_wal`` differ from the log, the standby may have replayed them: it has another history (a
foreign copy) and is rebuilt. After the last complete record there is nothing that PostgreSQL could replay, only a
truncated record, zeros, or the old content of a recycled segment file. The log's bytes overwrite it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES, first_boundary, records
from threefold.protect.primary.commit_rules import wanted_standby_names
from threefold.recover.folder.marker import Marker

SYNCHRONOUS_STANDBY_NAMES: Final = wanted_standby_names()
MB: Final = 1024 * 1024
_MIN_WAL_KEEP_MB: Final = 256
_MIN_AHEAD_BYTES: Final = 256 * MB
_MEGABYTES: Final = {"B": 2**-20, "kB": 2**-10, "": 1, "MB": 1, "GB": 2**10, "TB": 2**20}
LATEST: Final = "latest"
# Overrides that only a standby needs.
_STANDBY_ONLY: Final = (
    "restore_command",
    "recovery_target_timeline",
    "recovery_min_apply_delay",
    "wal_retrieve_retry_interval",
    "wal_receiver_timeout",
    "wal_receiver_status_interval",
    "max_standby_archive_delay",
    "max_standby_streaming_delay",
)
_RETRY_STREAMING: Final = "1s"  # while there is a primary to connect to; each attempt adds a line to both logs
_RETRY_WAITING: Final = "100ms"  # while the next WAL is written into pg_wal


def standby_overrides(
    limits: Mapping[str, str], segment_size: int, *, follow: str, timeline: str = LATEST, cancel_queries: bool = False
) -> dict[str, str]:
    """Return the settings that a warm standby lays over those of the primary.

    ``follow`` is its primary_conninfo, or "" for no primary. ``cancel_queries`` cancels queries that delay the replay.
    ``limits`` has the primary's values of limits such as max_connections; PostgreSQL stops replaying with lower ones.

    synchronous_standby_names is set from the start, although only a primary uses it. If it were changed at the
    promotion, it would take effect a moment later, and a commit could return before the stores have it. Archiving is
    not changed: PostgreSQL archives nothing on a standby and begins when it is promoted. wal_keep_size keeps the WAL
    that a promoted server still has to send until the DRaaS server has a slot there. recovery_end_command is for a
    promotion by hand (standby_tablespaces.py).
    """
    delay = "0" if cancel_queries else "5s"
    return {
        "synchronous_standby_names": SYNCHRONOUS_STANDBY_NAMES,
        "primary_conninfo": follow,
        "primary_slot_name": "",
        "archive_cleanup_command": "",
        "recovery_end_command": "" if cancel_queries else "chmod u+w pg_tblspc",
        "restore_command": "",
        **({} if timeline == LATEST else {"recovery_target_timeline": timeline}),
        "recovery_min_apply_delay": "0",
        "wal_retrieve_retry_interval": _RETRY_STREAMING if follow else _RETRY_WAITING,
        "wal_receiver_timeout": "10s",
        "wal_receiver_status_interval": "1s",
        "max_standby_archive_delay": delay,
        "max_standby_streaming_delay": delay,
        "wal_keep_size": f"{max(_MIN_WAL_KEEP_MB, 4 * segment_size // MB)}MB",
        **limits,
    }


def kept_when_promoted(settings: Mapping[str, str], wanted: Mapping[str, str]) -> dict[str, str]:
    """Return the standby's overrides that remain after its promotion, with the ``wanted`` settings laid over them."""
    kept = {name: value for name, value in settings.items() if name not in _STANDBY_ONLY}
    return {**kept, "recovery_end_command": "", **wanted}


def with_larger_wal_keep_size(settings: Mapping[str, str], primary: Mapping[str, str]) -> dict[str, str]:
    """Return the standby's overrides with the primary's wal_keep_size, if that is larger than their own.

    The primary's other standbys may rely on that value.
    """
    sizes = [each["wal_keep_size"] for each in (settings, primary) if "wal_keep_size" in each]
    return {**settings, "wal_keep_size": max(sizes, key=_megabytes)}


def _megabytes(size: str) -> float:
    """Convert a size setting such as "2GB" to megabytes, which is also the unit of a bare number; 0 if invalid."""
    found = re.fullmatch(r"\s*(\d+(?:\.\d*)?)\s*([kMGT]?B|)\s*", size)
    return float(found[1]) * _MEGABYTES[found[2]] if found else 0.0


def max_ahead_bytes(segment_size: int) -> int:
    """Return how many bytes of the log may be written into a standby's pg_wal ahead of its replay.

    The result is a multiple of the segment size.
    """
    return max(_MIN_AHEAD_BYTES, 4 * segment_size)


class FolderAction(Enum):
    """What `Standby.prepare` does with a data folder: keep it, restore into it, or replace its database."""

    KEEP = "kept"
    RESTORE = "restored"
    REBUILD = "rebuilt"


@dataclass(frozen=True, slots=True)
class FolderState:
    """What a site's data folder contains, from which `choose_action` decides how to make it a standby.

    ``marker`` is the content of the marker file. ``postgres`` says that it is a data folder of PostgreSQL, and
    ``signal`` that standby.signal exists. ``running`` is the process id of its server, if one runs.
    """

    path: Path
    empty: bool
    marker: Marker
    postgres: bool
    signal: bool
    running: int | None

    @property
    def ours(self) -> bool:
        """Tell whether the folder has a complete standby that `Standby` has created, also from a former primary."""
        return self.signal and self.marker.standby


def choose_action(found: FolderState, *, rebuild: bool) -> FolderAction:
    """Decide whether a data folder is kept, restored or rebuilt in order to have a standby.

    ``rebuild`` asks for the existing database to be replaced, which is required for one that is no standby of
    Threefold. Raises Refused if the action would delete data without permission.
    """
    if found.empty or found.marker.is_unfinished:
        return FolderAction.RESTORE
    if not found.postgres:
        raise Refused(
            f"{found.path} is not empty, and it is not a PostgreSQL data folder",
            hint="name another folder for the standby; nothing was changed",
        )
    if found.ours and not rebuild and not found.marker.foreign:
        return FolderAction.KEEP
    if not found.ours and not rebuild:
        raise Refused(
            f"{found.path} contains a PostgreSQL database that is not a standby of Threefold",
            hint="for this site's former primary: `threefold standby --rebuild` makes it a standby; else move it away",
        )
    if found.running is not None and not found.ours:
        raise Refused(
            f"PostgreSQL is running in {found.path}, process {found.running}: it cannot be rebuilt",
            hint=f"stop its service first, or without one: kill -INT {found.running}",
        )
    return FolderAction.REBUILD


def whole_until(data: bytes | memoryview, *, start: Lsn, at: Lsn, segment_size: int) -> Lsn:
    """Return the end of the last complete record in ``data``, which is a standby's WAL from ``start`` on.

    The standby has replayed up to ``at``, and the result is never before it. A recycled segment file may have an old,
    complete record exactly where the next one would begin. Its link to the previous record shows that it does not
    belong there.
    """
    page = max(Lsn(max(at - 1, 0) // PAGE_BYTES * PAGE_BYTES), start)
    view = memoryview(data)
    begin = first_boundary(view[page - start :], start=page) if page < at and page % PAGE_BYTES == 0 else None
    last: Lsn | None = None
    end = at
    for record in records(
        view, start=start, at=begin if begin is not None and begin <= at else at, segment_size=segment_size
    ):
        if last is not None and record.previous != last:
            break
        last = record.start
        end = max(end, record.end)
    return end


def first_difference(one: bytes | memoryview, two: bytes | memoryview) -> int | None:
    """Return the offset of the first byte at which two byte strings differ, or None if they are equal.

    If one is a prefix of the other, the result is the shorter length.
    """
    one, two = bytes(one), bytes(two)  # bytes are compared with memcmp, memoryviews item by item
    if one == two:
        return None
    low, high = 0, min(len(one), len(two))
    if one[:high] == two[:high]:
        return high
    while high - low > 1:
        middle = (low + high) // 2
        if one[low:middle] == two[low:middle]:
            low = middle
        else:
            high = middle
    return low


def age(*, caught_up_s_ago: float | None, last_commit_s_ago: float | None) -> float | None:
    """Return how old the data on a standby is at most, in seconds, or None if that is unknown.

    This is the shorter of two times: since the replay had last caught up with the primary, and since the last replayed
    commit.
    """
    known = [each for each in (caught_up_s_ago, last_commit_s_ago) if each is not None]
    return max(min(known), 0.0) if known else None
