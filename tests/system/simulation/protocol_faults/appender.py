"""Deliberate faults of the appender: it acknowledges, writes segments or bundles too early."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from tests.system.simulation.protocol_faults.patching import patched
from threefold.storage.quorum import appender, bundled_slots
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.bundles import Bundler
from threefold.storage.quorum.constants import WIDE_WINDOW
from threefold.storage.quorum.dispatcher import Dispatcher
from threefold.storage.quorum.object_keys import bundled_slot_keys
from threefold.storage.quorum.send_queue import QueuedObject
from threefold.storage.quorum.short_bundles import ShortBundle


def acknowledges_after_one_store() -> Any:
    return patched(QueuedObject, "is_settled", lambda _: property(lambda item: len(item.on) >= 1))


def acknowledges_out_of_order() -> Any:
    def make(stored: Any) -> Any:
        def store_and_acknowledge(self: Any, store: str, queue: Any, item: Any) -> None:
            ours = item in self._unsettled
            stored(self, store, queue, item)
            if ours and item.is_settled:
                self.settled = max(self.settled, item.end)

        return store_and_acknowledge

    return patched(appender.Appender, "_stored", make)


def counts_a_copy_that_waits_for_its_batch() -> Any:
    def make(spread: Any) -> Any:
        def spread_and_count(self: Dispatcher, item: Any) -> None:
            spread(self, item)
            if self.third.store:
                item.on.add(self.third.store)

        return spread_and_count

    return patched(Dispatcher, "add", make)


def counts_the_resting_store() -> Any:
    def make(add: Any) -> Any:
        def add_and_count(self: Dispatcher, item: Any) -> None:
            add(self, item)
            if item in self._held:
                item.on.add(self.resting.store)

        return add_and_count

    return patched(Dispatcher, "add", make)


def counts_a_short_bundle() -> Any:
    """A resting store that has to take part gets a bundle instead of each slot, and that counts as a copy.

    The readers are those of an earlier build, which do not look into a bundle for an empty slot.
    """

    def wake_with_a_bundle(self: Dispatcher, store: str) -> None:
        self.bundler.closed += [ShortBundle(store, [entry]) for entry in self._held]
        self._held.clear()

    def make(stored: Any) -> Any:
        def store_and_count(self: Appender, store: str, queue: Any, item: Any) -> None:
            for entry in self._unsettled:
                if entry.key in bundled_slot_keys([item.key]):
                    entry.on.add(store)
            stored(self, store, queue, item)

        return store_and_count

    @contextmanager
    def both() -> Iterator[None]:
        with (
            patched(Appender, "_stored", make),
            patch.object(Dispatcher, "_wake", wake_with_a_bundle),
            patch.object(bundled_slots, "_doubted_slots", lambda *_: []),
        ):
            yield

    return both()


def writes_segments_ahead() -> Any:
    """Begins the next segment when this one is on a single store."""

    def make(stored: Any) -> Any:
        def store_and_continue(self: Any, store: str, queue: Any, item: Any) -> None:
            stored(self, store, queue, item)
            if self._segment is not None and self._segment[0] is item:
                self.covered = (self._segment[1].next_epoch, self._segment[1].next_slot)
                self._segment = None

        return store_and_continue

    return patched(appender.Appender, "_stored", make)


def exceeds_the_declared_window() -> Any:
    return patch.object(appender, "window_of", lambda _: WIDE_WINDOW)


def waits_for_damaged_entries() -> Any:
    return patched(Appender, "_check_blocked", lambda _: lambda self, item: None)


def bundles_unsettled_entries() -> Any:
    """Bundles an entry as soon as it is created. Readers trust bundles."""
    feed = Bundler.feed

    def make(cut: Any) -> Any:
        def cut_and_bundle(self: Appender, now: float) -> Any:
            entries = cut(self, now)
            for item in entries:
                if bundle := feed(self._bundler, item.slot, item.body):
                    self._bundles.append((self._epoch, *bundle))
            return entries

        return cut_and_bundle

    @contextmanager
    def both() -> Iterator[None]:
        with patched(Appender, "_cut_entries", make), patch.object(Bundler, "feed", lambda *_: None):
            yield

    return both()
