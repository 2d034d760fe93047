"""Spin finds no violation in the model of the successions, and finds one in each broken variant."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.model.cases import SUCCESSION_CASES, SUCCESSION_VARIANTS
from tests.system.model.search import search, tools_missing

pytestmark = [pytest.mark.slow, pytest.mark.skipif(tools_missing(), reason="needs spin and a C compiler")]


@pytest.mark.parametrize("name", SUCCESSION_CASES)
def test_one_server_is_production_in_every_state(name: str, tmp_path: Path) -> None:
    case = SUCCESSION_CASES[name]
    result = search(tmp_path, case.bounds, optimise=case.large)
    assert not result.violated, f"for the counterexample, run: python -m tests.system.model.search {name}"
    assert result.witnesses >= case.witnesses


@pytest.mark.parametrize("name", SUCCESSION_VARIANTS)
def test_a_broken_variant_has_a_counterexample(name: str, tmp_path: Path) -> None:
    variant = SUCCESSION_VARIANTS[name]
    result = search(tmp_path, variant.bounds, name, trace=True, optimise=False)
    assert result.violated == variant.guarantee
    assert "fences" in result.counterexample
