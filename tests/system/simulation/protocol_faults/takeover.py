"""Deliberate faults of the take-over: it accepts too little evidence, begins too early or skips a second check."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from tests.system.simulation.leader import Leader
from tests.system.simulation.protocol_faults.patching import patched
from threefold.storage.quorum import (
    history,
    leader_change,
    log_walk,
    object_keys,
    read_procedure,
    segments,
    slot_view,
    takeover,
    walked_entries,
)
from threefold.storage.quorum.constants import WINDOW
from threefold.storage.quorum.requests import FanOut, Pause, Read
from threefold.storage.quorum.start import opening
from threefold.storage.stores.store import Unknown


def reads_without_sealing() -> Any:
    return patch.object(
        takeover, "seal_or_adopt", lambda scope, view, **_: read_procedure.decide_by_reading(scope, view)
    )


def ignores_the_declared_window() -> Any:
    """As the released versions do."""
    return patch.object(takeover, "window_of", lambda _: WINDOW)


def treats_a_timeout_as_absent() -> Any:
    def make(learn: Any) -> Any:
        def learn_timeout(self: Any, codec: Any, store: str, answer: Any, *rest: Any) -> None:
            if isinstance(answer, Unknown):
                self.absent.add(store)
            learn(self, codec, store, answer, *rest)

        return learn_timeout

    return patched(slot_view.SlotView, "learn", make)


def begins_in_the_trimmed_range() -> Any:
    """Begins at slot 1 instead of after the newest segment, and takes a trimmed slot for the end of the log."""

    def make(newest_epoch: Any) -> Any:
        return lambda scope, head, _segment, *rest: newest_epoch(scope, head, None, *rest)

    return patched(log_walk, "_walk_newest_epoch", make)


@contextmanager
def ends_the_log_at_an_absent_slot() -> Iterator[None]:
    """Does not read the segments again before it decides where the log ends."""

    def walk(scope: Any, head: Any, judge: Any, barrier: Any = None, **_: Any) -> Any:
        start = head.entry
        spans, _ = history.decode_start(start.payload)
        while True:
            segment = yield from log_walk._newest(scope, spans, start.header.timeline, None, start.header.start)
            if segment is not None and segment.next_epoch > start.header.epoch:
                raise log_walk.SupersededError
            path = walked_entries.WalkedEntries()
            try:
                yield from walked_entries.take_up_to_head(scope, spans, head, segment, path)
                yield from log_walk._walk_newest_epoch(scope, start, segment, path, judge, barrier)
            except walked_entries.TrimmedError:
                yield Pause(0.2)
                continue
            return log_walk._log_state(spans, head, segment, path, scope.decisive)

    with patch.object(takeover, "walk", walk), patch.object(read_procedure, "walk", walk):
        yield


def reads_one_segment() -> Any:
    """Does not search for newer segments than the one that it knows."""

    def newest(scope: Any, timeline: int, known: Any, at: Any = None) -> Any:
        if known is not None:
            return known
        segment = None
        if at is not None:
            segment = yield from segments._segment(scope, timeline, segments.segment_of(scope, at))
        for number in [] if segment else (yield from segments._hints(scope, timeline)):
            segment = yield from segments._segment(scope, timeline, number)
            if segment is not None:
                break
        return segment

    return patch.object(log_walk, "newest_segment", newest)


def skips_the_second_comparison() -> Any:
    return patch.object(Leader, "_still_continues", lambda *_: True)


def continues_after_a_segment_on_one_store() -> Any:
    """The next leader continues after the newest segment without copying it to a second store."""

    def read_one_copy(scope: Any, timeline: int, number: int) -> Any:
        while True:
            answers = yield FanOut(
                tuple(Read(store, object_keys.segment_key(timeline, number)) for store in scope.stores)
            )
            for answer in answers.values():
                if (found := slot_view.decode_answer(scope.codec, answer)) is not None:
                    return found
            yield Pause(0.2)

    return patch.object(leader_change, "segment_on_two", read_one_copy)


def reads_a_lower_epoch_again() -> Any:
    """Searches for more entries of a lower epoch, although slot 0 of a higher one fixes its end."""

    def make(taken: Any) -> Any:
        def take_over(scope: Any, epoch: int) -> Any:
            found = yield from taken(scope, epoch)
            if found is None or len(found.spans) < 2:
                return found
            lower = found.spans[-2]
            (more,) = yield from slot_view.read_slots(scope, lower.epoch, [lower.last_slot + 1])
            if more.entry is None or more.entry.header.timeline != lower.timeline:
                return found
            longer = replace(lower, last_slot=lower.last_slot + 1, end=more.entry.header.end)
            return replace(found, spans=(*found.spans[:-2], longer, found.spans[-1]))

        return take_over

    return patched(leader_change, "take_over", make)


@contextmanager
def two_timelines_in_one_epoch() -> Iterator[None]:
    """Continues the timeline of a recovered primary in an epoch that began on the old timeline."""

    def open_on_old_timeline(self: Leader, found: Any) -> Any:
        if found is None or found.timeline == self.primary.timeline.number:
            return opening(found, self.primary.timeline.number, 1000), True
        self.mixes = self.primary.timeline.fork_from(self.run.checker.end_timeline(found))
        return opening(found, found.timeline, found.placed), True

    def make(pump: Any) -> Any:
        def pump_new_timeline(self: Leader) -> None:
            if self.appender is not None and getattr(self, "mixes", None) is not None:
                self.appender._first = replace(self.appender._first, timeline=self.primary.timeline.number)
                self.appender._cut, self.mixes = self.mixes, None
            pump(self)

        return pump_new_timeline

    with patch.object(Leader, "_opening", open_on_old_timeline), patched(Leader, "_pump", make):
        yield


def ends_the_log_at_one_damaged_copy() -> Any:
    """Does not wait for another store that may have an intact copy."""
    return patched(
        slot_view.SlotView, "may_be_sent_again", lambda _: lambda self, scope: self.entry is None and bool(self.damaged)
    )
