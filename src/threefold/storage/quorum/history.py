"""The history: the epochs that make up the log, with the slots, bytes and timeline of each. Pure.

A *span* is the contribution of one epoch: slots 0 to ``last_slot``, WAL [start, end) of one timeline. Slot 0 of every
epoch contains the spans of all earlier epochs, so a reader needs only that one object to know the structure of the log.

A later span overrides earlier ones from its start on. On the same timeline, the next span starts where the previous one
ends. A new timeline starts at its fork, which can be slightly before the end of the previous span: the bytes in between
are an incomplete WAL record.

The spans cover the newest part of the log (log_parts.py). Slot 0 also lists the earlier parts, each with its spans.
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
from threefold.storage.quorum.log_parts import part_of, timeline_of
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, decode_membership, encode_membership
from threefold.storage.quorum.objects import LogObject, ObjectKind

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

    - ``spans`` are its epochs, which are completely on two stores.
    - ``ended_by`` is the epoch that started the next part.
    - ``ended`` is the time of the end, by the clock of the DRaaS server, in ISO 8601, and ``reason`` is its cause, as
      text.
    - ``successor`` is the system identifier of the next part if that is another one, as after pg_upgrade, and otherwise
      0.
    """

    spans: History
    ended_by: int
    ended: str
    reason: str
    successor: int = 0

    @property
    def number(self) -> int:
        """Return the number of this part of the log. The first part has the number 0."""
        return part_of(self.spans[-1].timeline)

    @property
    def start(self) -> Lsn:
        """Return the LSN of the first byte of this part of the log."""
        return self.spans[0].start

    @property
    def end(self) -> Lsn:
        """Return the LSN after the last byte of this part of the log."""
        return self.spans[-1].end

    @property
    def timeline(self) -> int:
        """Return PostgreSQL's timeline at the end of this part of the log."""
        return timeline_of(self.spans[-1].timeline)


def systems_of(log: int, earlier: Sequence[EarlierPart]) -> tuple[int, ...]:
    """Return the PostgreSQL system identifiers that a log has had, the oldest first.

    ``log`` is the log's id, which is its first system identifier. The last item belongs to the part that follows the
    parts ``earlier``.
    """
    return (log, *(part.successor for part in earlier if part.successor))


def pieces(spans: Sequence[Span]) -> Iterator[Piece]:
    """Yield the ranges of WAL that make up the log, in order, one for each timeline.

    Adjacent spans of one timeline are joined, and bytes that a later fork overrides are cut off. For example, the spans
    [0, 50) and [50, 90) of timeline 1 and [80, 120) of timeline 2 yield [0, 80) and [80, 120).
    """
    start: Lsn | None = None
    for this, following in zip_longest(spans, spans[1:]):
        if start is None:
            start = this.start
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
    """Return the payload of a slot 0: the history as JSON, then the WAL adopted from the tail of the previous epoch.

    The JSON includes the membership if a store was ever replaced, and the earlier parts if there are any. Each of these
    changes the structure of the JSON, and so do a successor and heirs, so that a program version without support for
    them rejects the log. A version without support for the window ignores it.
    """
    shape: object = _rows(history)
    optional: dict[str, object] = {}
    if membership.generation:
        optional["membership"] = encode_membership(membership)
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
    """Return the history and the adopted WAL that the payload of a slot 0 contains. Raises Damaged."""
    decoded = _decode_json(payload)
    return decoded.history, payload[_LENGTH.size + decoded.length :]


def earlier_parts(start: LogObject) -> tuple[EarlierPart, ...]:
    """Return the parts of the log before the part to which this slot 0 belongs, oldest first. Raises Damaged."""
    return _decode_json(start.payload).earlier


def membership_of(start: LogObject) -> Membership:
    """Return the membership (the voting stores) of the epoch that starts with this slot 0. Raises Damaged."""
    membership = _decode_json(start.payload).membership
    return INITIAL_MEMBERSHIP if membership is None else decode_membership(membership)


def heirs_of(start: LogObject) -> Heirs:
    """Return the heirs (heirs.py) that this slot 0 names, oldest first. Raises Damaged."""
    try:
        _, found = _unpack(start.payload)
        if not isinstance(found, dict):  # the plain shape, a list of spans
            return ()
        return tuple(Heir(**each) for each in found.get("heirs", ()))
    except (struct.error, ValueError, TypeError) as error:
        raise Damaged("the heirs in slot 0 are invalid") from error


def window_of(start: LogObject) -> int:
    """Return how many slots may be unsettled at once in the epoch that starts with this slot 0. Raises Damaged."""
    try:
        _, found = _unpack_log(start.payload)
        if not isinstance(found, dict):  # the plain shape, a list of spans
            return WINDOW
        return int(found.get("window", WINDOW))
    except (struct.error, ValueError, TypeError, KeyError) as error:
        raise Damaged("the window in slot 0 is invalid") from error


def _unpack_log(payload: bytes) -> tuple[int, Any]:
    """Return the length of the JSON in a slot 0, and the part of it that describes the log, without the heirs."""
    length, found = _unpack(payload)
    if isinstance(found, dict) and "heirs" in found:
        return length, found["log"]
    return length, found


def _unpack(payload: bytes) -> tuple[int, Any]:
    """Return the length in bytes and the parsed value of the JSON at the beginning of a slot 0's payload."""
    (length,) = _LENGTH.unpack_from(payload)
    return length, json.loads(payload[_LENGTH.size : _LENGTH.size + length])


def _rows(spans: History) -> list[list[int]]:
    """Convert spans to the lists of five numbers that the JSON of slot 0 stores."""
    return [[s.epoch, s.last_slot, s.timeline, s.start, s.end] for s in spans]


def _part_row(part: EarlierPart) -> list[object]:
    """Convert an earlier part of the log to the list that the JSON of slot 0 stores. A successor is a fifth element."""
    row: list[object] = [part.ended_by, part.ended, part.reason, _rows(part.spans)]
    if part.successor:
        row.append(part.successor)
    return row


def _part_of_row(row: Any) -> EarlierPart:
    """Convert a list that `_part_row` made back to an earlier part of the log."""
    ended_by, ended, reason, spans, *successor = row
    return EarlierPart(_spans(spans), ended_by, ended, reason, *successor)


def _spans(rows: Any) -> History:
    """Convert the lists of five numbers in the JSON of slot 0 back to spans."""
    return tuple(Span(e, s, t, Lsn(start), Lsn(end)) for e, s, t, start, end in rows)


class _StartJson(NamedTuple):
    """The JSON at the beginning of the payload of a slot 0, without the heirs and the window."""

    length: int  # in bytes; the adopted WAL follows
    history: History
    membership: Any  # the argument for `decode_membership`; None if no store was ever replaced
    earlier: tuple[EarlierPart, ...]


def _decode_json(payload: bytes) -> _StartJson:
    """Decode the JSON in the payload of a slot 0, in any of the shapes that `encode_start` writes. Raises Damaged."""
    try:
        length, found = _unpack_log(payload)
        if not isinstance(found, dict):
            return _StartJson(length, _spans(found), None, ())
        if "earlier" not in found:
            return _StartJson(length, _spans(found["history"]), found["membership"], ())
        earlier = tuple(_part_of_row(row) for row in found["earlier"])
        return _StartJson(length, _spans(found["spans"]), found.get("membership"), earlier)
    except (struct.error, ValueError, TypeError, KeyError) as error:
        raise Damaged("the history in slot 0 is invalid") from error


def wal_of(entry: LogObject) -> bytes:
    """Return the WAL that an entry or a slot 0 holds: the bytes [start, end) of its header."""
    if entry.header.kind is ObjectKind.START:
        return decode_start(entry.payload)[1]
    return entry.payload
