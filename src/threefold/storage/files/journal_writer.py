"""Begins a run of a set's journal, and appends entries to it.

A writer claims the next run, and then seals each earlier run that could still grow: it creates a seal in the first free
slot on two stores, so that no entry can ever be there on two. The earlier writer confirms an entry only when it and all
before it are on two stores. So the new writer has read every confirmed entry, and the earlier one confirms no other.

The last entries of the sealed run may be on one store only, and their slots on the others may hold seals. They may be
confirmed, if a store is lost. So slot 0 of the new run repeats them, with their content, and does not count their
slots.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count, groupby
from operator import itemgetter
from typing import Final

from threefold.kernel.errors import Damaged, Fenced, TooFewStores
from threefold.kernel.majority import QUORUM
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.files import set_keys, set_objects
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.journal_reader import WINDOW, JournalSlot, copies_of
from threefold.storage.files.pack_writer import Packer
from threefold.storage.files.set_objects import JournalEntry, JournalSummary
from threefold.storage.files.set_stores import TIMEOUT_S, SetStores, read_groups
from threefold.storage.stores.confirm import KeyTaken, Stored
from threefold.storage.vault.pack import compress
from threefold.storage.vault.uploads import Uploads

_AHEAD: Final = 8 * WINDOW


class JournalWriter:
    """Appends the entries of one run to a set's journal, and counts how many of them are on two stores.

    ``on_change`` is called when ``settled`` has grown or ``failure`` is set.
    """

    def __init__(self, stores: SetStores, run: int) -> None:
        """Prepare to append the journal entries of the agent's run number ``run``. Nothing is sent yet."""
        self.run = run
        self.sent = 0
        self.settled = 0  # this many slots are on two stores
        self.failure: BaseException | None = None
        self.on_change: Callable[[], None] = lambda: None
        self._stores = stores
        self._open: dict[int, asyncio.Task[None]] = {}
        self._stored: set[int] = set()
        self._changed = asyncio.Event()
        self._packs = 0
        self._packers: dict[Packer, int] = {}  # those in use, with the lowest count that their packs can have
        self._counting = threading.Lock()

    def packer(self, uploads: Uploads) -> Packer:
        """Return a packer for the content of one entry.

        Prune keeps the packer's packs until `append` or `discard` has been called with it.
        """
        clock = self._stores.clock

        def new_id() -> str:
            """Return the id for the run's next pack. Several threads may call this."""
            with self._counting:
                self._packs += 1
                return set_keys.new_pack_id(set_keys.BY_RUN, self.run, self._packs - 1, clock.new_id())

        packer = Packer(self._stores, uploads, new_id)
        self._packers[packer] = self._packs
        return packer

    def discard(self, packer: Packer) -> None:
        """Give up a packer, so that its packs are not kept from prune unless an entry names them."""
        self._packers.pop(packer, None)

    async def wait_for_room(self) -> None:
        """Wait until the next entry may be sent: fewer than `WINDOW` entries are unsettled. Raises Fenced."""
        await self.wait_for_slots(0)
        while self.sent - self.settled >= WINDOW:
            await self.wait_for_slots(self.settled + 1)

    async def wait_for_slots(self, slots: int) -> None:
        """Wait until the first ``slots`` slots of the run are on two stores. Raises Fenced."""
        while self.failure is None and self.settled < slots:
            self._changed.clear()
            await self._changed.wait()
        if self.failure is not None:
            raise self.failure

    def append(self, entry: JournalEntry, own_pack: bytes = b"", packer: Packer | None = None) -> int:
        """Begin to store an entry in the next slot, and return its size in bytes. Call `wait_for_room` first.

        ``own_pack`` is the content that is stored inside the entry. The entry's other packs must be on two stores
        already. ``packer`` is the one that made them, and is released.
        """
        if packer is not None:
            self.discard(packer)
        packs = min(self._packers.values(), default=self._packs)
        key = self._stores.slot_key(self.run, self.sent)
        entry = replace(entry, settled=self.settled, packs=packs)
        body = set_objects.encode_entry(entry, own_pack, key, self._stores.keyring, self._stores.nonce())
        self._open[self.sent] = asyncio.create_task(self._write(self.sent, key, body))
        self.sent += 1
        return len(body)

    async def close(self) -> None:
        """Cancel the writes of entries that are not on two stores yet."""
        await cancel_and_wait(*self._open.values())

    async def _write(self, slot: int, key: str, body: bytes) -> None:
        """Store one entry on two stores and advance `settled`, or set `failure` if its slot is taken."""
        try:
            if not all(isinstance(answer, Stored) for answer in await self._stores.create(key, body)):
                raise Fenced(f"another process has taken over the files of {self._stores.name}")
            self._stored.add(slot)
            while self.failure is None and self.settled in self._stored:
                self._stored.remove(self.settled)
                self.settled += 1
        except Exception as error:  # noqa: BLE001 - raised by `wait_for_room`
            self.failure = error
        del self._open[slot]
        self._changed.set()
        self.on_change()


async def begin_run(catalogue: Catalogue, opening: Callable[[JournalSummary, int], JournalEntry]) -> JournalWriter:
    """Take the journal over from any earlier agent, load the catalogue, and return the writer of the new run.

    ``opening`` returns the entry for slot 0, without content, given the catalogue's summary and the new run's number.
    It runs in another thread.

    Raises Fenced, Unavailable, Damaged, and what ``still_members`` raises.
    """
    stores = catalogue.stores
    writer = JournalWriter(stores, await stores.claim(set_keys.RUNS))
    await stores.still_members()
    try:
        await catalogue.load(for_writer=True)
        await _seal_earlier_runs(catalogue, writer.run)
        repeated, follows = await _weak_tail(catalogue)
        own = await asyncio.to_thread(opening, catalogue.summary, writer.run)
        async with stores.uploads(awaited=True) as uploads:
            packer = writer.packer(uploads)
            entry, pack = await _with_own_content(stores, packer, set_objects.joined([*repeated, own]))
            await uploads.finish()
        writer.append(replace(entry, follows=follows), pack, packer)
        await stores.unless_stalled(writer.wait_for_slots(1), TIMEOUT_S)
    except BaseException as error:
        await writer.close()
        if isinstance(error, TimeoutError):
            raise TooFewStores(f"too few stores answer to begin storing {stores.name}") from None
        raise
    catalogue.add(JournalSlot(writer.run, 0, replace(own, follows=follows)))
    return writer


async def fence(stores: SetStores) -> None:
    """End the newest run of a set's journal, so that its agent has to begin another before it stores anything.

    Raises as `begin_run` does.
    """
    catalogue = Catalogue(stores, chunks=False)
    try:
        await begin_run(catalogue, lambda *_: JournalEntry())
    finally:
        catalogue.close()
        await stores.close()


async def _seal_earlier_runs(catalogue: Catalogue, own: int) -> None:
    """Seal the end of the newest started run, and slot 0 of each later run below ``own``, so that none can grow.

    Afterwards the catalogue has every entry that an earlier writer can confirm. Raises Fenced if a higher run has
    started.
    """
    stores = catalogue.stores
    for attempt in count():
        head = catalogue.summary.run
        end = catalogue.summary.count
        if head > own:
            raise Fenced(f"another process has taken over the files of {stores.name}")
        slots = [(run, 0) for run in range(own - 1, head, -1)]
        if head:
            slots.append((head, end))
        for run, slot in slots:
            if not await _seal(stores, run, slot):
                break
        else:
            return
        if attempt:  # a busy writer is always ahead of us, and stops when it reaches this seal
            await _seal(stores, run, slot + attempt * _AHEAD)
        await catalogue.refresh(for_writer=True)


async def _seal(stores: SetStores, run: int, slot: int) -> bool:
    """Try to seal a slot, and return True once two stores have a seal there, or False if a store has an entry.

    Raises TimeoutError if too few stores answer.
    """
    key = set_keys.slot_key(stores.name, run, slot)

    def is_seal(answer: Stored | KeyTaken) -> bool | None:
        """Decide whether a store's answer shows a seal in the slot. Return None if the object there is damaged."""
        try:
            return isinstance(answer, Stored) or set_objects.is_seal(key, answer.existing, stores.keyring)
        except Damaged:
            return None

    def decided(answers: Sequence[Stored | KeyTaken]) -> bool:
        """Decide whether the answers settle the slot: two stores have a seal, or one has an entry."""
        found = list(map(is_seal, answers))
        return found.count(True) >= QUORUM or False in found

    async with asyncio.timeout(TIMEOUT_S):
        answers = await stores.create(key, set_objects.encode_marker(key, stores.keyring, stores.nonce()), decided)
    return list(map(is_seal, answers)).count(True) >= QUORUM


async def _weak_tail(catalogue: Catalogue) -> tuple[list[JournalEntry], tuple[int, int]]:
    """Return the last entries of the journal that the new run has to repeat, and the place that it follows.

    These are the entries from the first one that is not on two stores. The place is the run, and the number of its
    slots, before them. For example, if slot 11 of run 4 is on one store and slot 12 is the last, both are returned with
    (4, 11).
    """
    tail = [(each, each.entry) for each in catalogue.tail if each.entry]
    for at, (each, entry) in enumerate(tail):
        copies = await copies_of(catalogue.stores, each.run, each.slot, QUORUM)
        if len(copies) < QUORUM:
            # Before slot 0 comes the place that its own run follows.
            follows = (each.run, each.slot) if each.slot else entry.follows
            return [repeated for _, repeated in tail[at:]], follows
    return [], (catalogue.summary.run, catalogue.summary.count)


async def _with_own_content(stores: SetStores, packer: Packer, entry: JournalEntry) -> tuple[JournalEntry, bytes]:
    """Copy all chunks of a repeated entry into ``packer``, and return the entry with the copies, and its own pack.

    Chunks in packs are copied, too: a manifest may cover the original entry, and have replaced those packs.
    """
    rows = set_objects.unpack_rows(entry.chunks)
    for _, own in groupby(rows, itemgetter(1)):
        for group in read_groups([(row[0], set_objects.place_of(entry.containers, *row[1:])) for row in own]):
            for (name, _), plain in zip(group, await stores.chunks(group), strict=True):
                packer.add(name, len(plain), compress(plain))
                await packer.upload_full()
    return await packer.entry(entry)
