"""What `threefold source` prints and leaves behind, without a server."""

from __future__ import annotations

from itertools import cycle
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.ports import free_port
from tests.support.waiting import until
from threefold.cli.source import run as source
from threefold.features.managed_database.assessment import CopyCondition
from threefold.features.managed_database.copy_facts import CopyFacts
from threefold.features.managed_database.source_follower import CopyPromoted
from threefold.features.managed_database.source_session import refuse_shared
from threefold.health.monitor.endpoint import TARGETS_VARIABLE
from threefold.kernel.errors import Fenced, Refused
from threefold.kernel.output.finding import Finding, Severity


@pytest.mark.parametrize(("end", "stays"), [(CopyPromoted, False), (Fenced, True)])
async def test_only_a_promotion_removes_the_target_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: type[Fenced], stays: bool
) -> None:
    monkeypatch.setenv(TARGETS_VARIABLE, str(tmp_path))
    target = tmp_path / "source-shop.json"

    async def run() -> None:
        await until(target.exists, "the target file")
        raise end("ended")

    with pytest.raises(Fenced) as raised:
        await source._run(Mock(run=run), "shop", f"127.0.0.1:{free_port()}")
    assert (raised.value.kind, raised.value.exit_code) == ("Fenced", 4)
    assert target.exists() is stays


async def test_a_pooler_is_refused_only_if_it_shares_sessions() -> None:
    def client(*pids: int) -> Mock:
        return Mock(value=AsyncMock(side_effect=cycle(pids)))

    await refuse_shared(client(1), client(2))
    for clients in ((client(1), client(1)), (client(1, 1, 3), client(2))):
        with pytest.raises(Refused, match="pooler"):
            await refuse_shared(*clients)


def test_the_status_prints_a_hint_once_after_its_reasons() -> None:
    hints = {"stopped": "see the log", "behind": "wait", "differs": "see the log"}
    faults = tuple(Finding("source", Severity.CRITICAL, text, hint) for text, hint in hints.items())
    lines = source._status_lines(Mock(system="shop"), CopyCondition(CopyFacts(), faults))
    shown = [str(line).replace("[bold]hint:[/]", "").strip() for line in lines[1:]]
    assert shown == ["stopped", "differs", "see the log", "behind", "wait"]
