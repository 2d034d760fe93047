"""The status of a system can be read without the command line, and shows what is unknown as unknown."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.features.registered import FEATURES
from threefold.health.status import collector as status
from threefold.health.status.json_form import status_json
from threefold.host.init.create import create_home
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.protect.components import open_unchecked
from threefold.settings.home import Home


async def _json_with_empty_stores(folder: Path) -> dict[str, Any]:
    await asyncio.to_thread(create_home, folder)
    async with open_unchecked(Home.at(folder).settings) as parts:
        stores: Any = {name: MemoryStore(name) for name in parts.stores}
        found = await status.read_status(replace(parts, stores=stores, all_stores=stores), FEATURES)
    return json.loads(json.dumps(status_json(found, FEATURES)))


async def test_a_system_that_never_ran_is_not_protected(tmp_path: Path) -> None:
    answer = await _json_with_empty_stores(tmp_path)
    assert (answer["protected"], answer["leader"], answer["log"], answer["trouble"]) == (False, None, None, "")
    assert [each["answers"] for each in answer["stores"]] == [True, True, True]
    assert answer["watcher"]["state"] == "never started"


@pytest.mark.parametrize("error", [Damaged("the log has a hole"), Unavailable("the log has a hole")])
async def test_an_unreadable_log_is_reported_as_trouble(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: ThreefoldError
) -> None:
    monkeypatch.setattr(status, "read_recovery_points", AsyncMock(side_effect=error))
    answer = await _json_with_empty_stores(tmp_path)
    assert (answer["protected"], answer["log"], answer["trouble"]) == (False, None, "the log has a hole")


async def test_the_primary_gets_time_although_slow_stores_have_used_it_up(tmp_path: Path, monkeypatch) -> None:
    ask = AsyncMock(side_effect=Unavailable("no primary"))
    monkeypatch.setattr(status.PrimaryLink, "ask", ask)
    await asyncio.to_thread(create_home, tmp_path)
    async with open_unchecked(Home.at(tmp_path).settings) as parts:
        queries = status._Queries(parts, FEATURES, 0.0)
        queries._deadline -= 10
        await queries._query_primary(parts.settings.system.dsn)
    assert ask.call_args.args[0] > 0.5


def test_it_needs_nothing_of_the_command_line() -> None:
    modules = "threefold.health.status.collector, threefold.recover.before.first_questions, " + status_json.__module__
    script = f"import sys, {modules}; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert {"typer", "threefold.cli"}.isdisjoint(imported)
