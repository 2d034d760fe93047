"""The history: the epochs that make up the log, with the slots, bytes and timeline of each. Pure.

A *span* is the contribution of one epoch: slots 0 to ``last_slot``, WAL [start, end) of one timeline. Slot 0 of every
epoch contains the spans of all earlier epochs, so a reader needs only that one object to know the structure of the log.

A later span overrides earlier ones from its start on. On the same timeline, the next span starts where the previous one
ends. A new timeline starts at its fork, which can be slightly before the end of the previous span: the bytes in between
are an incomplete WAL record.

The spans cover the newest part of the log (parts.py). Slot 0 also lists the earlier parts, each with its spans.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import zip_longest
from typing import Any, NamedTuple

from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.constants import WINDOW
from threefold.storage.quorum.heirs import Heir, Heirs
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, decode_membership, encode_membership
from threefold.storage.quorum.objects import LogObject, ObjectKind
from threefold.storage.quorum.parts import part_of, timeline_of

_LENGTH = struct.Struct(">I")


@dataclass(frozen=True, slots=True)
class Span:
    """The slots and the WAL that one epoch contributes to the log."""

    epoch: int
    last_slot: int
    timeline: int
    start: Lsn
    end: Lsn


History = tuple[Span, ...]


@dataclass(frozen=True, slots=True)
class Piece:
    """WAL [start, end) of one timeline, without bytes that a later fork overrides."""

    timeline: int
    start: Lsn
    end: Lsn


@dataclass(frozen=True, slots=True)
class EarlierPart:
    """A part of the log that ended because the primary could not continue it.

    ``spans``: its epochs, all on two stores. ``ended_by``: the epoch that started the next part. ``ended``: the time,
    by the clock of the DRaaS server, in ISO 8601. ``reason``: the cause, as text. ``successor``: the system
    identifier of the next part if that is another one, as after pg_upgrade; otherwise 0.
    """

    spans: History
    ended_by: int
    ended: str
    reason: str
    successor: int = 0

    @property
    def number(self) -> int:
        return part_of(self.spans[-1].timeline)

    @property
    def start(self) -> Lsn:
        return self.spans[0].start

    @property
    def end(self) -> Lsn:
        return self.spans[-1].end

    @property
    def timeline(self) -> int:
        """PostgreSQL's timeline at the end of the part."""
        return timeline_of(self.spans[-1].timeline)


def systems_of(log: int, earlier: Sequence[EarlierPart]) -> tuple[int, ...]:
    """The system identifiers that the log ``log`` has had. The last one is that of the part after ``earlier``."""
    return (log, *(part.successor for part in earlier if part.successor))


def pieces(spans: Sequence[Span]) -> Iterator[Piece]:
    """The log in order: bytes that a later fork overrides are cut off, adjacent spans of one timeline are joined."""
    start: Lsn | None = None
    for this, following in zip_longest(spans, spans[1:]):
        start = this.start if start is None else start
        if following is not None and following.timeline == this.timeline:
            continue
        end = this.end if following is None else min(this.end, following.start)
        if end > start:
            yield Piece(this.timeline, start, end)
        start = None


def encode_start(
    history: History,
    wal: bytes,
    membership: Membership = INITIAL_MEMBERSHIP,
    earlier: Sequence[EarlierPart] = (),
    heirs: Heirs = (),
    *,
    window: int = WINDOW,
) -> bytes:
    """The payload of slot 0: the history as JSON, then the WAL adopted from the tail of the previous epoch.

    The JSON includes the membership if a store was ever replaced, and the earlier parts if there are any. Each changes
    the structure of the JSON, so that a program version without support for it rejects the log. So do a successor
    and heirs. Such a version ignores the window.
    """
    shape: object = _rows(history)
    optional: dict[str, object] = {"membership": encode_membership(membership)} if membership.generation else {}
    if window != WINDOW:
        optional["window"] = window
    if earlier:
        shape = {"spans": shape, "earlier": [_part_row(part) for part in earlier], **optional}
    elif optional:
        shape = {"history": shape, "membership": None, **optional}
    if heirs:
        shape = {"heirs": [asdict(each) for each in heirs], "log": shape}
    packed = json.dumps(shape).encode()
    return _LENGTH.pack(len(packed)) + packed + wal


def decode_start(payload: bytes) -> tuple[History, bytes]:
    """The history and the WAL in the payload of a slot 0. Raises Damaged."""
    decoded = _decode_json(payload)
    return decoded.history, payload[_LENGTH.size + decoded.length :]


def earlier_parts(start: LogObject) -> tuple[EarlierPart, ...]:
    """The parts of the log before the one of this slot 0, oldest first. Raises Damaged."""
    return _decode_json(start.payload).earlier


def membership_of(start: LogObject) -> Membership:
    """The membership of the epoch that starts with this slot 0. Raises Damaged."""
    membership = _decode_json(start.payload).membership
    return INITIAL_MEMBERSHIP if membership is None else decode_membership(membership)


def heirs_of(start: LogObject) -> Heirs:
    """The heirs that this slot 0 names. Raises Damaged."""
    try:
        _, found = _unpack(start.payload)
        return tuple(Heir(**each) for each in found.get("heirs", ())) if isinstance(found, dict) else ()
    except (struct.error, ValueError, TypeError) as error:
        raise Damaged("the heirs in slot 0 are invalid") from error


def window_of(start: LogObject) -> int:
    """The maximum number of unsettled slots in the epoch that starts with this slot 0. Raises Damaged."""
    try:
        _, found = _unpack_log(start.payload)
        return int(found.get("window", WINDOW)) if isinstance(found, dict) else WINDOW
    except (struct.error, ValueError, TypeError, KeyError) as error:
        raise Damaged("the window in slot 0 is invalid") from error


def _unpack_log(payload: bytes) -> tuple[int, Any]:
    length, found = _unpack(payload)
    return length, found["log"] if isinstance(found, dict) and "heirs" in found else found


def _unpack(payload: bytes) -> tuple[int, Any]:
    (length,) = _LENGTH.unpack_from(payload)
    return length, json.loads(payload[_LENGTH.size : _LENGTH.size + length])


def _rows(spans: History) -> list[list[int]]:
    return [[s.epoch, s.last_slot, s.timeline, s.start, s.end] for s in spans]


def _part_row(part: EarlierPart) -> list[object]:
    row: list[object] = [part.ended_by, part.ended, part.reason, _rows(part.spans)]
    return [*row, part.successor] if part.successor else row


def _spans(rows: Any) -> History:
    return tuple(Span(e, s, t, Lsn(start), Lsn(end)) for e, s, t, start, end in rows)


class _StartJson(NamedTuple):
    """The JSON at the beginning of the payload of a slot 0, without the heirs and the window."""

    length: int  # in bytes; the adopted WAL follows
    history: History
    membership: Any  # the argument for `decode_membership`; None if no store was ever replaced
    earlier: tuple[EarlierPart, ...]


def _decode_json(payload: bytes) -> _StartJson:
    """Decode the JSON in slot 0: its length, the spans, the membership or None, the earlier parts. Raises Damaged."""
    try:
        length, found = _unpack_log(payload)
        if not isinstance(found, dict):
            return _StartJson(length, _spans(found), None, ())
        if "earlier" not in found:
            return _StartJson(length, _spans(found["history"]), found["membership"], ())
        earlier = tuple(EarlierPart(_spans(rows), by, at, why, *more) for by, at, why, rows, *more in found["earlier"])
        return _StartJson(length, _spans(found["spans"]), found.get("membership"), earlier)
    except (struct.error, ValueError, TypeError, KeyError) as error:
        raise Damaged("the history in slot 0 is invalid") from error


def wal_of(entry: LogObject) -> bytes:
    """The WAL in an entry or a slot 0: the bytes [start, end) of its header."""
    if entry.header.kind is ObjectKind.START:
        return decode_start(entry.payload)[1]
    return entry.payload
