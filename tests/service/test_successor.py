"""After the end of an `up` with the included CRM, the installation waits for the service."""

from types import SimpleNamespace

import pytest

from tests.support.storage.stored_data import CLOCK
from threefold.kernel.errors import ThreefoldError
from threefold.service import install
from threefold.service.take_over import wait_for_successor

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
