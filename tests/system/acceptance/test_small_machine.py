"""A whole life beside PostgreSQL fits into 1 GB without swap. bench/memory.py has the steps."""

from __future__ import annotations

import pytest
from bench.memory import run_life
from bench.small_machine import NoCgroupError

from threefold.kernel.machine.snapshot_memory import MIN_LIMIT_BYTES, USUAL_BYTES


@pytest.mark.slow
def test_a_whole_life_fits_into_1_gb() -> None:
    try:
        peaks = run_life(machine_mb=1000, database_mb=300, rest_s=30)
    except NoCgroupError as error:
        pytest.skip(str(error))
    assert 0 < peaks["snapshot"].by_process["snapshot"] <= USUAL_BYTES / 1e6
    assert 0 < peaks["limited snapshot"].by_process["snapshot"] <= MIN_LIMIT_BYTES / 1e6
    assert "records watch" in peaks["busy snapshot"].killed_first
    assert not {"protect", "files", "guard"} & peaks["busy snapshot"].killed_first
