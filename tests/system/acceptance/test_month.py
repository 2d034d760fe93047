"""`threefold up` runs for weeks without filling anything. bench/month.py has the workload, and runs it for an hour."""

from __future__ import annotations

from pathlib import Path

import pytest
from bench.month import MIN_DAYS, run_month, show
from bench.month_figures import trends

from tests.support.command_line import place
from tests.support.ports import free_port

__all__ = ["place"]  # a fixture
_DAY_S = 16


@pytest.mark.slow
async def test_memory_open_files_logs_and_stored_objects_level_off(place: Path) -> None:
    month = await run_month(place, MIN_DAYS, _DAY_S, free_port, lambda *_: None)
    show(month, MIN_DAYS)
    assert month.problems == []
    assert len(month.jobs["drill"]) == 1
    assert month.jobs.keys() == {"snapshot", "prune", "scrub", "drill"}
    assert {"wal", "packs", "files/packs", "documents/settings", "protect"} <= {each.name for each in month.trends}
    assert [each for each in month.trends if each.grows] == []


def test_one_more_object_a_day_is_growth() -> None:
    days = [{("objects", "grows"): day, ("objects", "levels off"): min(day, 5) + day % 2} for day in range(MIN_DAYS)]
    assert [each.name for each in trends(days) if each.grows] == ["grows"]


@pytest.mark.parametrize(("thirds", "grows"), [((152, 145, 169), False), ((150, 200, 250), True)])
def test_the_memory_of_the_draas_server_may_vary_but_not_grow(thirds: tuple[int, ...], grows: bool) -> None:
    (trend,) = trends([{("MB of memory", "protect"): each} for each in thirds for _ in range(MIN_DAYS // 3)])
    assert trend.grows == grows
