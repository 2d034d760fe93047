"""One set's objects on the stores: reads that count copies, creates on two stores, claims, and verified chunks.

An object is absent only if two stores say so and none shows a copy (invariant 7). Listings are hints (invariant 2). A
store that has lost its data lacks the log's ``format`` object until it is filled again, and its "absent" does not
count.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, Final, Generic, TypeVar

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import nonce_from
from threefold.kernel.errors import Damaged, TooFewStores, Unavailable, UnknownMasterKey
from threefold.kernel.majority import QUORUM
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.storage.files import set_keys, set_objects
from threefold.storage.files.set_objects import ChunkPlace
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.stores.confirm import KeyTaken, Stored
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.copy_order import OrderedCopies, are_arriving
from threefold.storage.stores.downlink import CopyReads
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.reads import Reader
from threefold.storage.stores.store import (
    Gone,
    ObjectStore,
    Unknown,
    Unreadable,
    damage_without_quorum,
    hangs,
    list_keys,
)
from threefold.storage.stores.strays import is_stray
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.pack import PackOpener
from threefold.storage.vault.uploads import ThirdCopies, Uploads

Content = Callable[[ChunkPlace, bytes], bytes]  # returns the chunk with a place and a name; raises Damaged

T = TypeVar("T")

TIMEOUT_S: Final = 60.0
_FIRST_READ_BYTES: Final = 4096
_READ_BYTES: Final = 8 * 2**20
_PAUSES_S: Final = (0.05, 2.0)
_LISTING_PAUSES_S: Final = (0.1, 0.2, 0.4, 0.8, 1.6)
_STRAY_WAIT_S: Final = 5.0  # for the answers that show whether a listed key is a stray file
_ABSENCE_GRACE_S: Final = 0.5  # the third store may have the only copy of an entry that was never confirmed
_PRESENCE_GRACE_S: Final = 0.05  # cancelling a request costs its connection
_STAGGER_S: Final = 2.0
_THIRD_COPY_S: Final = 10.0  # a third copy is given up when its store has failed for this long
_HINT: Final = "two of the three stores are needed: see `threefold status`"


class ChunkOpener:
    """Opens chunks with the keys of a keyring. Thread-safe."""

    def __init__(self, keyring: Keyring) -> None:
        self._opener = PackOpener(keyring)
        self._namer = ChunkNamer(keyring)

    def open(self, name: bytes, place: ChunkPlace, stored: bytes | memoryview) -> bytes:
        """Decrypt and decompress a chunk, and check it against its name. Raises Damaged."""
        plain = self._opener.chunk(name, place.location, stored)
        if not self._namer.is_named(plain, name):
            raise Damaged(f"the content of a chunk in {place.key} does not match its name")
        return plain

    def content_of(self, data: bytes | memoryview, offset: int) -> Content:
        """Return a function that opens the chunks in ``data``, which is the part of a pack from ``offset`` on."""
        view = memoryview(data)
        return lambda place, name: self.open(name, place, view[place.offset - offset :][: place.stored])


@dataclass(slots=True)
class ObjectCopies(Generic[T]):
    """What the stores hold under one key. A store that is in none of the fields is unknown."""

    valid: dict[str, T] = field(default_factory=dict)
    absent: set[str] = field(default_factory=set)
    damaged: dict[str, Damaged] = field(default_factory=dict)

    @property
    def answered(self) -> set[str]:
        """Return the stores whose state is known: they have a valid copy, a damaged copy, or none."""
        return {*self.valid, *self.absent, *self.damaged}

    def damage(self, key: str) -> Damaged:
        """Return the error for a key without a valid copy: its master key is unknown, or its copies are damaged."""
        cause = max(self.damaged.values(), key=lambda damage: isinstance(damage, UnknownMasterKey))
        if isinstance(cause, UnknownMasterKey):
            return cause
        return Damaged(f"{key} is damaged on {' and '.join(sorted(self.damaged))} ({cause.message})", hint=cause.hint)


async def _always_members() -> None:
    """Accept the stores without a check. This is the default for `SetStores.still_members`."""
    return


class SetStores:
    """Reads and creates the objects of the set of files ``name``, and counts the stores' answers.

    ``still_members`` raises if a store was replaced, so that other stores count instead of these. ``prompt`` names
    the stores that must not get the files of a commit later than the others.
    """

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        name: str,
        *,
        note: Callable[[str], None] = lambda _: None,
        still_members: Callable[[], Awaitable[None]] = _always_members,
        prompt: Collection[str] = (),
    ) -> None:
        """Prepare access to the set ``name`` without sending a request. ``note`` gets messages for the user."""
        self.stores = stores
        self.keyring = keyring
        self.clock = clock
        self.name = name
        self.note = note
        self.still_members = still_members
        self.prompt = prompt
        self.reader = Reader(stores, clock, note)
        self.opener = ChunkOpener(keyring)
        self.decisive = min(QUORUM, len(stores))
        self.claimed: dict[str, int] = {}  # by kind: the last result of `claim`
        self._newest: dict[str, int] = {}
        self._third_copies = ThirdCopies()

    def another(self) -> SetStores:
        """Return a second instance for the same set and stores, for a caller that calls `close` at another time."""
        return SetStores(
            self.stores,
            self.keyring,
            self.clock,
            self.name,
            note=self.note,
            still_members=self.still_members,
            prompt=self.prompt,
        )

    def nonce(self) -> bytes:
        """Return a new random nonce for encrypting an object."""
        return nonce_from(self.clock.new_id())

    # --- reading ---

    async def copies(
        self,
        key: str,
        decode: Callable[[str, bytes, Keyring], T],
        *,
        counts: Callable[[T], bool] = lambda _: True,
        wanted: int = 1,
    ) -> list[T]:
        """Read the header of the object ``key`` from the stores, and return the decoded copies; none if it is absent.

        The read waits for ``wanted`` copies, but may return fewer or more. A valid copy that ``counts`` rejects is
        treated like an absent one. Raises Unavailable if too few stores answer, and Damaged if damaged copies leave the
        result open.
        """
        found: ObjectCopies[T] = ObjectCopies()
        until = self.clock.monotonic() + TIMEOUT_S
        pause = _PAUSES_S[0]

        def counting() -> list[T]:
            """Return the valid copies found so far that the caller's ``counts`` accepts."""
            return list(filter(counts, found.valid.values()))

        def grace() -> float | None:
            """Return how many more seconds to wait for the other stores, or None while the answers are too few."""
            if len(counting()) >= wanted:
                return _PRESENCE_GRACE_S
            if len(found.valid) + len(found.absent) >= self.decisive:
                return _ABSENCE_GRACE_S
            return None

        while True:
            await self._ask(key, decode, found, grace)
            seems_absent = not counting() and grace() is not None
            is_decisive = await self._is_decisive(found) if seems_absent else False
            if counting() or is_decisive:
                return counting()
            if is_decisive is not None and len(found.answered) == len(self.stores):
                raise found.damage(key)
            if self.clock.monotonic() + pause > until:
                if found.damaged:
                    raise Unavailable(damage_without_quorum(key, found.damaged), hint=_HINT)
                raise TooFewStores(f"too few stores answer whether {key} exists", hint=_HINT)
            await self.clock.sleep(pause)
            pause = min(2 * pause, _PAUSES_S[1])

    async def _is_decisive(self, found: ObjectCopies[T]) -> bool | None:
        """Decide whether the answers prove that no copy that counts exists: all stores have answered, or enough voters.

        A store that lacks the log's ``format`` object is no voter, because it may have lost its data. Next to a damaged
        copy, only voters count: the second copy of a confirmed object may have been on the emptied store.
        Returns None if it is unknown whether enough stores vote.
        """
        if len(found.answered) == len(self.stores) and not found.damaged:
            return True
        formats = await asyncio.gather(*(self.stores[name].read(FORMAT, length=1) for name in found.absent))
        if len(found.valid) + sum(isinstance(each, bytes) for each in formats) >= self.decisive:
            return True
        return None if any(isinstance(each, Unknown) for each in formats) else False

    async def votes(self, store: ObjectStore) -> bool:
        """Find out whether a store votes: it returns the log's ``format`` object, which an emptied store lacks."""
        return isinstance(await store.read(FORMAT, length=1), bytes)

    async def _ask(
        self,
        key: str,
        decode: Callable[[str, bytes, Keyring], T],
        found: ObjectCopies[T],
        grace: Callable[[], float | None],
    ) -> None:
        """Read the header of ``key`` once from each store that has not answered yet, and record the answers.

        The answers go into ``found``. ``grace`` returns how long to wait for further ones, or None while they are too
        few.
        """
        reading: list[asyncio.Task[Any]] = []
        copies = CopyReads(len(self.stores))

        async def ask(name: str) -> None:
            """Read and decode one store's copy, and record it as valid, absent or damaged."""
            try:
                body = await _header(self.stores[name], key, reading, copies, lambda: grace() == _PRESENCE_GRACE_S)
                if isinstance(body, bytes):
                    found.valid[name] = decode(key, body, self.keyring)
                elif isinstance(body, Gone):
                    found.absent.add(name)
                elif isinstance(body, Unreadable):
                    found.damaged[name] = Damaged(body.reason)
            except Damaged as damage:
                found.damaged[name] = damage

        tasks = {asyncio.create_task(ask(name)): name for name in self.stores.keys() - found.answered}
        pending = set(tasks)
        try:
            while pending:
                wait = grace()
                if wait is not None and all(hangs(self.stores[tasks[task]]) for task in pending):
                    return
                timeout_s = TIMEOUT_S if wait is None else wait
                done, pending = await asyncio.wait(pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                ended = [task.result() for task in done]  # this raises an unexpected error of a task
                if ended:
                    continue
                is_arriving = wait is None and reading and CONNECTIONS.is_downloading()  # a long header on a slow line
                if not is_arriving:
                    return
        finally:
            copies.close()
            await cancel_and_wait(*pending)

    async def listed(self, prefix: str) -> set[str]:
        """Return the keys under ``prefix`` that any store lists. Raises Unavailable if too few stores list them."""
        return set(await _listed(self.stores, prefix, self.clock))

    async def newest(self, kind: str, known: int = 0) -> int:
        """Return the highest claimed number of a run or a manifest, depending on ``kind``, or 0 if there is none.

        Claims have no gaps, so the search reads upwards by key. It starts at ``known``, a number that is claimed, or
        else at what a listing shows.
        """
        if not known and kind not in self._newest:
            known = await self._highest_listed(kind)
        known = max(known, self._newest.get(kind, 0))
        while await self.copies(set_keys.numbered(kind, self.name, known + 1), set_objects.decode_slot):
            known += 1
        self._newest[kind] = known
        return known

    async def _highest_listed(self, kind: str) -> int:
        """Return the highest number of a run or a manifest in the listed keys of a kind, or 0.

        Numbers have no gaps. One that follows a gap may be that of a stray file (stores/strays.py).
        """
        listed = sorted(await self.listed(set_keys.prefix(kind, self.name)), reverse=True)
        numbers = {key: parsed.number for key in listed if (parsed := set_keys.parse(key))}
        count = len(set(numbers.values()))
        for key, number in numbers.items():
            if number <= count or not await self._is_foreign(key):
                return number
        return 0

    async def _is_foreign(self, key: str) -> bool:
        """Decide whether the stores that answer show a file under this key, but no object of any writer."""
        answers = await answers_before_deadline(self.stores, lambda store: store.read(key), _STRAY_WAIT_S)
        found = [each for each in answers.values() if isinstance(each, bytes | Unreadable)]
        is_on_one = len(found) == 1 and any(isinstance(each, Gone) for each in answers.values())
        return is_on_one and (isinstance(found[0], Unreadable) or self._is_no_object(key, found[0]))

    def _is_no_object(self, key: str, body: bytes) -> bool:
        """Decide whether these bytes are certainly no writer's object. One with an unknown master key may be."""
        try:
            set_objects.check_object(key, body, self.keyring)
        except Damaged as damage:
            return not isinstance(damage, UnknownMasterKey)
        return False

    async def chunks(self, wanted: Sequence[tuple[bytes, ChunkPlace]]) -> list[bytes]:
        """Read chunks of one object with one request, and return their verified content.

        ``wanted`` must be in the order of the offsets. Raises as `Reader.read` does.
        """
        first = wanted[0][1]
        last = wanted[-1][1]

        def opened(data: bytes) -> list[bytes]:
            """Verify and decrypt the wanted chunks in the range that one store has returned. Raises Damaged."""
            content = self.opener.content_of(data, first.offset)
            return [content(place, name) for name, place in wanted]

        length = last.offset + last.stored - first.offset
        try:
            return await self.reader.read(
                first.key, lambda data: asyncio.to_thread(opened, data), start=first.base + first.offset, length=length
            )
        except Damaged:
            if len(wanted) == 1:
                raise
        # Every copy has a damaged chunk, but perhaps a different one in each.
        return [(await self.chunks([one]))[0] for one in wanted]

    def open_chunk(self, name: bytes, place: ChunkPlace, stored: bytes) -> bytes:
        """Decrypt and decompress a chunk, and check it against its name. Thread-safe. Raises Damaged."""
        return self.opener.open(name, place, stored)

    # --- writing ---

    def slot_key(self, run: int, slot: int) -> str:
        """Return the key under which a new entry is stored."""
        return set_keys.slot_key(self.name, run, slot)

    def pack_key(self, pack: str) -> str:
        """Return the key under which a new pack is stored."""
        return set_keys.pack_key(self.name, pack)

    def uploads(self, *, awaited: bool) -> Uploads:
        """Return a new series of uploads for packs. ``awaited`` says that commits wait for them."""
        return Uploads(self.stores, self.clock, awaited=self._third_copies if awaited else None, prompt=self.prompt)

    async def unless_stalled(self, writing: Awaitable[T], seconds: float, *, awaited: bool = True) -> T:
        """Await a write. Raises TimeoutError if, after any multiple of ``seconds``, no bytes are arriving."""
        task = asyncio.ensure_future(writing)
        try:
            while True:
                await asyncio.wait([task], timeout=seconds)
                if task.done():
                    return task.result()
                if not are_arriving(self.stores.values(), awaited=awaited):
                    raise TimeoutError
        finally:
            await cancel_and_wait(task)

    async def create(
        self,
        key: str,
        body: bytes,
        decided: Callable[[Sequence[Stored | KeyTaken]], bool] | None = None,
        *,
        awaited: bool = True,
    ) -> list[Stored | KeyTaken]:
        """Create an object on all stores, retrying until two have answered definitely, and return the answers.

        The third copy continues in the background. If ``decided`` is given, it says instead when the answers are
        enough, and only stores that vote are written to. An object that is not ``awaited`` leaves the line to commits.

        Without ``decided``, one store's stray file under the key is no answer, so the other two stores decide. Only
        that wait has a time limit. It raises Unavailable.
        """
        voters = decided is not None
        copies = OrderedCopies(self.stores.values(), key, body, awaited=awaited, prompt=self.prompt)
        ended = asyncio.Event()
        tasks = {
            asyncio.create_task(self._create_on(store, copies, ended, voters)): name
            for name, store in self.stores.items()
        }
        pending = set(tasks)
        answers: list[Stored | KeyTaken] = []
        stray_on = ""

        def is_enough() -> bool:
            """Decide whether the answers so far end the wait."""
            if decided:
                return decided(answers)
            is_taken = any(isinstance(answer, KeyTaken) for answer in answers)
            return len(answers) >= QUORUM or (is_taken and bool(stray_on))

        try:
            while pending and not is_enough():
                timeout_s = TIMEOUT_S if stray_on else None
                done, pending = await asyncio.wait(pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    raise Unavailable(damage_without_quorum(key, [stray_on]), hint=_HINT)
                for task in done:
                    answer = task.result()
                    has_spare_store = not decided and not stray_on and len(self.stores) > QUORUM
                    if has_spare_store and isinstance(answer, KeyTaken) and self._is_no_object(key, answer.existing):
                        stray_on = tasks[task]
                    elif answer is not None:
                        answers.append(answer)
        except BaseException:
            await cancel_and_wait(*pending)
            raise
        ended.set()
        for task in pending:
            self._third_copies.keep(task, copies)
        return answers

    async def put(self, key: str, body: bytes, *, awaited: bool = True) -> bool:
        """Create an object on two stores, and return False if one of them has other bytes. Raises Unavailable."""
        try:
            answers = await self.unless_stalled(self.create(key, body, awaited=awaited), 2 * TIMEOUT_S, awaited=awaited)
            return all(isinstance(answer, Stored) for answer in answers)
        except TimeoutError:
            raise Unavailable(f"cannot store {key} on two stores", hint=_HINT) from None

    async def claim(self, kind: str) -> int:
        """Claim the number for a new run or manifest, depending on ``kind``, and return it.

        The number is above all that were claimed before, and no other writer gets it. Raises Unavailable.
        """
        number = await self.newest(kind)
        if not number and kind == set_keys.RUNS:
            number = await self._reclaim_runs()
        if number:  # its writer may have reached one store only, whose loss would leave a gap
            await self._put_marker(kind, number)
        while not await self._put_marker(kind, number := number + 1):
            await self.clock.sleep(_PAUSES_S[0] * self.clock.random())
        self.claimed[kind] = number
        return number

    async def close(self) -> None:
        """Give the unfinished third copies of created objects a moment to complete, and then cancel them."""
        await self._third_copies.close()

    async def _reclaim_runs(self) -> int:
        """Claim again the runs whose entries have outlived all claims, and return the highest, or 0.

        A new run with such a number would take the old entries for its own newest ones.
        """
        highest = await self._highest_listed(set_keys.JOURNAL)
        for number in range(highest, 0, -1):  # after an interruption, a listing shows the highest
            await self._put_marker(set_keys.RUNS, number)
        return highest

    async def _put_marker(self, kind: str, number: int) -> bool:
        """Try to create the claim of a number on two stores, and return False if another writer's claim is there."""
        key = set_keys.numbered(kind, self.name, number)
        return await self.put(key, set_objects.encode_marker(key, self.keyring, self.nonce()))

    async def _create_on(
        self, store: ObjectStore, copies: OrderedCopies, ended: asyncio.Event, if_voter: bool
    ) -> Stored | KeyTaken | None:
        """Create an object on one store, and retry until the answer is definite.

        With ``if_voter``, the create is sent only while the store votes. Once the caller's wait has ``ended``, a store
        that keeps failing is given up, and the result is None.
        """
        pause = _PAUSES_S[0]
        give_up_at = inf
        while self.clock.monotonic() < give_up_at:
            if not if_voter or await self.votes(store):
                answer = await copies.create_on(store)
                if not isinstance(answer, Unknown):
                    return answer
            if ended.is_set():
                give_up_at = min(give_up_at, self.clock.monotonic() + _THIRD_COPY_S)
            await self.clock.sleep(pause * (0.5 + self.clock.random()))
            pause = min(2 * pause, _PAUSES_S[1])
        return None


def read_groups(wanted: Sequence[tuple[bytes, ChunkPlace]]) -> Iterator[Sequence[tuple[bytes, ChunkPlace]]]:
    """Divide the chunks of one object into groups that are each read with one request.

    The groups are limited by their plain size, which can be far above the stored size.
    """
    first = size = 0
    for end, (_, place) in enumerate(wanted, 1):
        size += place.size
        if size >= _READ_BYTES or end == len(wanted):
            yield wanted[first:end]
            first = end
            size = 0


async def _header(
    store: ObjectStore, key: str, reading: list[asyncio.Task[Any]], copies: CopyReads, enough: Callable[[], bool]
) -> bytes | Gone | Unknown:
    """Read an object from one store up to the end of its header, without its pack. Raises Damaged.

    One copy of a long header is usually enough. So this function first waits a while for the other stores' tasks that
    are already ``reading`` one, and gives up if ``enough`` then returns True.
    """
    start = await store.read(key, length=_FIRST_READ_BYTES)
    if not isinstance(start, bytes):
        return start
    end = set_objects.header_end(key, start)
    if end <= len(start):
        return start
    earlier = reading[:]
    if (own_task := asyncio.current_task()) is not None:
        reading.append(own_task)
    if earlier:
        await asyncio.wait(earlier, timeout=_STAGGER_S)
    if enough():
        return Unknown("not needed")
    return await copies.read(store.name, key, partial(store.read, key, length=end))


async def stored_sets(stores: Mapping[str, ObjectStore], clock: Clock | None = None) -> list[str]:
    """Return the names of all sets of files in the stores. Raises Unavailable if too few stores list them."""
    listings = await _listed(stores, f"{set_keys.PREFIX}/{set_keys.RUNS}", clock)
    names: set[str] = set()
    for key, count in listings.most_common():
        parsed = set_keys.parse(key)
        if parsed and parsed.name not in names and (count > 1 or not await is_stray(stores.values(), key)):
            names.add(parsed.name)
    return sorted(names)


async def _listed(stores: Mapping[str, ObjectStore], prefix: str, clock: Clock | None) -> Counter[str]:
    """Count the stores that list each key under ``prefix``. Raises Unavailable if too few stores answer.

    With a ``clock``, a quick failure is retried: while one store is lost, a single 503 leaves too few.
    """
    if clock:
        until = clock.monotonic() + sum(_LISTING_PAUSES_S)
        for pause in _LISTING_PAUSES_S:
            try:
                return await _listed_once(stores, prefix)
            except Unavailable:
                if clock.monotonic() > until:
                    raise
            await clock.sleep(pause)
    return await _listed_once(stores, prefix)


async def _listed_once(stores: Mapping[str, ObjectStore], prefix: str) -> Counter[str]:
    """List ``prefix`` on all stores without a retry, and count each key. Raises Unavailable if too few answer."""
    pending = {asyncio.create_task(list_keys(store, prefix)) for store in stores.values()}
    listings: list[set[str]] = []
    decisive = min(QUORUM, len(stores))
    try:
        while pending:
            wait = TIMEOUT_S if len(listings) < decisive else _ABSENCE_GRACE_S
            done, pending = await asyncio.wait(pending, timeout=wait, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                break
            listings += [keys for task in done if (keys := task.result()) is not None]
    finally:
        await cancel_and_wait(*pending)
    if len(listings) < decisive:
        raise Unavailable("too few stores list the protected files", hint=_HINT)
    return Counter(key for keys in listings for key in keys)
