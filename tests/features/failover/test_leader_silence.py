"""Only a later beacon shows that the leader works, and only stores that answer show that it is silent."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.failover.samples import leader_status
from tests.support.storage.memory import MemoryStore
from threefold.features.failover.request_reader import proven_beacon
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Unavailable
from threefold.protect.reports.leader_beacon import IDLE_PERIOD_S, PERIOD_S, LeaderStatus, write_leader
from threefold.storage.stores.store import Unknown

pytestmark = pytest.mark.usefixtures("virtual_time")


class _Late(MemoryStore):
    async def read(self, *_: object, **__: object) -> Unknown:
        return Unknown("no answer in time")


@pytest.fixture
def parts() -> Any:
    stores = {name: MemoryStore(name) for name in ("S1", "S2", "S3")}
    return SimpleNamespace(stores=stores, keyring=Keyring(bytes(32)), clock=SystemClock())


async def _write(parts: Any, status: LeaderStatus, after_s: float = 0) -> None:
    await parts.clock.sleep(after_s)
    await write_leader(parts.stores, status, parts.keyring, parts.clock)


@pytest.mark.parametrize("lives", [True, False])
@pytest.mark.parametrize("idle_s", [0, IDLE_PERIOD_S])
@pytest.mark.parametrize("clock_ahead_s", [-3600, 0, 3600])
async def test_a_leader_is_silent_unless_it_writes_again(
    parts: Any, clock_ahead_s: float, idle_s: float, lives: bool
) -> None:
    last = leader_status(at=(parts.clock.now() + timedelta(seconds=clock_ahead_s)).isoformat(), idle_s=idle_s)
    following = replace(last, beat=last.beat + 1, idle_s=0)
    await _write(parts, last)
    async with asyncio.timeout(20):
        found, _ = await asyncio.gather(
            proven_beacon(parts, last, silent=False), _write(parts, following if lives else last, PERIOD_S)
        )
    assert found == ((following, False) if lives else (last, True))


@pytest.mark.parametrize("late_stores", [("S1", "S2"), ("S1", "S2", "S3")])
@pytest.mark.parametrize("silent", [True, False])
async def test_stores_that_stop_answering_do_not_show_that_the_leader_is_silent(
    parts: Any, late_stores: tuple[str, ...], silent: bool
) -> None:
    """S3 has only an earlier beacon."""
    earlier = leader_status(at=parts.clock.now().isoformat())
    await _write(parts, earlier)
    parts.stores |= {name: _Late(name) for name in late_stores}
    with pytest.raises(Unavailable, match="whether the active site works"):
        await proven_beacon(parts, replace(earlier, beat=earlier.beat + 1), silent=silent)


async def test_only_stores_that_answer_show_that_there_is_no_leader(parts: Any) -> None:
    assert await proven_beacon(parts, None, silent=False) == (None, False)
    parts.stores |= {name: _Late(name) for name in ("S1", "S2")}
    with pytest.raises(Unavailable):
        await proven_beacon(parts, None, silent=False)
