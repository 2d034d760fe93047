"""`threefold up` stops the processes that it started, even if its output is closed."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from threefold.cli.shared.output import Output
from threefold.cli.up import foreground as up_run
from threefold.kernel.errors import Refused
from threefold.settings.home import Home
from threefold.settings.sections.sections import Settings, SystemSection


class _Stack:
    """A stack that has started some processes, and whose start then fails."""

    started: list[str]

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    async def start_stores(self, **_: Any) -> None:
        raise Refused("S1 runs already")

    async def stop(self) -> None:
        pass


def _run(monkeypatch: pytest.MonkeyPatch, output: Output, started: list[str]) -> None:
    monkeypatch.setattr(up_run, "Stack", type("_Started", (_Stack,), {"started": started}))
    home = Home(Path("/nowhere"), Settings.model_construct(system=SystemSection.model_construct(), store=()))
    monkeypatch.setattr(Settings, "warnings", lambda _: [])
    asyncio.run(up_run.run(home, output, lambda stack: stack.start_stores(), with_guard=False))


@pytest.mark.parametrize("broken", [BrokenPipeError(), SystemExit(1)])
def test_the_processes_are_stopped_if_the_output_is_closed(
    monkeypatch: pytest.MonkeyPatch, broken: BaseException
) -> None:
    stopped: list[bool] = []

    async def stop(_: _Stack) -> None:
        stopped.append(True)

    def note(_: Output, text: str) -> None:
        if text.startswith("stopping"):
            raise broken

    monkeypatch.setattr(_Stack, "stop", stop)
    monkeypatch.setattr(Output, "note", note)
    with pytest.raises(type(broken)):
        _run(monkeypatch, Output(), ["S1"])
    assert stopped == [True]


@pytest.mark.parametrize(("started", "expected"), [([], []), (["PostgreSQL", "S1"], ["stopping: PostgreSQL, S1"])])
def test_only_started_processes_are_reported_as_stopping(
    monkeypatch: pytest.MonkeyPatch, started: list[str], expected: list[str]
) -> None:
    notes: list[str] = []
    monkeypatch.setattr(Output, "note", lambda _, text: notes.append(text))
    with pytest.raises(Refused):
        _run(monkeypatch, Output(), started)
    assert [note for note in notes if note.startswith("stopping")] == expected
