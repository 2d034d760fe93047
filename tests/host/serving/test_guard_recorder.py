"""The guard's alert about a refused login offers the SQL that frees the commits, except on a deposed primary."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.sites.settings_text import load_good
from threefold.host.serving.guard_recorder import GuardRecorder
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.output.finding import Finding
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
