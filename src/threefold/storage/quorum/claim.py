"""Claims an epoch: the writer that creates the claim object on two of three stores owns the epoch. Pure.

- Epoch numbers are never skipped. A slow writer could later claim a skipped number, below an epoch that is in use.
  Also, a take-over seals every lower epoch, so there should be few.
- A claim that was lost, or whose outcome is unknown, is never used. A take-over still handles it as a lower epoch.
- Claims are never deleted: otherwise a second writer could claim the same epoch.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from threefold.storage.quorum import object_keys
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.list_procedure import list_on_stores
from threefold.storage.quorum.requests import Answers, Create, FanOut, Pause, Procedure, Read
from threefold.storage.quorum.slot_view import GRACE_S, Scope, read_slots
from threefold.storage.stores.store import ABSENT, CreateResult, ListedObject

CATCH_UP: Final = "catch-up"
SUCCESSION: Final = "succession"
_RETRY_PAUSE_S = 0.3
_NEWEST_CLAIMS: Final = 8


def claim(scope: Scope, purpose: str = "") -> Procedure[int]:
    """Claim the next epoch and return its number. Retries while fewer than two stores answer.

    ``purpose`` is stored in the claim: `CATCH_UP` tells the leader that it is not being replaced. `SUCCESSION`
    tells later epochs that this one may replace production. The safety of the log does not depend on the purpose.
    """
    fields = {"writer": scope.writer}
    if purpose:
        fields["purpose"] = purpose
    body = json.dumps(fields).encode()
    beaten: set[int] = set()  # numbers to give up: another writer's claim is on a store
    while True:
        highest = yield from highest_claim(scope, copies=QUORUM)
        number = max([highest, *beaten]) + 1
        mine, held = yield from _create_claim(scope, number, body)
        if mine >= QUORUM:
            return number
        if held >= QUORUM:  # with fewer, moving on would skip the number
            beaten.add(number)
        yield Pause(_RETRY_PAUSE_S)


def _create_claim(scope: Scope, number: int, body: bytes) -> Procedure[tuple[int, int]]:
    """Try to create the claim of an epoch. Return how many stores are known to hold ours, and how many hold any."""
    key = object_keys.epoch_key(number)
    answers: Answers = yield FanOut(tuple(Create(store, key, body) for store in scope.stores), _created_on_quorum)
    created = sum(answer is CreateResult.CREATED for answer in answers.values())
    if created >= QUORUM:
        return created, created
    # A create may have taken effect although its answer was lost. The writer's id in the body shows whose it is.
    doubtful = [store for place, store in enumerate(scope.stores) if answers.get(place) is not CreateResult.CREATED]
    answers = yield FanOut(tuple(Read(store, key) for store in doubtful))
    mine = created + sum(answer == body for answer in answers.values())
    held = created + sum(isinstance(answer, bytes) for answer in answers.values())
    return mine, held


def highest_claim(scope: Scope, *, copies: int) -> Procedure[int]:
    """Return the highest epoch with a claim on at least ``copies`` stores, or 0 if there is none.

    A listing only gives the number to start from. From there, reads by key find the highest claim.
    """
    highest = yield from _listed(scope, copies)

    def definite(answers: Answers) -> bool:
        """Decide whether enough stores have either returned the claim or reported it absent."""
        return sum(answer is ABSENT or isinstance(answer, bytes) for answer in answers.values()) >= scope.decisive

    while True:
        key = object_keys.epoch_key(highest + 1)
        answers: Answers = yield FanOut(tuple(Read(store, key) for store in scope.stores), definite, GRACE_S)
        held = sum(isinstance(answer, bytes) for answer in answers.values())
        absent = sum(answer is ABSENT for answer in answers.values())
        if held >= copies:
            highest += 1
        elif absent + held >= min(scope.decisive, len(scope.stores)):
            return highest
        else:
            yield Pause(_RETRY_PAUSE_S)


def claims_of_catch_ups(scope: Scope, after: int) -> Procedure[tuple[int, set[int]]]:
    """Return the highest claimed epoch, and the epochs above ``after`` that a catch-up has claimed.

    A fenced leader learns from this whether a catch-up has ended its epoch. Only the newest `_NEWEST_CLAIMS` claims are
    read.
    """
    highest = yield from highest_claim(scope, copies=1)
    found = set()
    for number in range(max(after, highest - _NEWEST_CLAIMS) + 1, highest + 1):
        reads = tuple(Read(store, object_keys.epoch_key(number)) for store in scope.stores)
        answers: Answers = yield FanOut(reads, _read_on_quorum)
        if _shows_purpose(answers, CATCH_UP):
            found.add(number)
    return highest, found


def may_have_succession(stores: Sequence[str], epochs: Sequence[int]) -> Procedure[bool]:
    """Decide whether one of these epochs was claimed for a succession. It may be, unless two stores show otherwise."""
    for number in epochs:
        reads = tuple(Read(store, object_keys.epoch_key(number)) for store in stores)
        answers: Answers = yield FanOut(reads, _read_on_quorum)
        if _shows_purpose(answers, SUCCESSION) or not _read_on_quorum(answers):
            return True
    return False


def _shows_purpose(answers: Answers, purpose: str) -> bool:
    """Decide whether a store has returned a claim with this purpose."""
    return any(isinstance(answer, bytes) and purpose.encode() in answer for answer in answers.values())


def _read_on_quorum(answers: Answers) -> bool:
    """Decide whether two stores have answered a read definitely: with the object, or with "absent"."""
    return sum(answer is ABSENT or isinstance(answer, bytes) for answer in answers.values()) >= QUORUM


def _listed(scope: Scope, decisive: int) -> Procedure[int]:
    """Return the highest epoch whose claim ``decisive`` stores list, or 0. A listing is only a hint."""
    seen: dict[int, set[str]] = {}

    def receive(store: str, page: Sequence[ListedObject]) -> None:
        """Record which epochs' claims a store lists on this page."""
        for claimed in page:
            number = object_keys.last_number(claimed.key)
            if number is not None:
                seen.setdefault(number, set()).add(store)

    yield from list_on_stores(scope, object_keys.EPOCHS, QUORUM, receive)
    listed = {number for number, stores in seen.items() if len(stores) >= decisive}
    for number in sorted(listed, reverse=True):
        if not skips_numbers(number, seen):
            return number
        (start,) = yield from read_slots(scope, number, [0])
        if start.entry is not None:  # the listings lack the claims in between
            return number
    return 0


def skips_numbers(number: int, holders: Mapping[int, Collection[str]]) -> bool:
    """Decide whether a listed claim looks like a stray file: only one store has it, and lower claims are missing.

    ``holders`` has the stores that list each claim. A claim is not authenticated, so its content shows nothing.
    """
    return len(holders[number]) < QUORUM and number > len(holders)


def _created_on_quorum(answers: Answers) -> bool:
    """Decide whether the claim was created on two stores, so that the third answer is not needed."""
    return sum(answer is CreateResult.CREATED for answer in answers.values()) >= QUORUM
