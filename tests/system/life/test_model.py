"""The model, the generator and the shrinking, without servers."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from tests.system.life.faults import FAULTS
from tests.system.life.fixed import LIVES
from tests.system.life.generator import WEIGHTS, generate
from tests.system.life.history import Content, History, Moment, Point, Recovered, faults_of
from tests.system.life.run import shrink
from tests.system.life.situation import Situation, possible
from tests.system.life.steps import CHANGES, Step, parse, written

_VERBS = {*WEIGHTS, *CHANGES, "begin", "destroy", "idle", "protect", "rehearse"}
_NOT_BY_DEFAULT = {"connect_desk", "retire", "survive_attack"}
_FIRST = Content(frozenset({1}), {"old": "1"}, {"old": "1"})
_PROMISED = Content(frozenset({1, 2}), {"offer": "2"}, {"offer": "2"})
_UNPROTECTED = Content(frozenset({1, 2, 3}), {"offer": "3"}, {"offer": "3"})


def _without_changes(steps: list[Step]) -> list[Step]:
    return [step for step in steps if step.verb not in CHANGES]


def test_random_lives_are_repeatable_and_have_two_disasters_and_every_kind_of_step() -> None:
    lives = [generate(seed, changes=2) for seed in range(100)]
    for seed, steps in enumerate(lives):
        assert steps == generate(seed, changes=2) == possible(parse(written(steps)))
        assert _without_changes(steps) == _without_changes(generate(seed))
        assert sum(step.verb in {"protect", "failover"} for step in steps) >= 2
    assert {step.verb for steps in lives for step in steps} == _VERBS


def test_the_fixed_lives_are_possible_and_have_every_kind_of_step() -> None:
    lives = [parse(text) for text in LIVES.values()]
    assert [possible(steps) for steps in lives] == lives
    assert {step.verb for steps in lives for step in steps} == _VERBS | _NOT_BY_DEFAULT


def test_most_random_lives_have_the_recommended_stores_and_a_disaster_during_writes() -> None:
    lives = [generate(seed) for seed in range(100)]
    situations = [Situation() for _ in lives]
    for situation, steps in zip(situations, lives, strict=True):
        situation.apply(steps[0])
    assert sum(each.is_recommended for each in situations) > 70
    assert sum(any(step.value("busy") for step in steps) for steps in lives) > 50


def test_random_lives_have_each_option_of_a_disaster_and_two_stores_away() -> None:
    lives = [generate(seed) for seed in range(100)]
    options = {option.partition("=")[0] for steps in lives for step in steps for option in step.options}
    assert options >= {"lag", "lose", "snapshot", "reuse", "pin", "unreadable", "unseen"}
    assert any(re.search(r"lose_store[^;]*; lose_store", written(steps)) for steps in lives)


def test_a_random_life_with_an_attack_goes_on_through_a_disaster() -> None:
    lives = [generate(seed, disasters=1, attacks=True) for seed in range(30)]
    for steps in lives:
        assert possible(steps) == steps
        assert re.search(r"survive_attack .*; (protect|failover) ", written(steps))
    assert any(step.verb == "survive_attack" and step.value("lose") for steps in lives for step in steps)


def test_an_attack_must_leave_two_stores_that_keep() -> None:
    for stores, lost, is_possible in [("", "S3", False), ("keeps", "S3", True), ("keeps", "S1", False)]:
        steps = parse(f"begin a {stores}; survive_attack b lose={lost}")
        assert (possible(steps) == steps) == is_possible


def test_a_machine_that_is_off_keeps_its_stores_and_keys() -> None:
    situation = Situation()
    for step in parse("begin a; off a; recover b; protect b; replace_store S3; boot a"):
        situation.apply(step)
    assert situation.sites["a"].has_old_settings
    assert situation.reads_stores("a")
    situation.apply(Step("rotate_keys", "b"))
    assert not situation.reads_stores("a")
    assert situation.reads_stores("b")


def test_each_deliberate_fault_fits_the_source_and_has_a_life() -> None:
    for fault in FAULTS:
        assert fault.test in LIVES
        for file, text in fault.faulty_files().items():
            compile(text, file, "exec")


def test_the_model_imports_nothing_of_the_product() -> None:
    model = ("steps", "situation", "history", "generator")
    source = "".join(Path(__file__).with_name(f"{name}.py").read_text() for name in model)
    imported = set(re.findall(r"(?:from|import) ((?:tests|threefold)\S*)", source))
    assert imported <= {f"tests.system.life.{name}" for name in model}


def test_shrinking_keeps_only_the_steps_that_the_fault_needs() -> None:
    steps = parse("begin a archive; work a; off a; recover b later sorts; protect b; prune b; finish_files b quiet")
    shortest = shrink(steps, lambda shorter: shorter[-1].verb == "finish_files")
    assert written(shortest) == "begin a archive; recover b later; protect b; finish_files b"


@pytest.mark.parametrize(
    ("recovered", "fault"),
    [
        (Recovered(_UNPROTECTED), ""),
        (Recovered(_PROMISED, warns=True), ""),
        (Recovered(_PROMISED), "without a warning"),
        (Recovered(_FIRST, warns=True), "protected commits are lost"),
        (Recovered(replace(_UNPROTECTED, commits=frozenset({1, 2, 9})), warns=True), "no moment"),
        (Recovered(replace(_UNPROTECTED, files={"offer": "2"}), warns=True), ""),
        (Recovered(replace(_UNPROTECTED, files={"offer": "2"})), "files are wrong"),
        (Recovered(replace(_UNPROTECTED, files={"offer": "of a clone"}), warns=True), "files are wrong"),
        (Recovered(replace(_UNPROTECTED, files={}), warns=True), "files are wrong"),
        (Recovered(replace(_UNPROTECTED, files={}), unfinished=True), ""),
        (Recovered(replace(_UNPROTECTED, files={"offer": "3", "old": "1"})), "files are wrong"),
        (Recovered(replace(_UNPROTECTED, files={"offer": "3", "old": "1"}), named=frozenset({"old"})), ""),
    ],
)
def test_a_recovery_is_exact_or_says_what_is_missing(recovered: Recovered, fault: str) -> None:
    points = [Point(_FIRST, True, True), Point(_PROMISED, True, True), Point(_UNPROTECTED, returned=True)]
    found = "; ".join(faults_of(Moment(History("a", points), len(points)), recovered))
    assert fault in found if fault else not found
