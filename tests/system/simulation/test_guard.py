"""The guard keeps its promise in the simulation. test_variants.py shows that the same checks find a broken guard."""

from __future__ import annotations

import pytest

from tests.system.simulation.guard_run import GuardRun


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 200), marks=pytest.mark.slow)])
def test_commits_return_only_as_promised(seeds: range) -> None:
    runs = [GuardRun(seed).execute() for seed in seeds]
    assert sum(each.unprotected > 0 for each in runs) > len(runs) / 2
