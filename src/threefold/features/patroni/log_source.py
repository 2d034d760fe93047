"""What a catch-up needs from the log, and whether that log can complete a replica, from which position. Pure.

The stores provide the log (store_source.py), or DRaaS servers do (server_source.py).

A replica has every confirmed commit when it has replayed the log's last complete record, on the log's history. LSNs
alone do not show that: another history has other records at the same positions. So the histories are compared here, and
catch_up.py compares the last bytes that both have, because two servers can begin timelines with equal history files.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, Final, Protocol

from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import History, parse_history
from threefold.protect.leader.replica_rules import Replica

MAX_READ_BYTES: Final = 16 * 2**20
ROUTES: Final = "/catch-up"
_MAX_TEXT_LENGTH: Final = 255

_NEVER: Final = Lsn(2**64 - 1)
OTHER_NODE_HINT: Final = "promote another node; to promote this one without those commits, remove pre_promote"


@dataclass(frozen=True, slots=True)
class LogView:
    """The newest part of the log: WAL [start, end). Its last complete record ends at ``records_end``.

    ``line`` combines the part and the timeline (storage/quorum/log_parts.py). ``warnings`` say why confirmed commits
    may be outside the log. ``ready`` says that the replica that asked for the fence has every record, and that the
    fence is binding.
    """

    system_identifier: int
    segment_size: int
    line: int
    timeline: int
    start: Lsn
    end: Lsn
    records_end: Lsn
    history_files: Mapping[int, bytes]
    warnings: tuple[str, ...] = ()
    ready: bool = False

    @property
    def history(self) -> History:
        """Return the history of the log's timeline: its ancestors, and the LSN at which each was left."""
        return parse_history(self.timeline, self.history_files.get(self.timeline))

    def to_json(self) -> dict[str, Any]:
        """Return the view as JSON for a DRaaS server's answer, with the history files in hex."""
        return {
            **{name: int(getattr(self, name)) for name in (*_NUMBERS, *_POSITIONS)},
            "history_files": {str(number): content.hex() for number, content in self.history_files.items()},
            "warnings": list(self.warnings),
            "ready": self.ready,
        }

    @classmethod
    def from_json(cls, record: Mapping[str, Any]) -> LogView:
        """Build the view from a DRaaS server's answer, ignoring fields of later versions.

        Raises AttributeError, KeyError, TypeError or ValueError if the answer is invalid.
        """
        fields: dict[str, Any] = {name: int(record[name]) for name in _NUMBERS}
        fields |= {name: Lsn(record[name]) for name in _POSITIONS}
        files = {int(number): bytes.fromhex(content) for number, content in record["history_files"].items()}
        warnings = tuple(map(str, record["warnings"]))
        return cls(**fields, history_files=files, warnings=warnings, ready=record["ready"] is True)


_NUMBERS: Final = ("system_identifier", "segment_size", "line", "timeline")
_POSITIONS: Final = ("start", "end", "records_end")


@dataclass(frozen=True, slots=True)
class FenceRequest:
    """A request to fence the log for a replica. ``line`` is that of the log with which the replica was compared."""

    replica: Replica
    line: int

    def to_json(self) -> dict[str, Any]:
        """Return the request as JSON for a DRaaS server, with the replica's timeline history in hex."""
        replica = self.replica
        numbers = {name: int(getattr(replica, name)) for name in ("system_identifier", "timeline", "replayed")}
        texts = {"name": replica.name, "started": replica.started, "history": replica.history.hex()}
        return {"line": self.line, **numbers, **texts}

    @classmethod
    def from_json(cls, record: Mapping[str, Any]) -> FenceRequest:
        """Build the request from a client's JSON. Raises KeyError, TypeError or ValueError if that is invalid."""
        replica = Replica(
            name=str(record["name"])[:_MAX_TEXT_LENGTH],
            started=str(record["started"])[:_MAX_TEXT_LENGTH],
            system_identifier=_unsigned(record["system_identifier"], 64),
            timeline=_unsigned(record["timeline"], 32),
            history=bytes.fromhex(record["history"]),
            replayed=Lsn(_unsigned(record["replayed"], 64)),
        )
        return cls(replica, _unsigned(record["line"], 32))


def _unsigned(value: object, bits: int) -> int:
    """Return ``value`` if it is an unsigned integer that fits into ``bits`` bits, and raise ValueError otherwise."""
    if not isinstance(value, int) or not 0 <= value < 2**bits:
        raise ValueError("invalid number")
    return value


class LogSource(Protocol):
    """The access to the log that a catch-up needs. Each method raises Unavailable if the answer is unknown."""

    async def view(self) -> LogView | None:
        """Return the extent of the log, or None if the stores have confirmed that there is no log."""
        ...

    async def fence(self, request: FenceRequest) -> LogView:
        """Fence the log for a replica, which stops the old primary's commits, and return the log after the fence.

        The caller repeats this after the replay, until the view is ready. protect/leader/catch_up_fence.py has the
        rules.
        """
        ...

    async def read(self, line: int, start: Lsn, end: Lsn) -> bytes:
        """Return the WAL [start, end), at most `MAX_READ_BYTES`, of the log that a view with this ``line`` showed."""
        ...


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
            hint="name the settings or the protection services of this cluster; after pg_upgrade, remove "
            "pre_promote until the new cluster is protected",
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
