"""One row of the table of processes decides for `threefold up` and for the units alike."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from threefold.host.process_table import PROCESSES, ProcessRole
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import read_folder
from threefold.host.up.flow import UpRequest, keep_children
from threefold.host.up.restarts import RestartCallbacks
from threefold.host.up.stack import Stack
from threefold.kernel.clock import SystemClock
from threefold.settings.home import Home

_STORES = "".join(f'[[store]]\nname = "S{n}"\nurl = "s3://bucket{n}"\n' for n in range(3))
_EXISTING = f'[system]\nname = "crm"\ndsn = "host=db"\n[keys]\nmaster = "file:key"\n{_STORES}'
_SOURCE = '[source]\ndsn = "host=managed dbname=app"\n'
_FILES = '[[files]]\nname = "uploads"\npath = "."\n'


def _units(folder: Path) -> set[str]:
    """Return the commands of the servers that the services run, apart from the guard, which `up` detaches."""
    servers = [each for each in system_services(read_folder(folder), [], None) if each.schedule is None]
    words = [each.arguments for each in servers if each.arguments[0] != "guard"]
    return {
        " ".join(word for word in each if word not in {"--config", str(folder / "threefold.toml")}) for each in words
    }


async def _children(folder: Path, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return the commands that `up` would keep running."""
    stack = Stack(Home.at(folder), SystemClock(), lambda *_: None)
    keep = AsyncMock()
    monkeypatch.setattr(stack, "keep", keep)

    class Dialogue:
        reports = RestartCallbacks(print, print)

        async def start_console(self, stack: Stack) -> None:
            await stack.start_console(self.reports)

    dialogue: Any = Dialogue()
    await keep_children(stack, UpRequest(), dialogue)
    return {" ".join(call.args[1]) for call in keep.call_args_list}


@pytest.mark.parametrize(
    ("sections", "more"),
    [
        ("", set()),
        (_SOURCE, {"source run"}),
        ("[alerts]\n", {"records watch"}),
        (_FILES, {"files run --standby threefold_files"}),
    ],
)
async def test_up_and_the_units_run_the_same_servers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sections: str, more: set[str]
) -> None:
    (tmp_path / "threefold.toml").write_text(_EXISTING + sections)
    assert await _children(tmp_path, monkeypatch) == _units(tmp_path) == {"protect --wait", "console", *more}


async def test_a_row_is_enough_to_have_both_run_a_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "threefold.toml").write_text(_EXISTING)
    row = replace(PROCESSES[ProcessRole.SENTINEL], is_needed=lambda _: True, child="sentinel")
    monkeypatch.setitem(PROCESSES, ProcessRole.SENTINEL, row)
    assert "sentinel" in await _children(tmp_path, monkeypatch) & _units(tmp_path)


def test_each_role_has_a_row() -> None:
    assert list(PROCESSES) == list(ProcessRole)
