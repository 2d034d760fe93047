"""Consensus on the steps of a switch: one key for each step, decided by two of three stores. Pure (quorum/requests.py).

Each store holds at most one body under a key, created once and never deleted. So, over three stores:

    the same body on two             decided, permanently: every two stores include one that holds it
    three different bodies           void, permanently: the next key is used
    absent on two, or two different
    bodies and absent on the third   not decided when it was read: no two stores held the same body
    everything else                  unknown: the key may be decided already, and is never acted on

*Completing a proposal.* A proposer that died may leave a key unclear while a store is unavailable. A reader then
creates the proposed body on the stores that lack it. This decides only what was proposed, and create-once ensures that
one body wins. So a reader is blocked only while two stores are unavailable. A proposer creates on the first store
before the others: two competing proposers then collide there, instead of splitting the other two stores while the
third is unavailable.

*Which stores vote.* A store without the log's ``format`` object is new or was emptied: neither its objects nor their
absence count (quorum/store_status.py). ``format`` is read *after* the vote, which proves that the store still had its
data when it voted. If all three stores also report that no epoch was ever claimed, there is no log yet, and no switch.

*Membership changes.* A store may be replaced (quorum/membership.py). The stores in `DecisionStores` were chosen by one
generation of the membership. With ``format``, each store is asked for the announcement of the next generation
(quorum/announcements.py); if one holds it, `StoreReplacedError` is raised. A store votes only if it reports that
announcement as absent: after a time-out or a damaged answer it may exist (invariant 7).

*Order of proposals.* A key is proposed only after all steps before it are decided, with a step that may follow them
(steps.may_follow). A new switch is proposed only when the previous one can no longer be abandoned. A proposer with
outdated knowledge therefore loses its create to the step that it had not read, and reads again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from threefold.engine.failover.switching.steps import Step, Switch, Switches, check_order, decode, key_of
from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.kernel.keys import Keyring, outdated_key_file
from threefold.storage.quorum.announcements import find_announcement
from threefold.storage.quorum.constants import QUORUM, STORES
from threefold.storage.quorum.membership import StoreReplacedError
from threefold.storage.quorum.object_keys import FORMAT, announcement_key, epoch_key
from threefold.storage.quorum.requests import Answer, Answers, Create, FanOut, Pause, Procedure, Read
from threefold.storage.quorum.store_status import classify_stores
from threefold.storage.stores.store import ABSENT, CreateResult

_RETRY_S: Final = 0.1
# How much longer the third store may take if the answers of the other two do not decide.
_EXTRA_WAIT_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class DecisionStores:
    """The three stores on which steps are decided, by name, and the keyring that decrypts the steps."""

    stores: tuple[str, ...]
    keyring: Keyring
    generation: int = 0  # the generation of the membership that `stores` come from


@dataclass(frozen=True, slots=True)
class Decided:
    body: bytes


@dataclass(frozen=True, slots=True)
class Void:
    """The three stores hold three different bodies."""


@dataclass(frozen=True, slots=True)
class Undecided:
    """Definitely not decided when it was read. ``begun``: the bodies that single stores hold."""

    begun: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class Unclear:
    """The key may be decided or not. ``begun``: the bodies that single stores hold."""

    begun: tuple[bytes, ...] = ()


KeyState = Decided | Void | Undecided | Unclear
Votes = Mapping[
    str, bytes | None
]  # by store; None: definitely absent; a store without an entry gave no definite answer


def count_votes(votes: Votes) -> KeyState:
    """The state of a key, from the votes of the stores. A mistake here would let two sites act on different steps."""
    bodies = Counter(body for body in votes.values() if body is not None)
    absent = sum(body is None for body in votes.values())
    begun = tuple(sorted(bodies))
    if bodies and bodies.most_common(1)[0][1] >= QUORUM:
        return Decided(bodies.most_common(1)[0][0])
    if len(bodies) == STORES:
        return Void()
    if absent >= QUORUM or (absent + len(bodies) == STORES and absent):
        return Undecided(begun)
    return Unclear(begun)


def read_key(deciders: DecisionStores, key: str) -> Procedure[KeyState]:
    """Read one key. If two stores do not decide it, wait for the third, at most `_EXTRA_WAIT_S` longer."""

    def quorum_voted(answers: Answers) -> bool:
        return len(_votes(deciders, key, answers)) >= QUORUM

    answers: Answers = yield FanOut(tuple(Read(store, key) for store in deciders.stores), quorum_voted)
    votes = _votes(deciders, key, answers)
    verdict = yield from _judge_members(deciders, votes)
    missing = [store for store in deciders.stores if store not in votes]
    if isinstance(verdict, Unclear) and missing:
        late: Answers = yield FanOut(tuple(Read(store, key) for store in missing), lambda _: True, _EXTRA_WAIT_S)
        more = _votes(replace(deciders, stores=tuple(missing)), key, late)
        verdict = yield from _judge_members(deciders, {**votes, **more})
    return verdict


def _judge_members(deciders: DecisionStores, votes: Votes) -> Procedure[KeyState]:
    """Count the votes of the stores that are members. Raises StoreReplacedError if one announces a newer membership."""
    voters, newer = tuple(votes), announcement_key(deciders.generation + 1)
    requests = tuple(Read(store, key) for key in (FORMAT, newer) for store in voters)
    answers: Answers = yield FanOut(requests)
    notice = find_announcement(
        (answers.get(len(voters) + index) for index in range(len(voters))), newer, deciders.keyring
    )
    if notice is not None:
        raise StoreReplacedError(notice)
    seen = classify_stores({store: answers.get(index) for index, store in enumerate(voters)})
    if len(seen.members) < QUORUM <= len(seen.uninitialised) and (yield from _no_log_yet(deciders)):
        return Undecided()
    unmoved = {store for index, store in enumerate(voters) if answers.get(len(voters) + index) is ABSENT}
    return count_votes({store: votes[store] for store in seen.members if store in unmoved})


def _no_log_yet(deciders: DecisionStores) -> Procedure[bool]:
    """Whether all three stores report that no epoch was ever claimed: without a log there was no switch."""
    answers: Answers = yield FanOut(tuple(Read(store, epoch_key(1)) for store in deciders.stores))
    return sum(answer is ABSENT for answer in answers.values()) == STORES


def read_settled(deciders: DecisionStores, key: str) -> Procedure[Decided | Void | Undecided]:
    """Read a key until its state is definite; an unclear proposal is completed.

    The caller sets the time limit. If it expires, the state is unknown and the caller must not act.
    """
    while True:
        verdict = yield from read_key(deciders, key)
        if not isinstance(verdict, Unclear):
            return verdict
        if verdict.begun:
            yield from _create(deciders, key, verdict.begun[0])
            again = yield from read_key(deciders, key)
            if not isinstance(again, Unclear):
                return again
        yield Pause(_RETRY_S)


def decide(deciders: DecisionStores, key: str, body: bytes) -> Procedure[Decided | Void]:
    """Propose ``body`` until this or another body is decided, or the key is void."""
    first = deciders.stores[0]
    answers: Answers = yield FanOut((Create(first, key, body),), lambda _: True, _EXTRA_WAIT_S)
    wanted = body
    if answers.get(0) is not CreateResult.CREATED:
        verdict = yield from read_key(deciders, key)
        if isinstance(verdict, Decided | Void):
            return verdict
        wanted = _preferred(verdict.begun, body)
    while True:
        yield from _create(deciders, key, wanted)
        verdict = yield from read_key(deciders, key)
        if isinstance(verdict, Decided | Void):
            return verdict
        wanted = _preferred(verdict.begun, body)
        yield Pause(_RETRY_S)


def _preferred(begun: tuple[bytes, ...], ours: bytes) -> bytes:
    """The body to create on the remaining stores: ``ours`` if a store holds it or no store holds any."""
    return ours if ours in begun or not begun else begun[0]


def read_switches(deciders: DecisionStores, known: Switches) -> Procedure[Switches]:
    """Read all switches. ``known``: the result of the last read.

    Decided steps never change, so only the keys after them are read. Switch numbers have no gaps, so the first number
    without a decided order is the end.
    """
    found = list(known.all)
    for index in reversed(range(len(found))):
        if not found[index].concluded:
            found[index] = yield from _read_next_steps(deciders, found[index])
        if found[index].took_over:
            break  # earlier switches are superseded
    # A switch is ordered only after the previous one can no longer be abandoned or has been.
    while not found or not found[-1].under_way:
        following = yield from _read_new_switch(deciders, len(found) + 1)
        if following is None:
            break
        found.append(following)
    return Switches(tuple(found))


def _read_new_switch(deciders: DecisionStores, number: int) -> Procedure[Switch | None]:
    k = 0
    while True:
        verdict = yield from read_settled(deciders, key_of(number, k))
        match verdict:
            case Void():
                k += 1
            case Decided(body):
                step = decode(body, key_of(number, k), deciders.keyring)
                check_order([step])
                return (yield from _read_next_steps(deciders, Switch(number, (step,), k + 1)))
            case _:
                return None


def _read_next_steps(deciders: DecisionStores, switch: Switch) -> Procedure[Switch]:
    steps: list[Step] = list(switch.steps)
    k = switch.next_k
    while not Switch(switch.number, tuple(steps), k).concluded:
        verdict = yield from read_settled(deciders, key_of(switch.number, k))
        match verdict:
            case Void():
                k += 1
            case Decided(body):
                steps.append(decode(body, key_of(switch.number, k), deciders.keyring))
                check_order(steps)
                k += 1
            case _:
                break
    return Switch(switch.number, tuple(steps), k)


def _create(deciders: DecisionStores, key: str, body: bytes) -> Procedure[None]:
    def quorum_answered(answers: Answers) -> bool:
        return sum(isinstance(answer, CreateResult) for answer in answers.values()) >= QUORUM

    yield FanOut(tuple(Create(store, key, body) for store in deciders.stores), quorum_answered)


def _votes(deciders: DecisionStores, key: str, answers: Answers) -> dict[str, bytes | None]:
    votes: dict[str, bytes | None] = {}
    others: list[str] = []
    for index, store in enumerate(deciders.stores):
        answer: Answer = answers.get(index)
        if answer is ABSENT:
            votes[store] = None
        elif isinstance(answer, bytes):
            try:
                decode(answer, key, deciders.keyring)
            except UnknownMasterKey as other:
                others.append(other.key_id)
                continue
            except Damaged:
                continue  # a damaged copy is neither present nor absent
            votes[store] = answer
    if len(others) >= QUORUM:  # one store may be wrong; two show that the local key file is outdated
        raise outdated_key_file(others[0], deciders.keyring)
    return votes
