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

from threefold.kernel.crypto.keys import Keyring, outdated_key_file
from threefold.kernel.errors import Damaged, UnknownMasterKey
from threefold.protect.sites.switch_steps import Switch, Switches, SwitchStep, check_order, decode, key_of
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
    """The state of a key under which two stores hold the same ``body``. It never changes."""

    body: bytes


@dataclass(frozen=True, slots=True)
class Void:
    """The state of a key under which the three stores hold three different bodies, so that the next key is used."""


@dataclass(frozen=True, slots=True)
class Undecided:
    """The state of a key that was certainly not decided when it was read. ``begun`` has the bodies on single stores."""

    begun: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class Unclear:
    """The state of a key that may or may not be decided. ``begun`` has the bodies on single stores."""

    begun: tuple[bytes, ...] = ()


KeyState = Decided | Void | Undecided | Unclear
# The body that each store holds under a key. None: definitely absent. A store without an entry gave no definite answer.
Votes = Mapping[str, bytes | None]


def count_votes(votes: Votes) -> KeyState:
    """Decide from the stores' votes whether a key is decided, void, undecided or unclear.

    For example, with the bodies A and B, the votes (A, A, B) decide A, and (A, B, absent) are undecided. (A, absent)
    without a third vote is unclear, because the third store may hold A. A mistake here would let two sites act on
    different steps.
    """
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
    """Read a step's key from the stores once, and return its state, which may be unclear.

    If the first two votes leave it unclear, the third store gets at most `_EXTRA_WAIT_S` longer.
    """

    def quorum_voted(answers: Answers) -> bool:
        """Tell whether two stores have definitely answered the read, with a valid step or with its absence."""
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
    """Return the state of a key, counting only the votes of stores that prove to be members after they voted.

    Raises StoreReplacedError if a store announces a newer membership.
    """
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
    """Tell whether all three stores report that no epoch was ever claimed. Without a log there was no switch."""
    answers: Answers = yield FanOut(tuple(Read(store, epoch_key(1)) for store in deciders.stores))
    return sum(answer is ABSENT for answer in answers.values()) == STORES


def read_settled(deciders: DecisionStores, key: str) -> Procedure[Decided | Void | Undecided]:
    """Read a step's key until its state is definite, and complete another process's proposal if that is needed.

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
    """Choose the body that a proposer creates on the stores that have none yet.

    It is ``ours`` if a store holds that already, or if no store holds any. Otherwise it is the first of the competing
    bodies in ``begun``.
    """
    return ours if ours in begun or not begun else begun[0]


def read_switches(deciders: DecisionStores, known: Switches) -> Procedure[Switches]:
    """Read all switches with their decided steps, continuing from ``known``, the result of the last read.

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
    """Read the order and all further steps of switch ``number``. Returns None if no order is decided."""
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
    """Return ``switch`` extended by the steps that were decided since it was read. Void keys are skipped."""
    steps: list[SwitchStep] = list(switch.steps)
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
    """Create ``body`` under ``key`` on every store that has no such object, and wait for two definite answers.

    Only a read afterwards shows which body has won.
    """

    def quorum_answered(answers: Answers) -> bool:
        """Tell whether two stores have definitely answered the create, whether or not the object existed before."""
        return sum(isinstance(answer, CreateResult) for answer in answers.values()) >= QUORUM

    yield FanOut(tuple(Create(store, key, body) for store in deciders.stores), quorum_answered)


def _votes(deciders: DecisionStores, key: str, answers: Answers) -> dict[str, bytes | None]:
    """Turn the stores' answers to a read of ``key`` into votes: a valid step's body, or None if it is absent.

    A store that gave no answer, an error or a damaged copy has no vote. Raises the error for an outdated key file if
    two stores hold a step under a master key that the keyring lacks.
    """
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
