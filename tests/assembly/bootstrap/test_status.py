"""`threefold status` reports an unreadable log as a problem, and not as a missing log."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from threefold.assembly.bootstrap.status import Observed
from threefold.assembly.local.create import create_home
from threefold.cli.shared.options import KeyOptions
from threefold.cli.shared.output import Output
from threefold.cli.status import run as status
from threefold.cli.status.sites import Sites
from threefold.engine.failover.switching.steps import Switches
from threefold.engine.health.protection import Commits
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable


@pytest.mark.parametrize("error", [Damaged("the log has a hole"), Unavailable("the log has a hole")])
def test_an_unreadable_log_is_reported_as_trouble(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: ThreefoldError
) -> None:
    async def look(_: Output) -> Observed:
        return Observed(None, None, Commits(None, "silent"), (), Sites(None, Switches(), {}, {}, ""), None)

    async def fails(**_: Any) -> None:
        raise error

    @asynccontextmanager
    async def observing(*_: Any, **__: Any) -> AsyncIterator[Any]:
        yield SimpleNamespace(run=look, recovery_points=fails, watcher=lambda: asyncio.sleep(0))

    monkeypatch.setattr(status, "observing", observing)
    create_home(tmp_path / "crm")
    asyncio.run(status._status(KeyOptions(config=tmp_path / "crm/threefold.toml", as_json=True)))
    answer = json.loads(capsys.readouterr().out)
    assert (answer["log"], answer["trouble"]) == (None, "the log has a hole")
    assert (answer["protected"], answer["protection"]) == (False, "unknown")
