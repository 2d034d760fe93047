"""`threefold up` restarts a storage server that ended, with growing pauses and few reports."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.support.waiting import outlast, run_ready_tasks
from threefold.host.init.create import create_home, random_ports
from threefold.host.up import restarts
from threefold.host.up.restarts import RestartCallbacks, keep_running
from threefold.host.up.stack import Stack
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.process.restart_policy import restart_delay_s
from threefold.settings.home import Home

pytestmark = pytest.mark.usefixtures("quick_passphrases")


class _Child:
    """A server that has ended with `code`, or runs until `end` is set."""

    name = "S3"
    last_line = "serving"
    last_error = ("serving", "")

    def __init__(self, pid: int, code: int | None) -> None:
        self.pid = pid
        self.end = asyncio.Event()
        self._code = code or 0
        if code is not None:
            self.end.set()

    async def ended(self) -> int:
        await self.end.wait()
        return self._code


class _Clock(SystemClock):
    def __init__(self) -> None:
        super().__init__()
        self.pauses: list[float] = []

    async def sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        await asyncio.sleep(0)


async def _run(*starts: int | None | Exception, broken: BaseException | None = None) -> tuple[list[str], list[float]]:
    """Reports and pauses. A start yields a server with this exit code, a running one (None), or raises the error."""
    reports: list[str] = []
    clock = _Clock()
    left = list(starts)
    all_started = asyncio.Event()

    def report(text: str) -> None:
        reports.append(text)
        if broken is not None:
            raise broken

    async def start() -> _Child:
        result = left.pop(0)
        if not left:
            all_started.set()
        if isinstance(result, Exception):
            raise result
        return _Child(100 - len(left), result)

    task = asyncio.create_task(keep_running(_Child(1, -9), start, RestartCallbacks(report, report), clock))
    await all_started.wait()
    await outlast(0.05)  # longer than STABLE_S, where a test sets that
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    return reports, clock.pauses


def test_pauses_grow_up_to_15_seconds() -> None:
    assert [restart_delay_s(attempt) for attempt in (1, 2, 3, 4, 5, 6, 7, 10_000)] == [1, 2, 4, 8, 15, 15, 15, 15]


async def test_an_exit_and_the_restart_are_reported_once() -> None:
    (end, start), pauses = await _run(None)
    assert end.startswith("S3 (process 1) was killed by SIGKILL. The other servers continue")
    assert end.endswith("the next start of S3 follows in 1 s")
    assert start == "S3 runs again, as process 100"
    assert pauses == [1]


async def test_a_server_that_ends_by_itself_is_reported_with_its_log() -> None:
    reports, _ = await _run(1, None)
    assert "ended with exit code 1; the end of its log: serving. " in reports[2]


async def test_the_reports_stop_for_a_server_that_keeps_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [1, Refused("the port is taken", hint="free it")] * 50
    reports, pauses = await _run(*failures, None)
    assert pauses[:6] == [1, 2, 4, 8, 15, 15]
    assert len(pauses) == 101
    assert "S3 did not start: the port is taken (hint: free it)" in " ".join(reports)
    assert "keeps ending" in reports[-1]
    assert len(reports) < 12

    monkeypatch.setattr(restarts, "STABLE_S", 0.01)
    reports, _ = await _run(*failures, None)
    assert reports[-1] == "S3 runs again, as process 100"


async def test_a_repeated_reason_is_reported_once_before_the_last_report() -> None:
    reports, _ = await _run(*[Refused("the port is taken")] * 50, None)
    assert [text.partition(".")[0] for text in reports[1:]] == ["S3 did not start: the port is taken"] * 2
    assert "keeps ending" in reports[2]


@pytest.mark.parametrize("broken", [BrokenPipeError(), SystemExit(1)])
async def test_a_closed_terminal_does_not_end_the_restarts(broken: BaseException) -> None:
    assert len((await _run(1, 1, None, broken=broken))[1]) == 3


def test_a_store_without_its_data_is_not_restarted(tmp_path: Path) -> None:
    home = Home.at(create_home(tmp_path / "crm", ports=random_ports()).folder)
    stack = Stack(home, SystemClock(), lambda _, __: None)
    shutil.rmtree(home.storage("S3"))
    with pytest.raises(BadInput, match="missing or empty") as caught:
        asyncio.run(stack._start_store_again(stack._local(home.settings.store[2])))
    assert "--new-store S3" in caught.value.hint
    assert not home.storage("S3").exists()


@pytest.mark.slow
async def test_no_restart_is_announced_for_a_store_that_ends_during_the_shutdown(tmp_path: Path, monkeypatch) -> None:
    created = await asyncio.to_thread(create_home, tmp_path / "crm", ports=random_ports())
    stack = Stack(Home.at(created.folder), SystemClock(), lambda *_: None)
    warnings: list[str] = []

    async def end_a_store() -> None:
        await stack.children["S1"].stop()
        await run_ready_tasks()

    monkeypatch.setattr(stack.primary, "stop", end_a_store)
    try:
        await stack.start_stores()
        stack.restart_stores(RestartCallbacks(warnings.append, warnings.append))
    finally:
        await stack.stop()
    assert warnings == []
