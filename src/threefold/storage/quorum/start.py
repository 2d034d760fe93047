"""Starts an epoch by writing its slot 0. Pure.

When that slot is on two stores, no lower epoch acknowledges anything beyond the end that it records.

Slot 0 contains the history, the WAL adopted from the tail of the previous epoch, and the timeline of this epoch. An
epoch writes one timeline only: a new timeline needs a new epoch, which starts at the fork.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from threefold.kernel.errors import Fenced, Refused
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.constants import QUORUM, WINDOW
from threefold.storage.quorum.heirs import Heirs
from threefold.storage.quorum.history import EarlierPart, History, Span, encode_start, heirs_of
from threefold.storage.quorum.log_parts import part_of, timeline_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, check_step
from threefold.storage.quorum.objects import Header, LogObject, ObjectKind
from threefold.storage.quorum.requests import Pause, Procedure
from threefold.storage.quorum.segments import RETRY_PAUSE_S
from threefold.storage.quorum.slot_view import Scope, SlotView, put


@dataclass(frozen=True, slots=True)
class EpochOpening:
    """The contents of the slot 0 with which an epoch starts.

    ``history`` lists the earlier epochs, and ``wal`` is the WAL [start, start + len(wal)) of ``timeline``.
    ``membership`` applies from this epoch on. ``earlier`` are the parts of the log before this one, and ``heirs`` the
    replicas of catch-ups (heirs.py). ``window`` is the maximum number of unsettled slots in this epoch.
    """

    history: History
    timeline: int
    start: Lsn
    wal: bytes
    membership: Membership = INITIAL_MEMBERSHIP
    earlier: tuple[EarlierPart, ...] = ()
    heirs: Heirs = ()
    window: int = WINDOW

    @property
    def end(self) -> Lsn:
        """Return the LSN after the WAL in slot 0, at which the epoch's first entry will begin."""
        return Lsn(self.start + len(self.wal))


def opening(found: LogState | None, timeline: int, at: Lsn) -> EpochOpening:
    """Return the contents of the slot 0 that continues the log ``found`` on ``timeline``, or begins a new log.

    ``at`` is the fork of a new timeline, or the first byte of a new log (``found`` is None). On the log's own timeline,
    ``at`` is ignored, and slot 0 repeats the WAL of the log's tail.

    Raises ValueError if the timeline is new and the log has a tail. In that case an epoch of the old timeline must
    first bring the tail to two stores.
    """
    if found is None:
        return EpochOpening((), timeline, at, b"")
    repeated = found.membership, found.earlier, found.heirs
    if timeline == found.timeline:
        return EpochOpening(found.spans, timeline, found.placed, found.tail_bytes(), *repeated)
    if found.tail or at > found.placed:
        raise ValueError("a new timeline requires that the old one is on two stores up to the fork")
    return EpochOpening(found.spans, timeline, at, b"", *repeated)


def opening_of_part(
    found: LogState, epoch: int, timeline: int, at: Lsn, *, ended: str, reason: str, successor: int = 0
) -> EpochOpening:
    """Return the contents of the slot 0 with which ``epoch`` starts a new part of the log, at the LSN ``at``.

    ``timeline`` is the line of the new part (log_parts.py). The keyword arguments are stored with the previous part, as
    an `EarlierPart`.

    Raises ValueError if the previous part has a tail: another epoch must first bring it to two stores.
    """
    if found.tail or not found.spans or part_of(timeline) <= part_of(found.timeline):
        raise ValueError("a new part requires that the previous one is completely on two stores")
    before = EarlierPart(found.spans, epoch, ended, reason, successor)
    # Heirs bar timelines by their numbers, and those of the new part may begin lower.
    higher = not successor and all(each.timeline < timeline_of(timeline) for each in found.heirs)
    heirs = found.heirs if higher else ()
    return EpochOpening(
        history=(),
        timeline=timeline,
        start=at,
        wal=b"",
        membership=found.membership,
        earlier=(*found.earlier, before),
        heirs=heirs,
    )


def log_after_start(found: LogState, first: LogObject) -> LogState:
    """Return the state of the log after `start` has written the slot 0 ``first``, without reading the stores again.

    ``found`` is the log before. ``first`` must continue it on the same timeline, and so contains its tail.
    """
    header = first.header
    spans = (*found.spans, Span(header.epoch, 0, header.timeline, header.start, header.end))
    recent = (*found.recent[: len(found.recent) - len(found.tail)], first)
    return replace(found, spans=spans, placed=header.end, recent=recent, tail=(), heirs=heirs_of(first))


def start(scope: Scope, epoch: int, begin: EpochOpening) -> Procedure[LogObject]:
    """Start ``epoch`` by putting its slot 0 on two stores, and return that object.

    Raises Fenced if the slot has a seal or another writer's slot 0.

    With a change of membership, ``scope.stores`` are the two remaining stores. Slot 0 must not be on a third store: a
    reader could find it there, although a seal on a remaining store has prevented the epoch from starting.
    """
    check_step(scope.stores, scope.membership, begin.membership)
    header = Header(
        kind=ObjectKind.START,
        epoch=epoch,
        slot=0,
        writer=scope.writer,
        timeline=begin.timeline,
        start=begin.start,
        end=begin.end,
    )
    payload = encode_start(begin.history, begin.wal, begin.membership, begin.earlier, begin.heirs, window=begin.window)
    ours = scope.codec.encode(header, payload)
    view = SlotView(epoch, 0)
    retry = False
    while len(view.copies) < QUORUM:
        lacking = [store for store in scope.stores if store not in view.copies]
        try:
            yield from put(scope, view, ours.body, lacking, wait_for_all=retry)
        except Refused:
            raise Fenced(f"another protection service started epoch {epoch}") from None
        has_other_entry = view.entry is not None and view.entry.digest != ours.digest
        if view.seals or has_other_entry:
            raise Fenced(f"epoch {epoch} was ended by another protection service before it started")
        retry = True
        if len(view.copies) < QUORUM:
            yield Pause(RETRY_PAUSE_S)
    return ours
