"""When `threefold up` continues the protection of an existing database without one of its stores."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from threefold.cli.shared import existing_database
from threefold.cli.up.existing import _Protection
from threefold.cli.up.options import UpOptions
from threefold.kernel.errors import NotFound, Refused, Unavailable


@pytest.mark.parametrize("listed", [{"log": {"timeline": 1}}, {"log": None}, NotFound("no log"), Unavailable("silent")])
async def test_two_stores_continue_a_log_also_if_the_status_runs_out_of_time(
    monkeypatch: pytest.MonkeyPatch, listed: Any
) -> None:
    lost = {"name": "store S2: answers", "level": "failed", "detail": "S2 cannot be reached", "remedy": ""}
    answers = {"check": {"findings": [lost]}, "status": {"log": None, "trouble": "too few answer"}, "list": listed}

    async def run(verb: str, **_: Any) -> Any:
        if isinstance(answer := answers[verb], Exception):
            raise answer
        return answer

    monkeypatch.setattr(existing_database, "configured_primary", lambda _: AsyncMock())
    home: Any = SimpleNamespace(settings=SimpleNamespace(system=SimpleNamespace(max_wait=None), model_fields_set=set()))
    stack: Any = SimpleNamespace(run=run)
    has_log = isinstance(listed, dict) and listed["log"]
    with nullcontext() if has_log else pytest.raises(Refused, match="failed checks: store S2"):
        await _Protection(home, UpOptions(), None)._check(stack, refuse=True)
