"""Reads and verifies the copies of one object and repairs them as repair_plan.py allows. Used by scrub and repair.

A damaged copy is replaced in these steps:

1. Read the object again from two other stores, and verify both copies.
2. Read the damaged copy again. It must be damaged again, because the first read may have been corrupted in transit.
3. Delete it. It must then be absent: if the store keeps it, for example under a retention lock, that is reported.
4. Create the good copy.

If the process stops after step 3, a copy is missing. The next repair or a running `threefold protect` creates it.

An empty slot is no defect if the store has its entry in a short bundle (`BundledCopies`). A bundle counts only after it
was read and verified. So the entries of a damaged one are repaired in their slots.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.kernel.majority import QUORUM
from threefold.kernel.network.rate_limit import RateLimit
from threefold.storage.files import set_objects
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.bundles import entries_in
from threefold.storage.quorum.degraded import DEGRADED
from threefold.storage.quorum.documents import open_document
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.stores.confirm import KeyTaken, Stored, create_confirmed
from threefold.storage.stores.copy_order import create_in_background
from threefold.storage.stores.store import ABSENT, Gone, Locked, ObjectStore, Unknown, Unreadable, list_keys
from threefold.storage.terms import BUNDLE_PERIOD_S
from threefold.storage.verification import verify_object
from threefold.upkeep.prune.merged_listing import ListedCopies
from threefold.upkeep.scrub.repair_plan import (
    CopyState,
    LogFacts,
    ObjectCopy,
    RepairPlan,
    document_sources,
    is_file_slot,
    plan_repair,
    prefix_of,
    slot_sources,
)

_ARRIVES_WITHIN_S: Final = BUNDLE_PERIOD_S + 2.0

_Position = tuple[int, int]  # epoch and slot

NO_SOURCE: Final = "no store returns an intact copy at the moment"
_TRIES: Final = 3
_PAUSE_S: Final = 0.2
_LARGE_BYTES: Final = 64 * 1024
_MAX_CONSECUTIVE_FAILURES: Final = 4  # then the store is not queried again in this run
_MAY_DIFFER: Final = (object_keys.WAL, DEGRADED)  # two writers can store equivalent copies with other bytes


class BundledCopies:
    """The short bundles of the stores, for entries that were settled before this object was made."""

    def __init__(self, stores: Mapping[str, ObjectStore], codec: Codec, clock: Clock) -> None:
        self._stores = stores
        self._scope = Scope(tuple(stores), codec.fork(), "")
        self._clock = clock
        self._complete_at = clock.monotonic() + _ARRIVES_WITHIN_S
        self._listings: dict[str, dict[_Position, range]] = {}  # by store: the slots of each entry's bundle
        self._complete: set[str] = set()  # the stores that were listed after their last bundle was due
        self._read: set[tuple[str, str]] = set()  # store and key
        self._bodies: dict[tuple[str, _Position], bytes] = {}
        self._turn = asyncio.Lock()

    async def body_of(self, store: str, at: _Position) -> bytes | None:
        """Return an entry from an intact bundle of ``store``, or None. Waits for one that the leader still collects."""
        async with self._turn:
            if store not in self._listings:
                await self._list(store)
            if self._listings[store] and at not in self._listings[store] and store not in self._complete:
                await self._clock.sleep(max(self._complete_at - self._clock.monotonic(), 0.0))
                await self._list(store)
                self._complete.add(store)
            if (slots := self._listings[store].get(at)) is not None:
                await self._load(store, at[0], slots)
            return self._bodies.get((store, at))

    async def _list(self, store: str) -> None:
        """List a store's short bundles. If that fails, its entries are copied into their slots, which does no harm."""
        keys = await list_keys(self._stores[store], object_keys.BUNDLES) or ()
        bundles = filter(None, map(object_keys.short_bundle_of, keys))
        self._listings[store] = {(epoch, slot): slots for epoch, slots in bundles for slot in slots}

    async def _load(self, store: str, epoch: int, slots: range) -> None:
        """Read and verify a bundle once, and keep its entries."""
        key = object_keys.short_bundle_key(epoch, slots)
        if (store, key) not in self._read:
            self._read.add((store, key))
            entries = entries_in(self._scope, epoch, slots.start, slots, await self._stores[store].read(key))
            self._bodies.update(((store, entry.position), entry.body) for entry in entries)


@dataclass(frozen=True, slots=True)
class Defect:
    """A defect of one store's copy. ``store`` is empty if no store has an intact copy."""

    store: str
    key: str
    what: str  # missing, damaged, unknown, lost
    why: str  # what is wrong and, if the copy was not repaired, why not
    mended: bool = False


class Repairer:
    """Repairs objects. Each call handles one object; calls may run concurrently."""

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        codec: Codec,
        clock: Clock,
        pace: RateLimit,
        *,
        segment_bytes: int = object_keys.SEGMENT_BYTES,
        replaced: Collection[str] = (),
    ) -> None:
        """Prepare to verify and repair copies on ``stores``, at the rate that ``pace`` allows.

        ``replaced`` names the wrapped keys that newer ones replace. They are not restored.
        """
        self._stores = stores
        self._keyring = keyring
        self._codec = codec
        self._segment_bytes = segment_bytes
        self._replaced = frozenset(replaced)
        self._clock = clock
        self._pace = pace
        self._bundled = BundledCopies(stores, codec, clock)
        self.away: dict[str, str] = {}  # stores that are not queried again, with the reason
        self._consecutive_failures = dict.fromkeys(stores, 0)  # consecutive requests without an answer
        self.read_bytes = dict.fromkeys(stores, 0)
        self.read_objects = dict.fromkeys(stores, 0)

    async def read_copies(self, seen: ListedCopies, *, first: int = 0) -> dict[str, ObjectCopy]:
        """Read and verify each store's copy of an object, with one body in memory at a time.

        ``first`` is the index of the store that is read first.
        """
        names = list(self._stores)
        known: dict[bytes, bool] = {}  # digest of a verified body → whether it is a log entry
        copies = {}
        for name in [*names[first % len(names) :], *names[: first % len(names)]]:
            copies[name] = await self._copy(name, seen, known)
        return {name: copies[name] for name in names}

    async def repair(
        self, seen: ListedCopies, log: LogFacts | None, *, only: str | None = None, first: int = 0
    ) -> list[Defect]:
        """Verify all copies of an object, repair those that can be repaired safely, and return the defects.

        ``only`` names the one store that may be changed; None allows all.
        """
        copies, decision = await self._plan(seen, log, first)
        if decision.fine or await self._has_third_copy_in_bundle(seen.key, copies, decision):
            return []
        key = seen.key
        findings = []
        good = [name for name, copy in copies.items() if copy.state is CopyState.WHOLE]
        if prefix_of(key) == object_keys.LOG and log is not None and log.counts(*_position(key)):
            good = [name for name in good if copies[name].entry]
        elif prefix_of(key) == object_keys.DOCUMENTS:
            good = document_sources(copies)
        elif is_file_slot(key):
            good = slot_sources(copies)
        if decision.lost:
            states = ", ".join(f"{copy.state.value} on {name}" for name, copy in copies.items())
            findings.append(Defect("", key, "lost", states))
        findings += [
            Defect(name, key, "unknown", copies[name].why) for name in decision.unknown if name not in self.away
        ]
        for name in decision.missing:
            why = decision.why.get(name, "")
            if name in decision.copy_to and _may_change(only, name):
                why = await self._create_copy(key, name, good)
                good = [*good, name] if not why else good
                findings.append(Defect(name, key, "missing", why, mended=not why))
            elif _may_change(only, name):
                findings.append(Defect(name, key, "missing", why))
        for name in decision.damaged:
            findings += await self._damaged(key, name, copies[name], good, decision, only)
        return findings

    async def _plan(
        self, seen: ListedCopies, log: LogFacts | None, first: int
    ) -> tuple[dict[str, ObjectCopy], RepairPlan]:
        """Read the copies of an object, and decide how to repair them. An entry in a short bundle is not lost."""
        copies = await self.read_copies(seen, first=first)
        decision = plan_repair(seen.key, copies, log, replaced=seen.key in self._replaced)
        if decision.lost and await self._unbundle(seen.key, decision.missing):
            copies = await self.read_copies(seen)
            decision = plan_repair(seen.key, copies, log)
        return copies, decision

    async def _has_third_copy_in_bundle(self, key: str, copies: Mapping[str, ObjectCopy], decision: RepairPlan) -> bool:
        """Decide whether two stores have an entry in its slot, and the third one has it in a short bundle."""
        lacks_only_one_copy = len(decision.copy_to) == 1 and not decision.damaged and not decision.unknown
        if prefix_of(key) != object_keys.LOG or not lacks_only_one_copy:
            return False
        is_on_two = sum(copy.entry for copy in copies.values()) >= QUORUM
        return is_on_two and await self._bundled.body_of(decision.copy_to[0], _position(key)) is not None

    async def _unbundle(self, key: str, stores: Iterable[str]) -> bool:
        """Put an entry that no slot has intact from a short bundle into its slot. Returns whether that was possible."""
        if prefix_of(key) != object_keys.LOG:
            return False
        for name in stores:
            if (body := await self._bundled.body_of(name, _position(key))) is not None:
                return isinstance(await create_confirmed(self._stores[name], key, body), Stored)
        return False

    async def _damaged(
        self, key: str, name: str, copy: ObjectCopy, good: list[str], decision: RepairPlan, only: str | None
    ) -> list[Defect]:
        """Replace the damaged copy on the store ``name`` if the plan allows it, and return the defect to report.

        The result is empty if ``only`` names another store.
        """
        if not _may_change(only, name):
            return []
        if name in decision.replace:
            obstacle = await self._replace(key, name, [each for each in good if each != name])
            is_repaired = not obstacle
        else:
            obstacle = decision.why.get(name, "")
            is_repaired = False
        detail = f"{copy.why}; {obstacle}" if obstacle else copy.why
        return [Defect(name, key, "damaged", detail, mended=is_repaired)]

    async def _copy(self, name: str, seen: ListedCopies, known: dict[bytes, bool]) -> ObjectCopy:
        """Read the copy on the store ``name``, and classify it as intact, damaged, absent or unknown.

        A store that repeatedly fails to answer is added to ``away``, and is not queried again.
        """
        if name in self.away:
            return ObjectCopy(CopyState.UNKNOWN, why=self.away[name])
        body = await self._read(name, seen)
        silent = isinstance(body, Unknown) and not isinstance(body, Unreadable)
        if silent:
            self._consecutive_failures[name] += 1
        else:
            self._consecutive_failures[name] = 0
        if isinstance(body, Unknown) and self._consecutive_failures[name] >= _MAX_CONSECUTIVE_FAILURES:
            self.away[name] = body.reason
        if body is ABSENT:
            return ObjectCopy(CopyState.ABSENT)
        listed = seen.sizes.get(name, 0)
        if isinstance(body, Unreadable):
            return ObjectCopy(CopyState.DAMAGED, listed, why=f"the store reports damage: {body.reason}")
        if not isinstance(body, bytes):
            return ObjectCopy(CopyState.UNKNOWN, why=body.reason if isinstance(body, Unknown) else "")
        self.read_objects[name] += 1
        # In a thread: verifying 16 MiB takes a while, and would block the other reads.
        return await asyncio.to_thread(self._verified, seen.key, body, known)

    def _verified(self, key: str, body: bytes, known: dict[bytes, bool]) -> ObjectCopy:
        """Verify the bytes of a copy, and describe it as intact or damaged.

        ``known`` caches the verified digests, so that equal copies are verified once.
        """
        try:
            digest = self._digest(key, body)
            if digest not in known:
                known[digest] = self._check(key, body)
        except Damaged as damage:
            return ObjectCopy(CopyState.DAMAGED, len(body), why=damage.message)
        return ObjectCopy(CopyState.WHOLE, len(body), digest, known[digest])

    def _digest(self, key: str, body: bytes) -> bytes:
        """Return a digest that is equal for equivalent copies of an object. Raises Damaged.

        A document is decrypted first, because two writers may have encrypted it with two nonces.
        """
        is_document = prefix_of(key) == object_keys.DOCUMENTS
        content = open_document(key, self._keyring, body) if is_document else body
        return sha256(content).digest()

    def _check(self, key: str, body: bytes) -> bool:
        """Verify the object. Returns whether it is an entry of the log or of the files' journal. Raises Damaged."""
        codec = self._codec.fork()  # a codec is not thread-safe
        found = verify_object(key, body, self._keyring, codec, segment_bytes=self._segment_bytes)
        if is_file_slot(key):
            return not set_objects.is_seal(key, body, self._keyring)
        return found is not None and not found.is_seal

    async def _read(self, name: str, seen: ListedCopies) -> bytes | Gone | Unknown:
        """Read an object from the store ``name`` with retries, and count its bytes against the rate limit."""
        answer: bytes | Gone | Unknown = Unknown("not requested")
        for attempt in range(_TRIES):
            answer = await self._stores[name].read(seen.key)
            if not isinstance(answer, Unknown):
                break
            if not isinstance(answer, Unreadable) and seen.sizes.get(name, 0) > _LARGE_BYTES:
                answer = await self._find_damage(name, seen.key, 0, seen.sizes[name]) or answer
            if isinstance(answer, Unreadable):
                break
            if attempt + 1 < _TRIES:
                await self._clock.sleep(_PAUSE_S * (1 + attempt))
        size = len(answer) if isinstance(answer, bytes) else 0
        self.read_bytes[name] += size
        await self._pace.passed(name, size)
        return answer

    async def _find_damage(self, name: str, key: str, start: int, end: int) -> Unreadable | None:
        """Find out by bisection whether a large object that cannot be read to its end is damaged on the store.

        A server that meets a bad block in the middle of a response has already sent the status. It can report the
        damage only if the bad block is the first one requested.
        """
        while end - start > 1:
            middle = (start + end) // 2
            answer = await self._stores[name].read(key, start=start, length=middle - start)
            await self._pace.passed(name, middle - start)
            if isinstance(answer, Unreadable):
                return answer
            if isinstance(answer, bytes) and len(answer) == middle - start:
                start = middle
            else:
                end = middle
        answer = await self._stores[name].read(key, start=start, length=end - start)
        return answer if isinstance(answer, Unreadable) else None

    async def _read_intact(self, key: str, sources: Iterable[str], wanted: int) -> list[bytes]:
        """Read up to ``wanted`` intact copies from ``sources``."""
        found: list[bytes] = []
        for name in sources:
            if len(found) == wanted:
                break
            body = await self._read(name, ListedCopies(key, {}))
            if isinstance(body, bytes) and await asyncio.to_thread(self._is_intact, key, body):
                found.append(body)
        return found

    def _is_intact(self, key: str, body: bytes) -> bool:
        """Decide whether ``body`` passes the verification for an object under ``key``."""
        try:
            self._check(key, body)
        except Damaged:
            return False
        return True

    async def _create_copy(self, key: str, name: str, sources: Iterable[str]) -> str:
        """Create a missing copy. Returns why it failed, or "" if the copy is there."""
        bodies = await self._read_intact(key, sources, 1)
        return await self._create(key, name, bodies[0]) if bodies else NO_SOURCE

    async def _create(self, key: str, name: str, body: bytes) -> str:
        """Write ``body`` to the store ``name``. Return why that failed, or "" if an intact copy is there."""
        answer: Stored | KeyTaken | Unknown = Unknown("not requested")
        for attempt in range(_TRIES):
            answer = await create_in_background(self._stores[name], key, body)
            if not isinstance(answer, Unknown):
                break
            if attempt + 1 < _TRIES:
                await self._clock.sleep(_PAUSE_S * (1 + attempt))
        await self._pace.passed(name, len(body))
        if isinstance(answer, Unknown):
            return f"could not create the copy: {answer.reason}"
        if isinstance(answer, KeyTaken) and not await asyncio.to_thread(self._is_intact, key, answer.existing):
            return "another object with this key exists there, and is damaged too"
        return ""  # our copy, or an intact object of another process: a take-over's seal, a leader's equivalent segment

    async def _replace(self, key: str, name: str, sources: list[str]) -> str:
        """Replace a damaged copy. Returns why it failed, or "" if the good copy is there."""
        bodies = await self._read_intact(key, sources, QUORUM)
        if len(bodies) < QUORUM or (
            prefix_of(key) not in _MAY_DIFFER and len({self._digest(key, each) for each in bodies}) > 1
        ):
            return "fewer than two other stores return an intact copy at the moment"
        second_read = await self._read(name, ListedCopies(key, {name: len(bodies[0])}))
        if second_read is ABSENT:
            return await self._create(key, name, bodies[0])
        if isinstance(second_read, Unknown) and not isinstance(second_read, Unreadable):
            return f"the damaged copy could not be read again: {second_read.reason}"
        # A wrapped key is only compared with the other two copies: it cannot be opened without the passphrase.
        opens = (
            prefix_of(key) != "keys"
            and isinstance(second_read, bytes)
            and await asyncio.to_thread(self._is_intact, key, second_read)
        )
        if second_read == bodies[0] or opens:
            return "the copy is intact when read again: the first read was corrupted in transit"
        answer = await self._stores[name].delete([key])
        if isinstance(answer, Locked):
            return f"it is under a retention lock until {answer.until:%Y-%m-%d %H:%M} UTC: scrub again after that"
        if isinstance(answer, Unknown):
            return f"the store did not delete it ({answer.reason}): it may be under a retention lock"
        if await self._stores[name].read(key, length=1) is not ABSENT:
            return "the store confirmed the delete but still has the copy: it may be under a retention lock"
        return await self._create(key, name, bodies[0])


def _may_change(only: str | None, name: str) -> bool:
    """Decide whether a repair that is limited to the store ``only`` (None: no limit) may change ``name``."""
    return only is None or only == name


def _position(key: str) -> tuple[int, int]:
    """Return the epoch and the slot that a key in log/ names."""
    _, epoch, slot = key.split("/")
    return int(epoch, 16), int(slot, 16)
