"""Decides whether the log can complete a replica, and from which position. Pure.

A replica has every confirmed commit when it has replayed the log's last complete record, on the log's history. LSNs
alone do not show that: another history has other records at the same positions. So the histories are compared here, and
run.py compares the last bytes that both have, because two servers can begin timelines with equal history files.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import zip_longest
from typing import Final

from threefold.features.patroni.source import LogView
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import History

_NEVER: Final = Lsn(2**64 - 1)
OTHER_NODE_HINT: Final = "promote another node; to promote this one without those commits, remove pre_promote"


@dataclass(frozen=True, slots=True)
class ReplicaState:
    """How far a replica has received and replayed WAL, and the settings that can hold its replay back.

    ``history`` is that of the last replayed record. ``received`` is the end of the WAL that streaming has flushed.
    """

    system_identifier: int
    history: History
    replayed: Lsn
    received: Lsn
    delay_ms: int = 0  # recovery_min_apply_delay
    target: str = ""  # the name of a recovery target setting that is in force
    follows_latest: bool = True  # recovery_target_timeline


def shared_until(one: History, other: History) -> Lsn:
    """Return the LSN up to which two timeline histories have the same WAL.

    For example, a server that is still on timeline 1 and one that left it for timeline 2 at 0/5000 share the WAL up to
    0/5000. For equal histories, the result is the highest possible LSN.
    """
    timelines = zip_longest(_timelines(one), _timelines(other), fillvalue=(0, _NEVER))
    shared = Lsn(0)
    for (timeline, end), (other_timeline, other_end) in timelines:
        if timeline != other_timeline:
            break
        shared = min(end, other_end)
        if end != other_end:
            break
    return shared


def _timelines(history: History) -> list[tuple[int, Lsn]]:
    """Return each timeline of a history with the LSN at which it was left. The newest one is never left."""
    return [*((each.timeline, each.at) for each in history.switches), (history.timeline, _NEVER)]


def check_system(replica: ReplicaState, log: LogView) -> None:
    """Raise Refused if the replica belongs to another cluster than the log, by its system identifier."""
    if replica.system_identifier != log.system_identifier:
        raise Refused(
            f"the replica belongs to another cluster: its system identifier is {replica.system_identifier}, that of "
            f"the log is {log.system_identifier}",
            hint="name the settings or the DRaaS servers of this cluster; after pg_upgrade, remove pre_promote until "
            "the new cluster is protected",
        )


def first_missing(replica: ReplicaState, log: LogView) -> Lsn | None:
    """Return the LSN from which the replica needs WAL of the log, or None if it has replayed every record.

    Raises Refused if the log cannot complete the replica: it has another history, its WAL ends before the log begins,
    or its settings hold the replay back.
    """
    check_system(replica, log)
    shared = shared_until(replica.history, log.history)
    if min(replica.replayed, shared) >= log.records_end:
        return None
    if replica.replayed > shared:
        raise Refused(
            f"the replica has left the log's history at {shared}, and cannot replay the commits up to "
            f"{log.records_end} (its timeline is {replica.history.timeline}, that of the log is {log.timeline})",
            hint=OTHER_NODE_HINT,
        )
    same_timeline = replica.history.timeline == log.timeline
    _check_replay_settings(replica, same_timeline=same_timeline)
    start = max(replica.replayed, replica.received) if same_timeline else replica.replayed
    if start < log.start:
        raise Refused(f"the replica's WAL ends at {start}, and the log begins at {log.start}", hint=OTHER_NODE_HINT)
    return start


def _check_replay_settings(replica: ReplicaState, *, same_timeline: bool) -> None:
    """Raise Refused if a recovery target, a delay or a fixed timeline keeps the replica from replaying the log."""
    setting = replica.target or ("recovery_min_apply_delay" if replica.delay_ms else "")
    if not (setting or same_timeline or replica.follows_latest):
        setting = "recovery_target_timeline"
    if setting:
        raise Refused(
            f"the replica lacks confirmed commits, and {setting} keeps it from replaying them",
            hint=f"promote another node, or remove {setting}; Patroni's tag nofailover excludes a node",
        )
