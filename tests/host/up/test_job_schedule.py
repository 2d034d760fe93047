"""The regular jobs of `threefold up`, in virtual time."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.virtual_time import virtual_time
from tests.support.waiting import forever
from threefold.features.drill.reports.drill_schedule import DrillHistory, DrillSchedule
from threefold.host.process_table import JOBS, RegularJob
from threefold.host.up.job_schedule import Schedule
from threefold.host.up.restarts import RestartCallbacks
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.settings.sections.drill_section import DrillSection

__all__ = ["virtual_time"]  # a fixture
pytestmark = pytest.mark.usefixtures("virtual_time")
CLOCK = SystemClock()


async def _run(file: Path, execute: Callable[[RegularJob], Awaitable[str]], hours: float) -> list[str]:
    """Returns the warnings."""
    warnings: list[str] = []
    schedule = Schedule(file, "crm", CLOCK, RestartCallbacks(warnings.append, lambda _: None))
    task = asyncio.create_task(schedule.run(execute))
    await CLOCK.sleep(hours * 3600)
    await cancel_and_wait(task)
    return warnings


async def test_a_job_runs_once_a_day_whatever_the_restarts_and_a_missed_one_at_the_start(tmp_path: Path) -> None:
    ran: list[str] = []

    async def execute(job: RegularJob) -> str:
        ran.append(job.verb)
        if job.monthly:
            await forever()
        return "done"

    for _ in range(8):
        await _run(tmp_path / "schedule.json", execute, hours=6)
    assert [ran.count(verb) for verb in ("snapshot", "prune", "drill run")] == [2, 2, 2]
    await CLOCK.sleep(40 * 86400 + (12 - CLOCK.now().astimezone().hour) * 3600)  # no job is due at noon
    for expected in ({job.verb for job in JOBS.values()}, {"store scrub"}):  # the scrub was interrupted
        ran.clear()
        await _run(tmp_path / "schedule.json", execute, hours=0.001)
        assert sorted(ran) == sorted(expected)


async def test_a_failed_job_is_reported_and_repeated(tmp_path: Path) -> None:
    (tmp_path / "schedule.json").write_text('{"snapshot": "2020-01-01T00:00:00+00:00"}')
    times: list[datetime] = []

    async def execute(job: RegularJob) -> str:
        if job.verb == "snapshot":
            times.append(CLOCK.now())
            raise Unavailable("snapshot: no quorum", hint="start a store")
        return "done"

    warnings = await _run(tmp_path / "schedule.json", execute, hours=0.3)
    assert times[1] - times[0] < timedelta(minutes=16)
    assert warnings[0].startswith("snapshot: no quorum (hint: start a store); next attempt 20")


async def test_an_unexpected_error_of_one_job_stops_no_job(tmp_path: Path) -> None:
    ran: list[str] = []

    async def execute(job: RegularJob) -> str:
        ran.append(job.verb)
        raise KeyError("due")

    warnings = await _run(tmp_path / "schedule.json", execute, hours=25)
    assert {"snapshot", "prune", "drill run"} <= set(ran)
    assert "unexpected error: KeyError: 'due'" in warnings[0]


@pytest.mark.parametrize("text", ["", "[]", '{"prune": 1}', '{"prune": "2999-01-01T00:00:00+00:00"}'])
async def test_a_damaged_file_or_a_wrong_clock_delays_no_job(tmp_path: Path, text: str) -> None:
    (tmp_path / "schedule.json").write_text(text)
    schedule = Schedule(tmp_path / "schedule.json", "crm", CLOCK, RestartCallbacks(print, print))
    assert schedule.due["prune"] <= CLOCK.now() + timedelta(hours=25)


async def test_the_first_drill_runs_in_the_first_night(tmp_path: Path) -> None:
    began, drills = CLOCK.now(), list[datetime]()

    async def execute(job: RegularJob) -> str:
        if job.verb == "drill run" and DrillSchedule(DrillSection().every).due(DrillHistory(), CLOCK.now()).run:
            drills.append(CLOCK.now())
        return "done"

    await _run(tmp_path / "schedule.json", execute, hours=25)
    assert drills[0] > began
    assert 1 <= drills[0].astimezone().hour < 4


async def test_the_scrub_is_monthly() -> None:
    first = JOBS["scrub"].next_after(datetime(2027, 1, 15, tzinfo=UTC), "crm")
    assert (first.month, JOBS["scrub"].next_after(first, "crm") - first) == (2, timedelta(days=28))


async def test_a_corrected_clock_leaves_no_job_due_in_a_year(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def execute(_job: RegularJob) -> str:
        return "done"

    right_time = CLOCK.now
    with monkeypatch.context() as wrong:
        wrong.setattr(SystemClock, "now", lambda _: right_time() + timedelta(days=365))
        running = asyncio.create_task(_run(tmp_path / "schedule.json", execute, hours=0.1))
        await CLOCK.sleep(120)
    await running
    due = json.loads((tmp_path / "schedule.json").read_text())
    assert max(map(datetime.fromisoformat, due.values())) < CLOCK.now() + timedelta(days=33)


async def test_a_scrub_that_finds_a_loss_is_not_repeated_each_day(tmp_path: Path) -> None:
    await CLOCK.sleep((JOBS["scrub"].next_after(CLOCK.now(), "crm") - CLOCK.now()).total_seconds() + 60)
    schedule = Schedule(tmp_path / "schedule.json", "crm", CLOCK, RestartCallbacks(print, print))
    schedule.failed("scrub", Damaged("no store has an intact copy"))
    assert schedule.due["scrub"] > CLOCK.now() + timedelta(days=27)
    schedule.failed("scrub", Unavailable("no quorum"))
    assert schedule.due["scrub"] <= CLOCK.now() + timedelta(days=1)
