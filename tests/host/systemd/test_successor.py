"""The installation reports no protection, and ends no `up`, before it has waited for the services."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from tests.support.storage.stored_data import CLOCK
from threefold.host.systemd import install, take_over
from threefold.host.systemd.take_over import wait_for_successor
from threefold.host.up.up_lock import hold_up_lock
from threefold.kernel.errors import ThreefoldError

UNIT = "threefold-up@crm.service"


@pytest.mark.usefixtures("virtual_time")
async def test_protection_is_announced_only_when_the_service_is_ready(monkeypatch):
    plan = SimpleNamespace(services=[SimpleNamespace(name="threefold-up@crm", enabled_unit=UNIT)])
    state = SimpleNamespace(word="starting", restarts=0)
    monkeypatch.setattr(install, "unit_states", lambda _: {UNIT: state})
    notes = []
    with pytest.raises(ThreefoldError, match="`threefold up` has ended") as failure:
        await wait_for_successor(plan, CLOCK, notes.append)
    assert f"systemctl stop {UNIT}" in failure.value.hint
    assert "the service protects the database" not in notes
    state.word = "running"
    await wait_for_successor(plan, CLOCK, notes.append)
    assert notes[-1] == "the service protects the database"


@pytest.mark.usefixtures("virtual_time")
async def test_a_server_that_stops_slowly_does_not_end_up_without_a_trial(monkeypatch, tmp_path):
    protect = SimpleNamespace(name="threefold-protect@crm", enabled_unit="protect", bridged=False, turns=0)
    monkeypatch.setattr(take_over, "servers", lambda _: [SimpleNamespace(name="protect")])
    monkeypatch.setattr(take_over, "systemctl", lambda *_: "")
    monkeypatch.setattr(take_over, "await_firewalls", AsyncMock())
    monkeypatch.setattr(take_over, "stop_up", lambda *_: pytest.fail("up was ended"))
    with hold_up_lock(tmp_path, None), pytest.raises(ThreefoldError, match="`threefold up` keeps running"):
        await take_over.take_over(tmp_path, SimpleNamespace(services=[protect]), CLOCK, lambda _: None)
