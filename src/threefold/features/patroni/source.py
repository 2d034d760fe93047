"""What a catch-up needs from the log. The stores provide it (store_source.py), or DRaaS servers do. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import History, parse_history
from threefold.protect.leader.replica import Replica

MAX_READ_BYTES: Final = 16 * 2**20
ROUTES: Final = "/catch-up"
_MAX_TEXT_LENGTH: Final = 255


@dataclass(frozen=True, slots=True)
class LogView:
    """The newest part of the log: WAL [start, end). Its last complete record ends at ``records_end``.

    ``line`` combines the part and the timeline (quorum/parts.py). ``warnings`` say why confirmed commits may be outside
    the log. ``ready`` says that the replica that asked for the fence has every record, and that the fence is binding.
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
