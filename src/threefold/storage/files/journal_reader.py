"""Reads the journal of a set: the entries that count, in order.

Each start of an agent is a *run*, whose entries are in consecutive slots. Slot 0 says which run it follows, and how
many slots of that run count. Its writer has sealed all earlier runs before (journal_writer.py), so these slots include
every confirmed entry. The newest run with an entry in slot 0 is the *head*. It ends before its first slot without an
entry: a confirmed entry is on two stores, as are all before it, and any two stores include one of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.files import set_keys
from threefold.storage.files.set_objects import JournalEntry, decode_slot
from threefold.storage.files.set_stores import SetStores

WINDOW: Final = 8  # a writer sends a slot only when the one this far before it is on two stores
_PARALLEL: Final = 16
_LONG_RUN: Final = 256  # slots; a shorter read saves the requests that find its limit


class JournalSlot(NamedTuple):
    """A position in the journal that counts, with its entry. ``entry`` is None if it is lost on all stores."""

    run: int
    slot: int
    entry: JournalEntry | None


class RewoundError(Exception):
    """A new run counts fewer slots than the reader has used, so it has to read everything again."""


async def copies_of(stores: SetStores, run: int, slot: int, wanted: int = 1) -> list[JournalEntry]:
    """Read the entry in a slot until ``wanted`` stores have returned it, and return the copies that were found.

    The list is empty if the slot is empty or sealed. Raises Unavailable or Damaged.
    """
    key = set_keys.slot_key(stores.name, run, slot)
    found = await stores.copies(key, decode_slot, counts=lambda each: isinstance(each, JournalEntry), wanted=wanted)
    return [each for each in found if isinstance(each, JournalEntry)]


async def read_journal(stores: SetStores, run: int, count: int, *, thorough: bool) -> AsyncIterator[JournalSlot]:
    """Yield the slots of the journal that count, in order, beginning after the first ``count`` slots of ``run``.

    With ``thorough``, the reader also looks for entries beyond a lost one at the end. Without it, RewoundError is
    raised if a newer run counts fewer than ``count`` slots of ``run``. Also raises Unavailable or Damaged.
    """
    spans = await _spans(stores, run)
    counted = spans.get(run, 0)
    if not thorough and counted is not None and counted < count:
        raise RewoundError
    for number, end in sorted(spans.items()):
        first = count if number == run else 0
        if end is None:
            slots = _read_head(stores, number, first, thorough=thorough)
        else:
            slots = _read_slots(stores, number, first, end)
        async for each in slots:
            yield each


async def _read_head(stores: SetStores, run: int, first: int, *, thorough: bool) -> AsyncIterator[JournalSlot]:
    """Yield the slots of the newest run from ``first`` on: at least those that were confirmed when the read began.

    A busy agent can append faster than this reads. So a long read finds a slot ahead that is still empty, and stops
    there at the latest. The agent confirms in order, so it had confirmed no entry from that slot on. A faster reader
    would have had the same result, and no caller can rely on more: an entry can follow any read.
    """
    long_at = first + _LONG_RUN
    limit: int | None = None
    while True:
        async with aclosing(_read_slots(stores, run, first, None)) as slots:
            async for each in slots:
                if limit is not None and each.slot >= limit:
                    return
                yield each
                first = each.slot + 1
                if limit is None and first == long_at:
                    # The search begins after the listed slots, so that a lost entry cannot pass for the end.
                    limit = await _empty_slot_after(stores, run, max([first, *await _listed_slots(stores, run)]))
        if not thorough:
            return
        # The run seems to end here, but all stores may have lost this slot.
        known = await _known_end(stores, run, first)
        if known <= first:
            return
        if limit is None:
            limit = await _empty_slot_after(stores, run, known)
        async for each in _read_slots(stores, run, first, known):
            yield each
        first = known


async def _empty_slot_after(stores: SetStores, run: int, slot: int) -> int:
    """Find a later slot without an entry. The search asks by key, and doubles its steps to overtake any agent."""
    step = 2 * WINDOW
    while True:
        with suppress(Damaged):  # a damaged copy may be that of a confirmed entry
            if not await copies_of(stores, run, slot + step):
                return slot + step
        step *= 2


async def _spans(stores: SetStores, first: int) -> dict[int, int | None]:
    """Return the runs from ``first`` on that count, each with its number of slots, or with None for the head.

    The search follows each run's slot 0 backwards. For example, if slot 0 of run 7 says that it follows 40 slots of run
    5, the result for ``first`` = 5 is {7: None, 5: 40}.
    """
    spans: dict[int, int | None] = {}
    run: int = await stores.newest(set_keys.RUNS, first)
    end: int | None = None
    while run > first:
        if opening := await copies_of(stores, run, 0):
            spans[run] = end
            run, end = opening[0].follows
        elif spans:
            raise Damaged(
                f"{set_keys.slot_key(stores.name, run, 0)} is lost on all stores",
                hint="`threefold store scrub` repairs it if a store that is away has a copy",
            )
        else:
            run -= 1
    return spans | {run: end} if run == first > 0 else spans


async def _read_slots(stores: SetStores, run: int, first: int, end: int | None) -> AsyncGenerator[JournalSlot, None]:
    """Yield the slots of a run from ``first`` to before ``end``, reading several at a time.

    If ``end`` is None, the slots end before the first one that is empty or sealed. A damaged slot is yielded as lost.
    """

    async def read(slot: int) -> JournalSlot:
        """Read one slot. If it has only damaged copies, note that and return it without an entry."""
        try:
            return JournalSlot(run, slot, next(iter(await copies_of(stores, run, slot)), None))
        except UnknownMasterKey:
            raise
        except Damaged:
            damaged.add(slot)
            return JournalSlot(run, slot, None)

    damaged: set[int] = set()
    parallel = 1  # most readers of the head find nothing new
    while end is None or first < end:
        slots = range(first, min(first + parallel, end or first + parallel))
        tasks = [asyncio.create_task(read(slot)) for slot in slots]
        try:
            for task in tasks:
                found = await task
                if found.entry is None and end is None and found.slot not in damaged:
                    return
                yield found
        finally:
            await cancel_and_wait(*tasks)
        first = slots.stop
        parallel = min(2 * parallel, _PARALLEL)


async def _listed_slots(stores: SetStores, run: int) -> list[int]:
    prefix, _, _ = set_keys.slot_key(stores.name, run, 0).rpartition("/")
    return [key.index for key in map(set_keys.parse, await stores.listed(prefix)) if key]


async def _known_end(stores: SetStores, run: int, first: int) -> int:
    """Find out whether a run continues beyond the empty slot ``first``, and return how many slots it is known to have.

    The last listed entry after that slot says how many slots were on two stores. Without such an entry, the result is
    ``first``.
    """
    later_slots = [slot for slot in await _listed_slots(stores, run) if slot > first]
    for slot in sorted(later_slots, reverse=True):
        if found := await copies_of(stores, run, slot):
            return found[0].settled
    return first
