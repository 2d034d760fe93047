"""The check `desk` reports a silent site, an old or failed feed, and a desk that does not answer."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.ports import free_port
from threefold.features.desk_feed.desk_client import DeskClient
from threefold.features.desk_feed.desk_health import check_desk
from threefold.kernel.clock import SystemClock
from threefold.kernel.protocols.desk_protocol import DeskState
from threefold.settings.sections.desk_section import DeskSection

NOW = 1_800_000_000.0
FRESH = DeskState("acme", 3, heard_at=NOW, fed_at=NOW - 2 * 3600)


async def faults(desk: DeskSection, file: Path) -> list[str]:
    settings = SimpleNamespace(
        desk=desk, crm=None, system=SimpleNamespace(name="acme"), path=lambda _: file, secret=str
    )
    parts = SimpleNamespace(clock=SystemClock())
    context = SimpleNamespace(parts=parts, present_settings=settings, own_status=lambda: SimpleNamespace(epoch=3))
    return [each.id for each in await check_desk(context) if each.severity == "warning"]


@pytest.mark.parametrize(
    ("changes", "at_site", "at_desk"),
    [
        ({}, [], []),
        ({"is_silent": True}, [], ["site-silent"]),
        ({"fed_at": NOW - 4 * 3600}, ["desk-feed"], ["desk-feed"]),
        ({"failure": "the query fails"}, ["desk-feed"], []),
        ({"system": "other"}, ["desk-away"], []),
        ({"epoch": 4}, ["desk-away"], []),
    ],
)
async def test_each_state_has_its_findings(changes, at_site, at_desk, tmp_path: Path, monkeypatch) -> None:
    state, file = replace(FRESH, **changes), tmp_path / "desk.json"
    file.write_text(json.dumps(asdict(state) | {"of_a_later_release": 1}))

    async def answer(_client: DeskClient) -> DeskState:
        return state

    monkeypatch.setattr(DeskClient, "state", answer)
    assert await faults(DeskSection(url="http://localhost:1", key="env:KEY"), file) == at_site
    assert await faults(DeskSection(here=True, key="env:KEY"), file) == at_desk


async def test_a_desk_that_does_not_answer_is_reported(tmp_path: Path) -> None:
    assert await faults(DeskSection(url=f"http://127.0.0.1:{free_port()}", key="env:KEY"), tmp_path) == ["desk-away"]
    assert await faults(DeskSection(), tmp_path) == []
