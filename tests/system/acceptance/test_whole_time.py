"""A lost machine comes back over an office's line, also with the peers. bench/whole_time.py has the steps."""

from __future__ import annotations

import pytest
from bench.whole_time import QUICK_MB, measure

from tests.support.line import missing_requirement

pytestmark = pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())


@pytest.mark.slow
def test_both_ways_bring_all_back_and_the_estimate_has_the_line_that_init_measured() -> None:
    found = measure(QUICK_MB, down_mbit=50)  # it compares the rows and the files
    assert 50 / 4 < found.estimate["rates"]["download"] * 8 / 1e6 < 50 * 1.5
    assert found.estimate["seconds"]["files"] > found.estimate["sizes"]["file_bytes"] * 8 / (50e6 * 1.5)
    for way in (found.ours, found.theirs):
        assert 0 < way.replayed_s < way.restored_s < way.protected_s
    assert [row.count("|") for row in found.rows()] == [8, 8]
