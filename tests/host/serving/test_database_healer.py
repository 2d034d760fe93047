"""A loss that no snapshot heals causes few snapshots."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from tests.support.storage.stored_data import CLOCK, KEYRING, create_stored_data
from threefold.host.serving.extra_snapshots import DatabaseHealer
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.reports import lost_data_signal
from threefold.protect.reports.lost_data import DATABASE, Damage, record_integrity

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.parametrize(("failure", "expected"), [("", range(5, 12)), ("no answer", range(40, 100))])
async def test_only_a_failed_snapshot_is_repeated_each_hour(failure, expected, monkeypatch):
    monkeypatch.setattr(lost_data_signal, "_TICK_S", 300)
    stores = (await create_stored_data()).stores
    await record_integrity(stores, KEYRING, CLOCK, {DATABASE: Damage("the log is unreadable")})
    feed = SimpleNamespace(leads=lambda _: True, status=SimpleNamespace(state="streaming", settled=1))
    access = SimpleNamespace(
        parts=SimpleNamespace(stores=stores, keyring=KEYRING, clock=CLOCK),
        is_running=AsyncMock(return_value=False),
        take=AsyncMock(return_value=failure),
    )
    task = asyncio.create_task(DatabaseHealer(feed, access, asyncio.Lock()).run())
    await CLOCK.sleep(2 * 86_400)
    await cancel_and_wait(task)
    assert access.take.await_count in expected
