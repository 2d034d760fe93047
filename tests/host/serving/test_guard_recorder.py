"""What the guard announces after a refused login: the SQL that frees the commits, and the end of that fault."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.sites.settings_text import load_good
from threefold.health.monitor import guard_faults
from threefold.host.serving.guard_recorder import GuardRecorder
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.output.finding import Finding
from threefold.protect.guard.folder import Period
from threefold.protect.guard.guard_wiring import start_marks
from threefold.protect.guard.watch import Order


@pytest.mark.parametrize("is_deposed", [False, True])
async def test_a_deposed_primary_gets_no_sql(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_deposed: bool) -> None:
    settings = load_good(tmp_path)
    with pytest.raises(BadInput), start_marks(settings).keeping_failure("threefold"):
        raise BadInput("no line in pg_hba.conf")
    announced: list[Finding] = []

    async def announce(finding: Finding) -> None:
        announced.append(finding)

    recorder = GuardRecorder(settings, SystemClock(), lambda *_: None)
    monkeypatch.setattr(recorder._notifier, "announce", announce)
    recorder.set_order(Order(refused_login="no line in pg_hba.conf", is_deposed=is_deposed))
    await recorder._announce(set())
    assert any("ALTER SYSTEM" in each.remedy for each in announced) is not is_deposed


async def test_a_period_is_announced_after_the_end_of_an_unlimited_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise its alert says that nobody can save."""
    announced: list[tuple[str, bool]] = []

    async def announce(finding: Finding) -> None:
        announced.append((finding.id, finding.is_fault))

    async def unknown_room() -> str:
        return ""

    recorder = GuardRecorder(load_good(tmp_path), SystemClock(), lambda *_: None)
    monkeypatch.setattr(recorder._notifier, "announce", announce)
    monkeypatch.setattr(recorder, "_room", unknown_room)
    recorder.set_order(Order(periods=(Period("key", "2026-01-01T00:00:00+00:00", "a cause"),), confirms=True))
    await recorder._announce(set())
    assert announced == [(guard_faults.UNLIMITED, False), (guard_faults.GOES_ON, True)]
