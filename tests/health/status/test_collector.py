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

from tests.support.failover.samples import leader_status
from tests.support.storage.memory import MemoryStore
from threefold.features.registered import FEATURES
from threefold.health.status import collector as status
from threefold.health.status.json_form import status_json
from threefold.host.init.create import create_home
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.components import open_unchecked
from threefold.protect.primary.commit_wait import CommitReport
from threefold.settings.home import Home
from threefold.storage.stores.store import Unknown


async def _json_with_empty_stores(folder: Path, **others: MemoryStore) -> dict[str, Any]:
    await asyncio.to_thread(create_home, folder)
    async with open_unchecked(Home.at(folder).settings) as parts:
        stores: Any = {name: MemoryStore(name) for name in parts.stores} | others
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


class _Slow(MemoryStore):
    """Refuses each read after a delay, as the storage server does for a client with many wrong signatures."""

    delay_s = 3 * status.GRACE_S

    async def read(self, *_: Any, **__: Any) -> Unknown:
        await SystemClock().sleep(self.delay_s)
        return Unknown(f"{self.name} answered 403 SignatureDoesNotMatch", "copy the key again", status=403)


def _let_leader_report(monkeypatch: pytest.MonkeyPatch, **report: Any) -> None:
    def beacons(*_: Any) -> dict[str, Any]:
        return {"S2": leader_status(at=SystemClock().now().isoformat(), **report)}

    monkeypatch.setattr(status, "decode_each", beacons)


@pytest.mark.parametrize(("answered_s", "queries"), [(0.5, 2), (60.0, 1)])
async def test_a_primary_that_answers_the_leader_gets_more_time(answered_s, queries, tmp_path, monkeypatch) -> None:
    ask = AsyncMock(side_effect=Unavailable("late"))
    monkeypatch.setattr(status.PrimaryLink, "ask", ask)
    _let_leader_report(monkeypatch, commits=CommitReport(answered_s=answered_s))
    await _json_with_empty_stores(tmp_path)
    assert ask.call_count == queries


async def test_a_store_that_refuses_a_changed_key_is_named_and_no_restart_is_advised(tmp_path, monkeypatch) -> None:
    outdated = Finding("settings-outdated/protect", Severity.WARNING, "a change", "restart it", names=("store S1",))
    _let_leader_report(monkeypatch, checks={"settings": (outdated,)})
    monkeypatch.setattr(status._Queries, "_find_erased", AsyncMock(return_value=None))
    answer = await _json_with_empty_stores(tmp_path, S1=_Slow("S1"))
    reasons = {each["id"]: each for each in answer["reasons"]}
    assert "S1 answers with an error (S1 answered 403 SignatureDoesNotMatch)" in json.dumps(reasons)
    assert reasons[outdated.id]["remedy"].startswith("do not restart")


async def test_a_store_without_an_answer_has_a_reason(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(_Slow, "delay_s", 3600)
    answer = await _json_with_empty_stores(tmp_path, S2=_Slow("S2"), S3=_Slow("S3"))
    assert [each["reason"] for each in answer["stores"]] == [
        "",
        "S2 did not answer in time",
        "S3 did not answer in time",
    ]


def test_it_needs_nothing_of_the_command_line() -> None:
    modules = "threefold.health.status.collector, threefold.recover.before.first_questions, " + status_json.__module__
    script = f"import sys, {modules}; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert {"typer", "threefold.cli"}.isdisjoint(imported)
