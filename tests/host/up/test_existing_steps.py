"""What `threefold up` decides about an existing database when a store is lost or slow."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.plain_output import unwrapped
from threefold.cli.shared.output import Output
from threefold.cli.up.foreground import UpTerminal
from threefold.host.up import existing_steps
from threefold.host.up.existing_steps import ExistingPrimarySteps
from threefold.host.up.first_snapshot import SnapshotSituation
from threefold.host.up.flow import UpRequest
from threefold.kernel import local_files
from threefold.kernel.errors import NotFound, Refused, Unavailable
from threefold.recover.plan.stored_base import StoredBase


def _stack(answers: dict[str, Any]) -> Any:
    verbs = []

    async def run(verb: str, **_: Any) -> Any:
        verbs.append(verb)
        if isinstance(answer := answers[verb], Exception):
            raise answer
        return answer

    return SimpleNamespace(run=run, verbs=verbs)


@pytest.mark.parametrize("listed", [{"log": {"timeline": 1}}, {"log": None}, NotFound("no log"), Unavailable("silent")])
async def test_two_stores_continue_a_log_also_if_the_status_runs_out_of_time(
    monkeypatch: pytest.MonkeyPatch, listed: Any
) -> None:
    lost = {
        "name": "store S2: answers",
        "level": "failed",
        "required": True,
        "detail": "S2 cannot be reached",
        "remedy": "",
        "id": "store/S2",
        "severity": "critical",
        "cause": "S2 cannot be reached",
        "consequence": "",
    }
    answers = {"check": {"findings": [lost]}, "status": {"log": None, "trouble": "too few answer"}, "list": listed}

    monkeypatch.setattr(existing_steps, "configured_primary", lambda _: AsyncMock())
    home: Any = SimpleNamespace(settings=SimpleNamespace(system=SimpleNamespace(max_wait=None), model_fields_set=set()))
    has_log = isinstance(listed, dict) and listed["log"]
    with nullcontext() if has_log else pytest.raises(Refused, match="failed checks: store S2"):
        await ExistingPrimarySteps(home, UpRequest(), UpTerminal(Output()), None)._check(_stack(answers), refuse=True)


@pytest.mark.parametrize(
    ("found", "outcome"),
    [
        (SnapshotSituation(StoredBase.MISSING, is_first=True), "done"),
        (SnapshotSituation(StoredBase.MISSING), "done"),
        (SnapshotSituation(StoredBase.INHERITED), None),
        (SnapshotSituation(StoredBase.CURRENT), None),
        (Unavailable("silent"), "failed"),
    ],
)
async def test_a_snapshot_is_skipped_only_if_the_stores_show_a_base(
    monkeypatch: pytest.MonkeyPatch, tmp_path, found: Any, outcome: str | None
) -> None:
    monkeypatch.setattr(existing_steps, "configured_primary", lambda _: AsyncMock())
    monkeypatch.setattr(existing_steps, "read_situation", AsyncMock(side_effect=[found]))
    monkeypatch.setattr(existing_steps, "take_snapshot", take := AsyncMock())
    steps, schedule = ExistingPrimarySteps(Mock(folder=tmp_path), UpRequest(), UpTerminal(Output()), None), Mock()
    await steps.take_first_snapshot(_stack({}), schedule)
    assert [name for name, *_ in schedule.method_calls] == [outcome] * bool(outcome)
    assert take.called == (outcome == "done")


async def test_a_refused_renewal_of_the_password_is_explained(monkeypatch, tmp_path, capsys) -> None:
    (tmp_path / local_files.RECOVERED).touch()
    monkeypatch.setattr(existing_steps, "configured_primary", lambda _: AsyncMock(role="threefold"))
    home: Any = SimpleNamespace(settings=Mock(folder=tmp_path))
    steps = ExistingPrimarySteps(
        home, UpRequest(), UpTerminal(Output()), AsyncMock(renew_password=AsyncMock(return_value=False))
    )
    monkeypatch.setattr(steps, "_allow_lookups", AsyncMock())
    await steps._prepare(Mock(error=Refused("password authentication failed")))
    assert "the role threefold is not renewed: it is a superuser" in unwrapped(capsys.readouterr().err)
