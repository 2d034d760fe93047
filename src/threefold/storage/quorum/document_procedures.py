"""Procedures that create, read and list stored documents (documents.py). Pure.

**A name has the body that two stores hold.** A store creates a key once, so two bodies cannot both be on two of three
stores. A writer reports a body only when two stores hold it.

**Two writers.** If each put its body on another store, the name would be undecided while the third is away. To make
that rare, a writer adopts a copy that it finds. Otherwise it creates the object on one store, the first by name that
answers, and passes on what that store holds. Copies can differ only if the writers reach different stores. If all
stores answer and no body is on two, readers and writers choose the smallest hash, and the next writer copies it.

**A lost store.** One intact copy is enough for a reader: the other may have been on a store that was lost. So a
document whose writer reported "unknown" can appear. It is absent only if two stores say so and none shows an
intact copy.

**Replacing a store.** A result counts if two of its stores still vote afterwards (announcements.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from threefold.kernel.crypto.keys import REPLACE_HINT, Keyring, digest
from threefold.kernel.crypto.sealed_document import open_object
from threefold.kernel.errors import Damaged, TooFewStores, Unavailable, UnknownMasterKey
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.list_procedure import listed
from threefold.storage.quorum.membership import StoreReplacedError
from threefold.storage.quorum.requests import Answer, Answers, Create, FanOut, List, Procedure, Read
from threefold.storage.quorum.slot_view import GRACE_S
from threefold.storage.stores.store import ABSENT, CreateResult, Page, Unreadable, damage_without_quorum

_LAST_STORE_GRACE_S: Final = 1.5  # how long the third store may take longer than the others
_FIRST_STORE_WAIT_S: Final = 5.0
_PURPOSE: Final = "document"
_HINT: Final = "two of the three stores are needed: see `threefold status`"

Decrypt = Callable[[bytes], bytes]  # raises Damaged


class DamagedOnOneStore(Damaged, kind="Damaged"):
    """The only copy of a document is not intact. It may be a stray file, but too few stores vote to show that."""


@dataclass(slots=True)
class DocumentCopies:
    """What the stores hold under one key. A store that is in none of the fields is unknown."""

    decrypt: Decrypt
    bodies: dict[str, bytes] = field(default_factory=dict)
    absent: set[str] = field(default_factory=set)
    damaged: dict[str, Damaged] = field(default_factory=dict)
    sealed: dict[bytes, bytes] = field(default_factory=dict)  # body → the object as it is stored

    def add(self, store: str, answer: Answer) -> None:
        """Record a store's answer to a read of the document: an intact body, a damaged copy, or no copy."""
        if store in self.bodies or store in self.damaged:
            return
        if answer is ABSENT:
            self.absent.add(store)
        elif isinstance(answer, Unreadable):
            self.damaged[store] = Damaged(answer.reason)
        elif isinstance(answer, bytes):
            self.absent.discard(store)
            try:
                self.bodies[store] = self.decrypt(answer)
                self.sealed.setdefault(self.bodies[store], answer)
            except Damaged as damage:
                self.damaged[store] = damage

    def best(self) -> bytes | None:
        """Return the body that counts among the intact copies (`winning_digest`), or None if there is none."""
        by_digest = {digest(body): body for body in self.sealed}
        return by_digest.get(winning_digest([digest(body) for body in self.bodies.values()]))

    def holders(self) -> list[str]:
        """Return the stores that hold the body that counts (`best`)."""
        best = self.best()
        return [store for store, body in self.bodies.items() if body == best]

    @property
    def answered(self) -> set[str]:
        """Return the stores whose state is known: they have an intact copy, a damaged copy, or none."""
        return {*self.bodies, *self.absent, *self.damaged}


def winning_digest(digests: Sequence[bytes]) -> bytes:
    """Choose which body counts when the copies of a document differ, and return its SHA-256.

    ``digests`` has the SHA-256 of each intact copy's body. The most frequent digest wins, and of equally frequent ones
    the smallest. The result is empty if there is no copy.
    """
    return min(digests, key=lambda each: (-digests.count(each), each), default=b"")


def create_document(
    stores: Sequence[str], key: str, sealed: bytes, decrypt: Decrypt, keyring: Keyring
) -> Procedure[bytes]:
    """Store the encrypted document ``sealed`` under ``key``, and return the body that two stores hold afterwards.

    That is another writer's body if that writer was first. Raises Unavailable if too few stores answer (the document
    may still be stored), Damaged if damaged copies occupy the key, and StoreReplacedError if the membership has
    changed.
    """
    copies = DocumentCopies(decrypt)
    yield from _read(stores, key, copies, lambda: len(copies.answered) >= QUORUM, GRACE_S)
    if len(copies.answered) < QUORUM:
        raise _too_few(len(copies.answered), stores)
    if not copies.bodies and len(copies.damaged) >= QUORUM:
        raise _damage(key, copies)
    if not copies.bodies:
        yield from _create([min(copies.absent)], key, sealed, copies, 0)
    best = copies.best()
    lacking = [store for store in stores if store not in copies.bodies and store not in copies.damaged]
    needed = QUORUM - len(copies.holders())
    yield from _create(lacking, key, sealed if best is None else copies.sealed[best], copies, needed)
    best, holders = copies.best(), copies.holders()
    if best is None or len(holders) < QUORUM:
        if copies.damaged:
            raise Unavailable(damage_without_quorum(key, copies.damaged), hint=_HINT)
        raise _too_few(len(holders), stores)
    yield from _check_voters(stores, holders, keyring)
    return best


def read_document(
    stores: Sequence[str], key: str, decrypt: Decrypt, *, hurried: bool = False
) -> Procedure[bytes | None]:
    """Return the body of the document ``key``, or None if two stores report it absent and none has it intact.

    With ``hurried``, two stores must answer, and the third then gets only a short time. Such a read never returns a
    body that has lost the name. Raises Unavailable if the answers do not decide, and Damaged if no copy is intact.
    """
    copies = DocumentCopies(decrypt)

    def is_decided() -> bool:
        """Decide whether the answers so far make a wait for the others needless."""
        return len(copies.bodies) + len(copies.absent) >= QUORUM if hurried else bool(copies.bodies)

    yield from _read(stores, key, copies, is_decided, GRACE_S)
    if hurried and len(copies.answered) < QUORUM:
        raise _too_few(len(copies.answered), stores)
    silent = [store for store in stores if store not in copies.answered]
    if len(copies.holders()) < QUORUM and len(copies.sealed) > 1 and silent:
        yield from _read(silent, key, copies, lambda: False, 0)
        if len(copies.answered) < len(stores):
            raise Unavailable(f"the copies of {key} differ, and the store that decides does not answer", hint=_HINT)
    if copies.bodies:
        return copies.best()
    if len(copies.absent) >= QUORUM:
        return None
    if len(copies.damaged) >= QUORUM or (copies.damaged and not silent):
        raise _damage(key, copies)
    if copies.damaged:
        raise Unavailable(damage_without_quorum(key, copies.damaged), hint=_HINT)
    raise Unavailable(f"no store that answers has {key}", hint=_HINT)


def list_documents(stores: Sequence[str], prefix: str, at_least: int, keyring: Keyring) -> Procedure[set[str]]:
    """Return the keys under ``prefix`` that any store lists, except strays (stores/strays.py).

    Raises Unavailable if fewer than ``at_least`` stores complete their listing, and StoreReplacedError if the
    membership has changed.
    """
    listings: Counter[str] = Counter()
    complete: list[str] = []
    after = dict.fromkeys(stores, "")
    while after:
        asked = tuple(after)
        requests = tuple(List(store, prefix, after[store]) for store in asked)
        answers: Answers = yield FanOut(requests, partial(listed, at_least - len(complete)), _LAST_STORE_GRACE_S)
        after = {}
        for place, store in enumerate(asked):
            if isinstance(page := answers.get(place), Page):
                listings.update(each.key for each in page.objects)
                if page.last or not page.objects:
                    complete.append(store)
                else:
                    after[store] = page.objects[-1].key
    if len(complete) < at_least:
        raise _too_few(len(complete), stores)
    if at_least >= QUORUM:
        yield from _check_voters(stores, complete, keyring)
    lone = sorted(key for key, count in listings.items() if count == 1) if len(complete) > QUORUM else []
    for key in lone:
        copies = DocumentCopies(partial(open_object, purpose=_PURPOSE, key=key, keyring=keyring))
        yield from _read(stores, key, copies, lambda: False, 0)
        if copies.damaged and not copies.bodies and len(copies.absent) >= QUORUM:
            del listings[key]
    return set(listings)


def _read(
    stores: Sequence[str], key: str, copies: DocumentCopies, enough: Callable[[], bool], grace: float
) -> Procedure[None]:
    """Read ``key`` from these stores into ``copies``, until ``enough`` holds and ``grace`` more seconds have passed."""

    def add(answers: Answers) -> bool:
        """Record the answers so far in ``copies``, and decide whether they are enough."""
        for place, answer in answers.items():
            copies.add(stores[place], answer)
        return enough()

    add((yield FanOut(tuple(Read(store, key) for store in stores), add, grace)))


def _create(stores: Sequence[str], key: str, sealed: bytes, copies: DocumentCopies, needed: int) -> Procedure[None]:
    """Create the document on these stores, read it where it exists already, and record the results in ``copies``.

    The procedure waits for ``needed`` successful creates, and then a short time for the other stores.
    """

    def enough(answers: Answers) -> bool:
        """Decide whether as many stores as needed have created the document."""
        return sum(answer is CreateResult.CREATED for answer in answers.values()) >= needed

    grace = _LAST_STORE_GRACE_S if copies.bodies or needed else _FIRST_STORE_WAIT_S
    answers: Answers = yield FanOut(tuple(Create(store, key, sealed) for store in stores), enough, grace)
    for place, answer in answers.items():
        if answer is CreateResult.CREATED:
            copies.add(stores[place], sealed)
    taken = [stores[place] for place, answer in answers.items() if answer is CreateResult.EXISTS]
    yield from _read(taken, key, copies, lambda: len(copies.holders()) >= QUORUM, 0)


def _check_voters(stores: Sequence[str], answered: Collection[str], keyring: Keyring) -> Procedure[None]:
    """Raise StoreReplacedError unless two of the stores that ``answered`` vote in the newest announced membership."""
    now = yield from newest_announcement(stores, keyring)
    if now.generation and sum(store in now.stores for store in answered) < QUORUM:
        raise StoreReplacedError(now)


def _too_few(count: int, stores: Sequence[str]) -> Unavailable:
    """Return the error for an operation on a document to which only ``count`` stores have answered."""
    return TooFewStores(f"too few stores answer: {count} of {len(stores)}", hint=_HINT)


def _damage(key: str, copies: DocumentCopies) -> Damaged:
    """Return the error for a document without an intact copy: its master key is unknown, or the copies are damaged."""
    other_keys = [each.key_id for each in copies.damaged.values() if isinstance(each, UnknownMasterKey)]
    if len(other_keys) >= QUORUM:
        return Damaged(
            f"{key} is encrypted with master key {other_keys[0]}, which is not in this key file", hint=REPLACE_HINT
        )
    error = Damaged if len(copies.damaged) >= QUORUM else DamagedOnOneStore
    return error(
        f"{key} is damaged on {' and '.join(sorted(copies.damaged))}",
        hint="`threefold store scrub` repairs it if another store has an intact copy",
    )
