"""Simulates primaries that cannot continue the log, and leaders that then begin new parts of it.

A primary jumps ahead, is set earlier, or has other bytes. The tested decisions are production code: `fence`,
`opening_of_part`, `start`, `resume`, `read_log`, `read_part`. Whether a primary continues the log is known to the
simulation, as in the other worlds. Leaders crash at every point, several primaries run at the same time, and old ones
return. Some leaders skip the first read of the log and begin a part although another leader is alive. Production never
does that, but safety must not depend on it.

Invariant: everything that an epoch acknowledged is in one part of the log, byte for byte, for any two stores.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import replace
from typing import Any

from tests.system.simulation.checker import Checker
from tests.system.simulation.final_checks import FinalPrimary
from tests.system.simulation.leader import Leader
from tests.system.simulation.plan import Plan
from tests.system.simulation.run import Run
from tests.system.simulation.wal import ORIGIN, Primary, Timeline
from tests.system.simulation.world import World
from threefold.kernel.errors import Fenced
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import read_procedure, start
from threefold.storage.quorum.history import EarlierPart, Span, decode_start, earlier_parts
from threefold.storage.quorum.history import History as Spans
from threefold.storage.quorum.log_parts import line_of, part_of, timeline_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import ObjectKind
from threefold.storage.quorum.slot_view import Scope


class DivergedPrimary(Primary):
    """A primary that has its WAL from ``wal_start`` on only."""

    wal_start = 0

    def continues(self, timeline: Timeline, end: Lsn) -> bool:
        return end >= self.wal_start and super().continues(timeline, end)


class PartLeader(Leader):
    """A leader that begins a new part if its primary does not continue the log."""

    spans: Spans = ()  # the epochs of its own part: what it may trim
    epoch_timeline: Timeline  # the timeline that its epoch writes
    _begins_part = False

    def _continues(self, found: LogState | None) -> bool:
        if found is None:
            self._begins_part = False
            return True
        timeline, own = self.run.checker.end_timeline(found), self.primary.timeline
        # A fork before the start of the part would skip bytes. Two histories of the same timeline number are no fork.
        min_fork = found.end if own.number == timeline.number else found.start
        fork = own.fork_from(timeline)
        differs = own is not timeline and fork is not None and fork < min_fork
        self._begins_part = differs or not self.primary.continues(timeline, found.end)
        others = any(other.appender for other in self.run.live_leaders() if other is not self)
        if self._begins_part and self.reads_first and others and not isinstance(self.primary, FinalPrimary):
            raise Fenced("another leader is alive")
        return True

    def _opening(self, found: LogState | None) -> tuple[start.EpochOpening, bool]:
        number = timeline_of(self.primary.timeline.number)
        if found is None:
            begin, last = start.opening(None, number, Lsn(ORIGIN)), True
        elif self._begins_part:
            begin, last = self._opening_of_part(found, number)
        else:
            begin, last = self._opening_of_old_part(found, number)
        self.spans = begin.history
        self.epoch_timeline = self.primary.timeline if last or found is None else self.run.checker.end_timeline(found)
        return begin, last

    def _opening_of_part(self, found: LogState, number: int) -> tuple[start.EpochOpening, bool]:
        if found.tail:
            return start.opening(found, found.timeline, found.placed), False
        rng, primary = self.world.rng, self.primary
        at = rng.choice([primary.flushed, *(end for end in primary.timeline.record_ends if self._has_wal_at(end))])
        line = line_of(part_of(found.timeline) + 1, number)
        self.world.note(f"{self.name} begins part {part_of(line)} at {at}")
        self.run.new_parts += 1
        successor = self.epoch if self.epoch % 2 else 0  # the primary of every other epoch was upgraded
        self.run.checker.successors[self.epoch] = successor
        return start.opening_of_part(found, self.epoch, line, Lsn(at), ended="", reason="", successor=successor), True

    def _has_wal_at(self, at: int) -> bool:
        return max(getattr(self.primary, "wal_start", 0), ORIGIN) <= at <= self.primary.flushed

    def _opening_of_old_part(self, found: LogState, number: int) -> tuple[start.EpochOpening, bool]:
        timeline, line = self.primary.timeline, line_of(part_of(found.timeline), number)
        if line == found.timeline:
            return start.opening(found, line, found.placed), True
        fork = timeline.fork_from(self.run.checker.end_timeline(found))
        if found.tail or fork > found.placed:
            begin = start.opening(found, found.timeline, found.placed)
            more = timeline.bytes(begin.end, fork) if fork > begin.end else b""
            return replace(begin, wal=begin.wal + more), False
        return start.opening(found, line, Lsn(fork)), True


class PartChecker(Checker):
    """Checks that a part of the log holds everything that each epoch acknowledged."""

    def __init__(self, world: World, codec: Any) -> None:
        super().__init__(world, codec)
        self._acknowledged: dict[int, tuple[Timeline, int]] = {}  # by epoch
        # The newest epoch whose slot 0 was on two stores, and the epochs of each part according to it.
        self._parts: tuple[int, list[Spans]] = 0, []
        self.successors: dict[int, int] = {}  # by the epoch that began a part

    def on_epoch_start(self, epoch: int, number: int, leader: Leader) -> None:
        assert isinstance(leader, PartLeader)
        self._timelines[epoch] = leader.epoch_timeline

    def end_timeline(self, found: LogState) -> Timeline:
        epoch = max([span.epoch for span in found.spans[-1:]] + [entry.header.epoch for entry in found.recent[-1:]])
        timeline = self._timelines[epoch]
        if timeline_of(timeline.number) != timeline_of(found.timeline):
            self._fail(f"2 one history: epoch {epoch} is listed on {found.timeline}, but wrote {timeline}")
        return timeline

    def on_acknowledged(self, leader: Leader, lsn: Lsn) -> None:
        self.acks += 1
        timeline = leader.primary.timeline
        if lsn > ORIGIN:  # an epoch that wrote nothing may be in no part
            self._acknowledged[leader.epoch] = (
                timeline,
                max(self._acknowledged.get(leader.epoch, (timeline, 0))[1], lsn),
            )
        self.world.note(f"{leader.name} acknowledges {int(lsn)}")
        epoch, parts = self._parts
        if leader.epoch < epoch and timeline.last_record_end(lsn) > self._held_until(parts, leader.epoch):
            self._fail(f"3 fenced: epoch {leader.epoch} acknowledged {int(lsn)} although epoch {epoch} began")

    def acknowledged_so_far(self) -> Any:
        return dict(self._acknowledged)

    def verify(
        self, scope: Scope, found: LogState, acked: Any, process: str, *, last_segments: int | None = None
    ) -> Generator[Any, Any, Timeline]:
        parts = [part.spans for part in found.earlier]
        tail = () if found.end == found.placed else (Span(1 << 62, 0, found.timeline, found.placed, found.end),)
        newest = (*found.spans, *tail)
        in_tail = self._in_tail(found)
        for epoch, (timeline, lsn) in acked.items():
            if timeline.last_record_end(lsn) > self._held_until([*parts, newest], epoch) and epoch not in in_tail:
                self._fail(f"1 durable: {process} finds epoch {epoch} in no part up to {lsn} of {timeline}")
        timeline = self.end_timeline(found)
        yield from self._same_bytes(scope, found, process, last_segments)
        if last_segments is None or self.world.rng.random() < 0.3:
            for part in found.earlier if found.spans else ():  # without spans, the newest part may not have begun
                old = yield from read_procedure.read_part(scope, part.number)
                if old is None or (old.spans, old.end) != (part.spans, part.end):
                    self._fail(f"2 one history: {process} reads a part {part.number} that differs from slot 0")
                yield from self._same_bytes(scope, old, process, last_segments)
        return timeline

    def _in_tail(self, found: LogState) -> set[int]:
        """Returns the epochs of the unsettled entries: the newest epoch may be known by its entries alone."""
        return {entry.header.epoch for entry in found.tail}

    def _same_bytes(self, scope: Scope, found: LogState, process: str, last_segments: int | None) -> Any:
        """Compares a part with the WAL of its last timeline and with everything that its epochs acknowledged."""
        if any(part.successor != self.successors[part.ended_by] for part in found.earlier):
            self._fail(f"2 one history: {process} reads another system identifier than the part began with")
        timeline = self.end_timeline(found)
        begin = int(found.start)
        if last_segments is not None and found.segment is not None:
            begin = max(begin, (found.segment.number - last_segments + 1) * scope.segment_bytes)
        data = yield from self._rebuild(scope, found, begin)
        if data is None:
            return
        if data != timeline.bytes(begin, found.end):
            self._fail(
                f"2 one history: {process} reads part {part_of(found.timeline)} with other bytes than {timeline}"
            )
        for epoch, (other, lsn) in self._acknowledged.items():
            end = other.last_record_end(lsn)
            holds = any(span.epoch == epoch for span in found.spans) and begin < end <= found.end
            if holds and data[: end - begin] != other.bytes(begin, end):
                self._fail(f"1 durable: {process} reads other bytes than epoch {epoch} acknowledged")

    @staticmethod
    def _held_until(parts: list[Spans], epoch: int) -> int:
        """Returns the LSN up to which the part that contains ``epoch`` holds the bytes of its timeline, or -1."""
        for spans in parts:
            later = [span for span in spans if span.epoch >= epoch]
            if later and later[0].epoch == epoch:
                end = int(later[0].end)
                for span in later[1:]:
                    if span.timeline != later[0].timeline:
                        return max(end, int(span.start))
                    end = int(span.end)
                return end
        return -1

    def _slot_zero(self, store: str, body: bytes) -> None:
        super()._slot_zero(store, body)
        entry = self.codec.open(body)
        header = entry.header
        if header.kind is not ObjectKind.START or len(self._slot_zero_on[header.epoch]) != 2:
            return
        earlier: tuple[EarlierPart, ...] = earlier_parts(entry)
        for span in (span for part in earlier for span in part.spans):
            before = self._ends.setdefault(span.epoch, (span.last_slot, span.end))
            if before != (span.last_slot, span.end):
                self._fail(f"2 one history: epoch {span.epoch} ends at {before}, and at {span.last_slot, span.end}")
        if header.epoch > self._parts[0]:
            own = Span(header.epoch, 0, header.timeline, header.start, header.end)
            parts = [part.spans for part in earlier]
            self._parts = header.epoch, [*parts, (*decode_start(entry.payload)[0], own)]


class PartsRun(Run):
    """A run in which primaries stop continuing the log."""

    def __init__(self, seed: object, plan: Callable[[World], Plan], *, verbose: bool = False) -> None:
        super().__init__(seed, plan, verbose=verbose)
        self.world.observers.clear()
        self.world.deletion_checks.clear()
        self.checker = PartChecker(self.world, self.codec)
        self.new_parts = 0

    def start_leader(self, primary: Primary, *, reads_first: bool, next_membership: Any = None) -> Leader:
        leader = PartLeader(
            self, self.name("leader"), primary, reads_first=reads_first, next_membership=next_membership
        )
        self.leaders.append(leader)
        return leader

    def _supervise(self) -> None:
        if self.world.rng.random() < 0.3:
            self._replace_primary()
        super()._supervise()

    def _replace_primary(self) -> None:
        """Replaces a primary by one that does not continue the log. The old one and its leader may keep running."""
        rng = self.world.rng
        live_primaries = [primary for primary in self.primaries if primary.alive]
        if not live_primaries:
            return
        old = rng.choice(live_primaries)
        if rng.random() < 0.7:
            old.alive = False
        name = f"{old.timeline.name}-{self.name('break')}"
        if rng.random() < 0.4:
            new = DivergedPrimary(old.timeline, old.flushed)
            for _ in range(3):
                new.write(rng)
            new.wal_start = new.flushed
        else:
            earlier = rng.choice([end for end in old.timeline.record_ends if end <= old.flushed][-12:])
            new = DivergedPrimary(Timeline(name, old.timeline.number, old.timeline, earlier), earlier)
        self.world.note(
            f"{old.timeline} at {old.flushed} is replaced: {new.timeline} at {new.flushed}, from {new.wal_start}"
        )
        self.primaries.append(new)
        self.start_leader(new, reads_first=rng.random() > self.plan.skip_read)
