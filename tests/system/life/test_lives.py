"""Fixed lives with real servers. `make lives` plays random ones."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from tests.project.invariants.deliberate_faults import Fault
from tests.system.life import faults
from tests.system.life.fixed import LIVES
from tests.system.life.generator import generate
from tests.system.life.run import play
from tests.system.life.software import Software, installed
from tests.system.life.steps import Step, parse
from tests.system.scenarios.netns import missing_requirement

_MARGIN_S = 60  # beyond max_wait; other tests share the machine


@pytest.fixture(scope="module")
def software() -> Iterator[Software]:
    if reason := missing_requirement():
        pytest.skip(reason)
    with installed() as software:
        yield software


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps",
    [
        *(pytest.param(parse(text), id=name) for name, text in LIVES.items()),
        *(pytest.param(generate(seed), id=str(seed), marks=pytest.mark.soak) for seed in range(1000, 1020)),
        *(pytest.param(generate(seed, changes=3), id=str(seed), marks=pytest.mark.soak) for seed in range(1020, 1026)),
    ],
)
def test_the_promises_hold_after_every_step(software: Software, steps: list[Step]) -> None:
    outcome = play(steps, software, _MARGIN_S)
    assert not outcome.faults, str(outcome)


@pytest.mark.slow
@pytest.mark.parametrize("fault", faults.FAULTS, ids=lambda fault: fault.name.replace(" ", "-"))
def test_a_life_catches_the_deliberate_fault(fault: Fault) -> None:
    if reason := missing_requirement():
        pytest.skip(reason)
    outcome = faults.play_with(fault, _MARGIN_S)
    assert faults.evidence(fault, outcome), str(outcome)
    shutil.rmtree(outcome.home)
