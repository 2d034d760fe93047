"""A recovery has the files that `threefold status` has promised, and the test finds the faults of a released build."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.invariant import check_invariant
from tests.system.differential.files.history import Agent, History, Kind, Step, Volume, generate
from tests.system.differential.files.oracle import Wrongness
from tests.system.differential.files.run import run
from tests.system.differential.files.site import RELEASED, released_program

IN_SOAK = range(1000, 1040)
# Each fault of the released build: its history, the moment that shows it, and the broken rule.
FAULTS = {
    "absent-volume": (
        History(3, (Step(Kind.UNMOUNT, Agent.STOPPED),), root=Volume.BIND),  # with a folder in the mount point
        "the end of the log",
        Wrongness.LOST_VOLUME,
    ),
    "folder-becomes-link": (History(1, (Step(Kind.MOVE_AWAY),)), "after step 0", Wrongness.BROKEN_PROMISE),
    "swap-while-down": (History(1, (Step(Kind.SWAP, Agent.STOPPED),)), "the start", Wrongness.BROKEN_PROMISE),
}


def test_the_seeds_of_the_soak_have_every_kind_of_step() -> None:
    assert {step.kind for seed in IN_SOAK for step in generate(seed).steps} == set(Kind)


@pytest.mark.slow
@pytest.mark.parametrize(
    "history",
    [
        *(pytest.param(history, id=name) for name, (history, *_) in FAULTS.items()),
        pytest.param(generate(1), id="1"),
        *(pytest.param(generate(seed), id=str(seed), marks=pytest.mark.soak) for seed in IN_SOAK),
    ],
)
async def test_each_recovery_has_the_files_of_its_moment_or_says_what_differs(history: History) -> None:
    outcome = await run(history)
    check_invariant(not outcome.faults, str(outcome))
    assert outcome.counts["protected moments"], outcome


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
async def test_it_finds_the_fault_of_the_released_build(fault: str, tmp_path: Path) -> None:
    history, mark, wrongness = FAULTS[fault]
    outcome = await run(history, released_program(RELEASED, tmp_path), status_lag_s=5)  # its status never changes
    print(outcome)
    assert (mark, wrongness) in {(each.mark, each.wrongness) for each in outcome.faults}
