"""Spin finds no violation in the model of the quorum log, and finds one in each broken variant."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.model.cases import CASES, VARIANTS, Bounds
from tests.system.model.search import IncompleteSearchError, search, tools_missing

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _tools() -> None:
    if tools_missing():
        pytest.skip("needs spin and a C compiler")


@pytest.mark.parametrize("name", CASES)
def test_the_guarantees_hold_in_every_state(name: str, tmp_path: Path) -> None:
    case = CASES[name]
    result = search(tmp_path, case.bounds, memory_mb=6000 if case.large else 2500)
    assert not result.violated, f"for the counterexample, run: python -m tests.system.model.search {name}"
    assert result.witnesses >= case.witnesses


@pytest.mark.parametrize("bounds", dict.fromkeys(variant.bounds for variant in VARIANTS.values()))
def test_the_correct_protocol_passes_in_the_bounds_of_the_variants(bounds: Bounds, tmp_path: Path) -> None:
    assert not search(tmp_path, bounds, optimise=False).violated


@pytest.mark.parametrize("name", VARIANTS)
def test_a_broken_variant_has_a_counterexample(name: str, tmp_path: Path) -> None:
    """The search without reductions shows that the run is real; the reduced one, that the reductions keep it."""
    variant = VARIANTS[name]
    traced = search(tmp_path, variant.bounds, name, trace=True, optimise=False)
    assert traced.violated == variant.guarantee
    assert "on store" in traced.counterexample
    assert search(tmp_path, variant.bounds, name, optimise=False).violated == variant.guarantee


def test_a_search_that_is_cut_off_at_its_depth_does_not_pass(tmp_path: Path) -> None:
    with pytest.raises(IncompleteSearchError, match="max search depth too small"):
        search(tmp_path, Bounds(2, 1), depth=50, optimise=False)


def test_a_search_that_runs_out_of_memory_does_not_pass(tmp_path: Path) -> None:
    with pytest.raises(IncompleteSearchError, match="MEMLIM"):
        search(tmp_path, CASES["reader"].bounds, memory_mb=140, optimise=False)
