"""Marks and delete intents: prune announces in the stores what it is going to delete.

    prune/{id}             a *mark*: object keys that are no longer needed. It is created once, and deleted when all
                           these objects are deleted or needed again. If some are needed again and others still have to
                           wait, a new mark with the same time replaces it.
    prune/{id}.{run}-now   a *delete intent* (`Marks.intents`): the keys of a mark that one run is deleting. That run
                           deletes it together with the mark; another run may delete it only when it is a day old.

Both are on two stores before prune acts on them. They allow a prune and a new snapshot that reuses chunks to run at the
same time, without clocks or locks:

- Prune puts the delete intent on two stores, *then* lists the snapshots, then deletes the objects that none of them
  needs.
- A snapshot puts its manifest on two stores, *then* reads the delete intents. If one of them contains an object that
  the snapshot needs, the manifest is deleted again.

Each side reads two stores, so it finds what the other side wrote to two stores before. Either prune finds the manifest
and keeps its packs and its log, or the snapshot finds the delete intent. So a snapshot that is reported as taken has
all its packs, and the log from its start on, however long it took (snapshot/needed_log.py). A run deletes for at most
twelve hours, and checks before every delete request that its delete intent still exists. So clocks that differ by less
than that, or a suspended machine, can affect at most the one request in flight.

Marks are written a grace period earlier, which makes conflicts rare: new snapshots do not reuse chunks in marked packs
(`Vault.known_chunks`). A marked pack may still be needed, by a snapshot that started before the mark and finishes
later. So filling and scrub treat marked packs like all others. They ignore objects with a delete intent, so that an
object that was deleted on one store is not copied back from another. If it is copied back because they read the delete
intents too early, the next prune marks it again.

A pin uses the same order as a snapshot (upkeep/prune/pinning.py). It also has a *barrier* under this prefix: an object
that earlier builds take for an unreadable delete intent. Their prune knows no pins, and then refuses to run.

`Vault.endangered` (chunk_store.py) checks whether a new snapshot may lack objects because of a prune. The manifest of a
snapshot that has lost this race is withdrawn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Protocol

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import Damaged
from threefold.kernel.majority import QUORUM, STORES
from threefold.kernel.parsing.json_records import Mandatory, NotStored, from_json
from threefold.storage.stores.store import ABSENT, Gone, ObjectStore, Unknown, list_keys
from threefold.storage.stores.strays import is_stray
from threefold.storage.vault.presence import Presence

PREFIX: Final = "prune"
_INTENT_SUFFIX: Final = "-now"
_BARRIER_SUFFIX: Final = f".pinned-snapshot-needs-a-newer-threefold{_INTENT_SUFFIX}"
_FORMAT: Final = DocumentFormat("prune", compressed=True)
_MAX_ATTEMPTS: Final = 3

_RETRY_PAUSES_S: Final = (0.5, 2.0, 8.0)


@dataclass(frozen=True, slots=True)
class Mark:
    """A mark or a delete intent: prune's record of the object keys that were not needed at the time ``at``.

    ``kept`` names the snapshots that the policy kept at that time. ``sentence`` is the id of the prune run if this is a
    delete intent, and is empty for a mark. ``boot`` identifies the writer's monotonic clock, which showed ``uptime_s``.
    """

    id: NotStored[str]
    at: datetime
    keys: frozenset[str]
    kept: Mandatory[tuple[str, ...]] = ()
    sentence: NotStored[str] = ""
    boot: str = ""
    uptime_s: float = 0.0

    @property
    def key(self) -> str:
        """Return the object key under which this mark or delete intent is stored."""
        if self.sentence:
            return f"{PREFIX}/{self.id}.{self.sentence}{_INTENT_SUFFIX}"
        return f"{PREFIX}/{self.id}"


@dataclass(slots=True)
class Marks:
    """All marks and delete intents in the stores. ``listed`` names the stores that returned a complete listing."""

    marks: list[Mark] = field(default_factory=list)
    intents: list[Mark] = field(default_factory=list)  # the delete intents
    unreadable: list[str] = field(default_factory=list)  # object keys whose copies are all damaged
    silent: list[str] = field(default_factory=list)  # object keys without a valid copy, while a store did not answer
    listed: frozenset[str] = frozenset()
    barriers: dict[str, set[str]] = field(default_factory=dict)  # object key → the stores that list it

    def marked_keys(self) -> frozenset[str]:
        """Return the keys of all objects that prune plans to delete: those in any mark or delete intent."""
        return frozenset[str]().union(*(mark.keys for mark in (*self.marks, *self.intents)))

    def intent_keys(self) -> frozenset[str]:
        """Return the keys of the objects that a prune may be deleting at this moment: those in any delete intent."""
        return frozenset[str]().union(*(mark.keys for mark in self.intents))

    @property
    def unreadable_intent(self) -> bool:
        """Return whether a delete intent has only damaged copies, so that a prune may be deleting any object."""
        return any(key.endswith(_INTENT_SUFFIX) for key in self.unreadable)

    @property
    def intent_unanswered(self) -> bool:
        """Return whether a listed delete intent could not be read, because a store did not answer."""
        return any(key.endswith(_INTENT_SUFFIX) for key in self.silent)


def is_intent(key: str) -> bool:
    """Decide whether an object key is that of a delete intent, and not of a mark or a barrier."""
    return key.startswith(f"{PREFIX}/") and key.endswith(_INTENT_SUFFIX) and not key.endswith(_BARRIER_SUFFIX)


def barrier_key(pin_id: str) -> str:
    """Return the object key that keeps the prune of earlier builds away from a pin. Their error shows it."""
    return f"{PREFIX}/{pin_id}{_BARRIER_SUFFIX}"


def is_barrier(key: str) -> bool:
    """Decide whether an object key is that of a pin's barrier."""
    return key.endswith(_BARRIER_SUFFIX)


def encode(mark: Mark, keyring: Keyring, nonce: bytes) -> bytes:
    """Return the encrypted object that stores a mark or a delete intent."""
    return _FORMAT.seal(mark, mark.key, keyring, nonce)


def decode(key: str, body: bytes, keyring: Keyring) -> Mark:
    """Decode a mark or a delete intent. Raises Damaged."""
    name, _, run = key.rpartition("/")[2].removesuffix(_INTENT_SUFFIX).partition(".")
    return _FORMAT.open(body, key, keyring, lambda record: from_json(Mark, record, id=name, sentence=run))


async def read_marks(stores: Mapping[str, ObjectStore] | Sequence[ObjectStore], keyring: Keyring) -> Marks:
    """Read the marks and delete intents of all stores that answer."""
    each = list(stores.values()) if isinstance(stores, Mapping) else list(stores)
    found = Marks()
    for _ in range(_MAX_ATTEMPTS):  # a listing may be out of date
        found, has_vanished = await _read_listed_marks(each, keyring)
        if not has_vanished:  # otherwise read again: another delete intent may have replaced it
            break
    return found


async def _read_listed_marks(stores: Sequence[ObjectStore], keyring: Keyring) -> tuple[Marks, bool]:
    """List the marks and delete intents once, and read each. Also return whether a listed intent has vanished."""
    lists = await asyncio.gather(*(list_keys(store, PREFIX) for store in stores))
    holders: dict[str, list[ObjectStore]] = {}
    for store, keys in zip(stores, lists, strict=True):
        for key in keys or ():
            holders.setdefault(key, []).append(store)
    answering = frozenset(store.name for store, keys in zip(stores, lists, strict=True) if keys is not None)
    found = Marks(listed=answering)
    has_vanished = False
    for key, listed_on in sorted(holders.items()):
        if is_barrier(key):
            found.barriers[key] = {store.name for store in listed_on}
            continue
        mark = await _read(key, listed_on, keyring)
        if isinstance(mark, Mark) and mark.sentence:
            found.intents.append(mark)
        elif isinstance(mark, Mark):
            found.marks.append(mark)
        elif mark is ABSENT:
            has_vanished = has_vanished or key.endswith(_INTENT_SUFFIX)
        elif len(listed_on) == 1 and await is_stray(stores, key):
            continue  # prune acts only on what two stores have
        elif isinstance(mark, Unknown):
            found.silent.append(key)
        else:
            found.unreadable.append(key)
    return found, has_vanished


async def _read(key: str, listed_on: Sequence[ObjectStore], keyring: Keyring) -> Mark | Gone | Unknown | None:
    """Read a mark from the stores that list it.

    Returns ABSENT if it was deleted after the listing, None if all copies are damaged, Unknown if a store does not
    answer and no other one has a valid copy.
    """
    answers = [await store.read(key) for store in listed_on]
    for body in answers:
        if isinstance(body, bytes):
            try:
                return decode(key, body, keyring)
            except Damaged:
                continue
    if all(answer is ABSENT for answer in answers):
        return ABSENT
    return next((answer for answer in answers if isinstance(answer, Unknown)), None)


@dataclass(frozen=True, slots=True)
class SnapshotRisk:
    """The finding that a snapshot may lose objects that it needs, with the reason in ``why``.

    ``known`` is False if the loss is only possible, because too few stores answer.
    """

    why: str
    known: bool = True


class NeededLog(Protocol):
    """The log objects that a snapshot needs (snapshot/needed_log.py)."""

    def needs(self, key: str) -> bool:
        """Decide whether a restore of the snapshot may need the log object with this key."""

    async def presence(self, *, enough: int) -> Mapping[str, Presence]:
        """Find out which stores have each log segment that the snapshot needs, as `presence_of` does."""


def too_few_copies(presence: Mapping[str, Presence], what: str, *, needed: int) -> SnapshotRisk | None:
    """Return the risk for a snapshot if some of its objects were not found on two stores, or else None.

    The risk is certain if an object is absent on so many stores that fewer than ``needed`` can have it. ``what`` names
    the objects in the message.
    """
    few = {key: found for key, found in sorted(presence.items()) if len(found.on) < QUORUM}
    lost = [key for key, found in few.items() if len(found.absent) > STORES - needed]
    if lost:
        return SnapshotRisk(f"{len(lost)} of its {what} were deleted while it was taken (the first is {lost[0]})")
    if few:
        why = f"{len(few)} of its {what} may not be on two stores (the first is {next(iter(few))})"
        return SnapshotRisk(why, known=False)
    return None


async def withdraw(stores: Mapping[str, ObjectStore], clock: Clock, key: str) -> list[str]:
    """Delete the manifest ``key`` on all stores, and return the names of the stores that may still have it.

    A remaining copy must be reported: filling would copy it back to the other stores.
    """
    held: list[str] = []
    clean = 0
    for pause in (*_RETRY_PAUSES_S, None):
        await asyncio.gather(*(store.delete([key]) for store in stores.values()))
        # Check all stores, and once more after it is gone: a filling in progress may have copied it back.
        found = await asyncio.gather(*(store.read(key, length=1) for store in stores.values()))
        held = [name for name, answer in zip(stores, found, strict=True) if answer is not ABSENT]
        clean = 0 if held else clean + 1
        if clean > 1 or pause is None:
            break
        await clock.sleep(pause)
    return held
