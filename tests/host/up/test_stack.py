"""The commands that `threefold up` runs as child processes: their output, their errors and their end."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.support.waiting import forever
from threefold.host.init.create import create_home
from threefold.host.up import servers
from threefold.host.up import stack as stack_module
from threefold.host.up.stack import Stack
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Damaged, Refused, ThreefoldError, Unavailable
from threefold.settings.home import Home

pytestmark = pytest.mark.usefixtures("quick_passphrases")

_RESULT = json.dumps({"type": "result", "answer": 1})


class _Child:
    """A process of a threefold command: prints its lines, then ends or hangs."""

    pid = 4711

    def __init__(self, lines: list[str], callback: Callable[[str, str], None], hangs: asyncio.Event | None) -> None:
        self._lines, self._callback, self._hangs = lines, callback, hangs
        self.last_line = lines[-1] if lines else ""
        self.stopped: signal.Signals | None = None

    async def ended(self) -> int:
        for line in self._lines:
            self._callback("verb", line)
        if self._hangs is not None:
            self._hangs.set()
            await forever()
        return 0

    async def stop(self, within: float = 15, number: signal.Signals = signal.SIGTERM) -> None:
        self.stopped = number


@pytest.fixture
def home(tmp_path: Path) -> Home:
    create_home(tmp_path / "crm")
    return Home.at(tmp_path / "crm")


@pytest.fixture
def stack(home: Home) -> Stack:
    return Stack(home, SystemClock(), lambda _, __: None)


def _stub_commands(
    monkeypatch: pytest.MonkeyPatch,
    *lines: str,
    hangs: asyncio.Event | None = None,
    on_line: Callable[[], None] = lambda: None,
) -> list[_Child]:
    """Make the next commands print these lines. ``on_line`` is called for each, while the command runs."""
    children: list[_Child] = []

    async def start(_: str, __: Any, callback: Callable[[str, str], None], **___: Any) -> _Child:
        def received(name: str, line: str) -> None:
            on_line()
            callback(name, line)

        children.append(_Child(list(lines), received, hangs))
        return children[-1]

    monkeypatch.setattr(servers, "start", start)
    return children


def test_lines_that_are_not_json_objects_are_skipped(stack: Stack, monkeypatch: pytest.MonkeyPatch) -> None:
    notes: list[str] = []
    note = json.dumps({"type": "note", "text": "half of it"})
    _stub_commands(monkeypatch, "3", "null", '["a"]', "a warning", note, '{"type": "note"}', _RESULT, "4")
    assert asyncio.run(stack.run("snapshot", note=notes.append))["answer"] == 1
    assert notes == ["  half of it", "  "]


@pytest.mark.parametrize(
    ("kind", "raised"), [("Refused", Refused), ("Damaged", Damaged), ("OtherKey", Unavailable), (None, Unavailable)]
)
def test_the_error_has_the_class_of_the_commands_error(
    stack: Stack, monkeypatch: pytest.MonkeyPatch, kind: str | None, raised: type[Exception]
) -> None:
    _stub_commands(monkeypatch, json.dumps({"type": "error", "kind": kind, "error": "it is so", "hint": "do this"}))
    with pytest.raises(raised, match="recover: it is so") as caught:
        asyncio.run(stack.run("recover"))
    assert type(caught.value) is raised


def test_a_running_command_has_a_pid_file(home: Home, stack: Stack, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[str] = []
    _stub_commands(monkeypatch, _RESULT, on_line=lambda: seen.append(home.pid_file("crm-sample").read_text()))
    asyncio.run(stack.run("crm sample"))
    assert seen == ["4711\n"]
    assert not home.pid_file("crm-sample").exists()


@pytest.fixture
def stopped(stack: Stack, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The servers that were stopped after a recovery of a missing primary."""
    found: list[str] = []

    async def stop_recovered() -> None:
        found.append("the recovered server")

    monkeypatch.setattr(stack.primary, "stop_recovered", stop_recovered)
    monkeypatch.setattr(
        stack_module, "refuse_if_in_use", lambda *_: None
    )  # other programs of this machine may use the port
    return found


@pytest.mark.parametrize("line", [_RESULT, json.dumps({"type": "error", "kind": "Refused", "error": "no"})])
def test_the_recovered_server_is_stopped_after_success_and_failure(
    stack: Stack, monkeypatch: pytest.MonkeyPatch, stopped: list[str], line: str
) -> None:
    _stub_commands(monkeypatch, line)
    error = asyncio.run(_outcome(stack._recover_primary(lambda _: None)))
    assert isinstance(error, Refused) == (line != _RESULT)
    assert stopped == ["the recovered server"]


def test_a_ctrl_c_stops_the_recovery_and_its_server(
    home: Home, stack: Stack, monkeypatch: pytest.MonkeyPatch, stopped: list[str]
) -> None:
    async def interrupted() -> list[_Child]:
        hangs = asyncio.Event()
        children = _stub_commands(monkeypatch, hangs=hangs)
        working = asyncio.create_task(stack._recover_primary(lambda _: None))
        await hangs.wait()
        working.cancel()
        with pytest.raises(asyncio.CancelledError):
            await working
        return children

    (child,) = asyncio.run(interrupted())
    assert child.stopped is signal.SIGINT
    assert stopped == ["the recovered server"]
    assert not home.pid_file("recover").exists()


@pytest.mark.parametrize("check", ["refuse_running", "refuse_if_in_use"])
def test_a_server_that_was_already_running_is_not_stopped(
    stack: Stack, monkeypatch: pytest.MonkeyPatch, stopped: list[str], check: str
) -> None:
    def refuses(*_: Any) -> None:
        raise Refused("PostgreSQL is running there")

    monkeypatch.setattr(stack_module, check, refuses)
    assert isinstance(asyncio.run(_outcome(stack._recover_primary(lambda _: None))), Refused)
    assert stopped == []


def test_a_primary_folder_with_other_contents_is_refused_before_any_start(home: Home, stack: Stack) -> None:
    home.primary.mkdir()
    (home.primary / "lost+found").mkdir()
    with pytest.raises(Refused, match="holds no database"):
        asyncio.run(stack.start_stores())
    assert stack.children == {}


def test_an_existing_database_is_not_recovered(home: Home, stack: Stack, monkeypatch: pytest.MonkeyPatch) -> None:
    home.primary.mkdir()
    (home.primary / "PG_VERSION").write_text("18\n")
    children = _stub_commands(monkeypatch, _RESULT)
    notes: list[str] = []
    asyncio.run(stack.recover_primary(True, notes.append))
    assert notes == [f"{home.primary} exists: nothing to recover"]
    assert children == []


@pytest.mark.parametrize("late", ["trouble", "sites_trouble"])
async def test_a_first_start_asks_slow_stores_again(stack: Stack, monkeypatch: pytest.MonkeyPatch, late: str) -> None:
    empty = dict.fromkeys(("trouble", "sites_trouble", "log", "snapshots", "damaged", "leader"))
    silent = empty | {late: "too few stores answer"}
    monkeypatch.setattr(stack, "run", AsyncMock(side_effect=[silent, silent, empty]))
    await stack.recover_primary(False, print)
    monkeypatch.setattr(stack, "run", AsyncMock(return_value=silent))
    with pytest.raises(Unavailable, match="too few stores answer"):
        await stack.recover_primary(False, print)


def test_a_store_whose_port_is_in_use_is_not_created(home: Home, stack: Stack, monkeypatch: pytest.MonkeyPatch) -> None:
    def taken(address: str, name: str) -> None:
        raise Refused(f"something answers at {address}: {name}")

    for module in (stack_module, servers):
        monkeypatch.setattr(module, "refuse_if_in_use", taken)
    shutil.rmtree(home.storage("S3"))
    assert isinstance(asyncio.run(_outcome(stack.begin_store("S3"))), Refused)
    assert not home.storage("S3").exists()
    assert isinstance(asyncio.run(_outcome(stack.start_store(home.settings.store[0]))), Refused)
    assert stack.children == {}


async def _outcome(work: Any) -> ThreefoldError | None:
    try:
        await work
    except ThreefoldError as error:
        return error
    return None
