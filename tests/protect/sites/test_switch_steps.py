"""The journal's steps: how the stores' replies are counted, and that only one of several proposers wins.

The races run the real procedures, one request at a time in a random order, against three stores that are unavailable,
lose replies or lose their data. Proposers are killed at any point, and others continue.
"""

from __future__ import annotations

import random
from collections.abc import Generator
from typing import Any

import pytest

from tests.support.sampling import sampled
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.protect.sites.step_consensus import (
    Decided,
    DecisionStores,
    Unclear,
    Undecided,
    Void,
    count_votes,
    decide,
    read_key,
    read_settled,
    read_switches,
)
from threefold.protect.sites.switch_steps import (
    StepKind,
    Switch,
    Switches,
    SwitchStep,
    check_order,
    decode,
    encode,
    key_of,
    may_follow,
)
from threefold.storage.quorum.object_keys import FORMAT, epoch_key
from threefold.storage.quorum.requests import Create, FanOut, Pause, Read, Request
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import ABSENT, CreateResult, Unknown

KEYRING = Keyring(bytes(range(32)))
NAMES = ("S1", "S2", "S3")
DECISION_STORES = DecisionStores(NAMES, KEYRING)
A, B, C = b"a", b"b", b"c"
N = None


@pytest.mark.parametrize(
    ("votes", "verdict"),
    [
        ((A, A, A), Decided(A)),
        ((A, A, B), Decided(A)),
        ((A, A, N), Decided(A)),
        ((A, A, "?"), Decided(A)),
        ((A, B, C), Void()),
        ((A, B, N), Undecided((A, B))),
        ((A, N, N), Undecided((A,))),
        ((N, N, N), Undecided()),
        ((N, N, "?"), Undecided()),
        ((A, B, "?"), Unclear((A, B))),
        ((A, N, "?"), Unclear((A,))),
        ((A, "?", "?"), Unclear((A,))),
        ((N, "?", "?"), Unclear()),
        (("?", "?", "?"), Unclear()),
    ],
)
def test_how_the_votes_of_three_stores_are_counted(votes: tuple[Any, ...], verdict: object) -> None:
    assert count_votes({name: vote for name, vote in zip(NAMES, votes, strict=True) if vote != "?"}) == verdict


def test_only_the_last_steps_have_no_successor_and_promoting_cannot_be_abandoned() -> None:
    ends = {kind for kind in StepKind if not may_follow(kind)}
    assert ends == {StepKind.PROTECTED, StepKind.ABANDONED}
    assert {kind for kind in StepKind if StepKind.ABANDONED in may_follow(kind)} == {
        StepKind.ORDERED,
        StepKind.STOPPED,
        StepKind.FENCED,
    }


def test_an_invalid_order_of_steps_is_damage() -> None:
    with pytest.raises(Damaged, match="promoting after ordered"):
        check_order([_step(StepKind.ORDERED), _step(StepKind.PROMOTING)])


def test_a_step_is_decrypted_only_under_its_own_key() -> None:
    body = _body(_step(StepKind.ORDERED, to="b"), 1, 0)
    assert decode(body, key_of(1, 0), KEYRING).facts == {"to": "b"}
    with pytest.raises(Damaged):
        decode(body, key_of(2, 0), KEYRING)


def test_only_promoting_changes_the_active_site() -> None:
    first = [_step(StepKind.ORDERED, to="b", source="a")]
    assert _active(first) == ("a", True)
    first.append(_step(StepKind.FENCED))
    assert _active(first) == ("a", True)
    assert _active([*first, _step(StepKind.ABANDONED)]) == ("a", False)
    first.append(_step(StepKind.PROMOTING, dsn="port=1"))
    assert _active(first) == ("b", False)
    second = [_step(StepKind.ORDERED, to="c", source="b")]
    assert _active(first, second) == ("b", True)
    assert _active(first, [*second, _step(StepKind.ABANDONED)]) == ("b", False)


def _active(*switches: list[SwitchStep]) -> tuple[str, bool]:
    found = Switches(tuple(Switch(n + 1, tuple(steps), len(steps)) for n, steps in enumerate(switches))).active("a")
    return found.site, found.under_way


# --- races ---


class Stores:
    """Three stores, which may be unavailable, and connections, which may lose requests or replies."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.disks: dict[str, dict[str, bytes]] = {name: {} for name in NAMES}
        for name in NAMES:
            self.disks[name] |= {FORMAT: Format(1, KEYRING.key_id, name).encode(), epoch_key(1): b"claimed"}
        self.unavailable: set[str] = set()
        self.loss_rate = 0.0

    def perform(self, request: Request) -> Any:
        lost = request.store in self.unavailable or self.random.random() < self.loss_rate
        if lost and self.random.random() < 0.5:
            return Unknown("the request was lost")
        disk = self.disks[request.store]
        answer: Any
        match request:
            case Create(_, key, body):
                answer = CreateResult.EXISTS if key in disk else CreateResult.CREATED
                if request.store in self.unavailable:
                    return Unknown("unavailable")
                disk.setdefault(key, body)
            case Read(_, key):
                answer = disk.get(key, ABSENT)
            case _:
                raise AssertionError(request)
        return Unknown("the reply was lost") if lost else answer


class Actor:
    """A running procedure. Each call of `advance` performs one request."""

    def __init__(self, stores: Stores, procedure: Generator[Any, Any, Any]) -> None:
        self.stores = stores
        self.procedure = procedure
        self.result: Any = None
        self.done = False
        self._send: Any = None
        self._todo: list[int] = []
        self._ask: FanOut | None = None
        self._answers: dict[int, Any] = {}

    def advance(self) -> None:
        if self._ask is None:
            try:
                step = self.procedure.send(self._send)
            except StopIteration as end:
                self.done, self.result = True, end.value
                return
            self._send = None
            if isinstance(step, Pause):
                return
            self._ask, self._answers = step, {}
            self._todo = list(range(len(step.requests)))
            self.stores.random.shuffle(self._todo)
            if not self._todo:
                self._ask, self._send = None, {}
            return
        index = self._todo.pop()
        self._answers[index] = self.stores.perform(self._ask.requests[index])
        if not self._todo or self._ask.enough(self._answers):
            for late in self._todo:  # an abandoned request may still be executed
                if self.stores.random.random() < 0.5:
                    self.stores.perform(self._ask.requests[late])
            self._ask, self._send = None, self._answers


@pytest.mark.parametrize("block", sampled(range(8), quick=1, slow=1))
def test_one_of_several_proposers_wins_and_all_readers_agree(block: int) -> None:
    for seed in range(block * 150, block * 150 + 150):
        _race(seed)


def _race(seed: int) -> None:
    stores = Stores(seed)
    chance = stores.random
    stores.loss_rate = chance.choice([0.0, 0.1, 0.4])
    key = key_of(1, 0)
    bodies = [_body(_step(StepKind.ORDERED, to=str(n)), 1, 0) for n in range(chance.choice([1, 2, 3, 4]))]
    actors = [Actor(stores, decide(DECISION_STORES, key, body)) for body in bodies]
    actors += [Actor(stores, read_settled(DECISION_STORES, key)) for _ in range(2)]
    killed: list[Actor] = []
    concluded: set[Any] = set()
    for iteration in range(6000):
        if iteration % 40 == 0:
            stores.unavailable = {chance.choice(NAMES)} if chance.random() < 0.5 else set()
        running = [actor for actor in actors if not actor.done]
        if not running:
            break
        actor = chance.choice(running)
        if chance.random() < 0.002:
            actors.remove(actor)  # kill -9
            killed.append(actor)
            actors.append(Actor(stores, read_settled(DECISION_STORES, key)))
            continue
        actor.advance()
        if iteration > 3000:
            stores.unavailable, stores.loss_rate = set(), 0.0
    assert all(actor.done for actor in actors), f"seed {seed}: a procedure did not finish"
    for actor in actors:
        if isinstance(actor.result, Decided):
            concluded.add(actor.result.body)
        if isinstance(actor.result, Void):
            concluded.add("void")
    assert len(concluded) <= 1, f"seed {seed}: {concluded}"
    stores.unavailable, stores.loss_rate = set(), 0.0
    last = Actor(stores, read_key(DECISION_STORES, key))
    while not last.done:
        last.advance()
    if concluded:
        seen = last.result.body if isinstance(last.result, Decided) else "void"
        assert {seen} == concluded, f"seed {seed}: the decision changed"


def test_a_store_that_lost_its_data_does_not_vote() -> None:
    """A step is decided on S1 and S2, and S2 loses its disk. Another step must not be decided on S2 and S3."""
    stores = Stores(0)
    ours, theirs = _body(_step(StepKind.ORDERED, to="b"), 1, 0), _body(_step(StepKind.ORDERED, to="c"), 1, 0)
    stores.unavailable = {"S3"}
    assert _run(stores, decide(DECISION_STORES, key_of(1, 0), ours)) == Decided(ours)
    stores.unavailable = set()
    stores.disks["S2"].clear()
    assert _run(stores, decide(DECISION_STORES, key_of(1, 0), theirs)) == Decided(ours)


def test_the_decision_is_unknown_if_two_stores_lost_their_data() -> None:
    stores = Stores(0)
    body = _body(_step(StepKind.ORDERED, to="b"), 1, 0)
    _run(stores, decide(DECISION_STORES, key_of(1, 0), body))
    stores.disks["S1"].clear()
    stores.disks["S2"].clear()
    assert isinstance(_run(stores, read_key(DECISION_STORES, key_of(1, 0))), Unclear)


def test_uninitialised_stores_have_no_switches() -> None:
    stores = Stores(0)
    for disk in stores.disks.values():
        disk.clear()
    assert _run(stores, read_switches(DECISION_STORES, Switches())) == Switches()


def test_a_damaged_copy_does_not_vote() -> None:
    stores = Stores(0)
    body = _body(_step(StepKind.ORDERED, to="b"), 1, 0)
    _run(stores, decide(DECISION_STORES, key_of(1, 0), body))
    stores.disks["S1"][key_of(1, 0)] = body[:-1] + bytes([body[-1] ^ 1])
    stores.unavailable = {"S2"}
    actor = Actor(stores, read_key(DECISION_STORES, key_of(1, 0)))
    while not actor.done:
        actor.advance()
    assert isinstance(actor.result, Unclear | Decided)


def test_a_void_key_is_skipped() -> None:
    stores = Stores(0)
    for n, name in enumerate(NAMES):
        stores.disks[name][key_of(1, 0)] = _body(_step(StepKind.ORDERED, to=str(n)), 1, 0)
    assert _run(stores, read_switches(DECISION_STORES, Switches())) == Switches()
    body = _body(_step(StepKind.ORDERED, to="b", source="a"), 1, 1)
    assert _run(stores, decide(DECISION_STORES, key_of(1, 1), body)) == Decided(body)
    (switch,) = _run(stores, read_switches(DECISION_STORES, Switches())).all
    assert (switch.target, switch.next_k) == ("b", 2)


def _run(stores: Stores, procedure: Generator[Any, Any, Any]) -> Any:
    actor = Actor(stores, procedure)
    for _ in range(10_000):
        if actor.done:
            return actor.result
        actor.advance()
    raise AssertionError("the procedure did not finish")


def _step(kind: StepKind, **facts: Any) -> SwitchStep:
    return SwitchStep(kind, "a test", "2026-11-24T00:00:00.000+00:00", 0.0, facts)


def _body(step: SwitchStep, number: int, k: int) -> bytes:
    return encode(step, key_of(number, k), KEYRING, random.randbytes(12))
