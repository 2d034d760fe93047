"""Abandoning a store replacement, according to the membership in the log."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.support.storage.memory import MemoryStore
from threefold.cli.store import replace as store_replace
from threefold.cli.store.options import ReplaceOptions
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.protect.components import Components
from threefold.protect.leader.store_replacement import change_membership
from threefold.protect.reports.leader_beacon import StoreLine
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.leader_change import fence
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, ConfiguredStores, Membership
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import opening, start
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import Gone, Unknown

KEYRING, CLOCK = Keyring(bytes(32)), SystemClock()
JOINT = Membership(1, ("S1", "S2"), "S3", "S4")
NAMED = ConfiguredStores(("S1", "S2", "S3", "S4"), "S3", "S4")


class _Store(MemoryStore):
    silent = False

    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return Unknown("silent") if self.silent else await super().read(key, start=start, length=length)


async def _log() -> dict[str, _Store]:
    """The stores of a log with one epoch on the three old ones."""
    stores = {name: _Store(name) for name in NAMED.stores}
    three = ("S1", "S2", "S3")
    for name in three:
        stores[name].objects[object_keys.FORMAT] = Format(7, KEYRING.key_id, name).encode()
    driver, scope = Driver(stores, CLOCK), Scope(three, Codec(KEYRING, 7), CLOCK.new_id())
    epoch, found = await driver.run(fence(scope), timeout_s=5.0)
    await driver.run(start(scope, epoch, opening(found, 1, Lsn(0))), timeout_s=5.0)
    return stores


async def _abandon(stores: dict[str, _Store], monkeypatch: pytest.MonkeyPatch) -> None:
    """Abandon the replacement with the components that `open_parts` returns if no store has a notice."""

    @asynccontextmanager
    async def opened(*_: Any, **__: Any) -> AsyncIterator[Components]:
        three = {name: stores[name] for name in ("S1", "S2", "S3")}
        yield Components(
            *cast("Any", (None, CLOCK, three, None, KEYRING, None)), INITIAL_MEMBERSHIP, cast("Any", stores)
        )

    monkeypatch.setattr(ReplaceOptions, "open", opened)
    monkeypatch.setattr(ReplaceOptions, "settings", None)
    await store_replace._abandon(ReplaceOptions(as_json=True), NAMED)


def _lose_notices(stores: dict[str, _Store]) -> None:
    for store in stores.values():
        for key in [key for key in store.objects if key.startswith(object_keys.MEMBERS)]:
            del store.objects[key]


async def test_without_a_membership_change_nothing_is_written(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stores = await _log()
    before = {name: dict(store.objects) for name, store in stores.items()}
    await _abandon(stores, monkeypatch)
    assert json.loads(capsys.readouterr().out)["stage"] == "filling"
    assert {name: store.objects for name, store in stores.items()} == before


async def test_a_membership_change_without_a_notice_is_abandoned(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The leader ended before it wrote the notice. Without this, settings without S4 would be refused."""
    stores = await _log()
    await change_membership(stores, KEYRING, CLOCK, INITIAL_MEMBERSHIP, JOINT)
    _lose_notices(stores)
    await _abandon(stores, monkeypatch)
    assert json.loads(capsys.readouterr().out)["stage"] == "abandoned"
    # Both notices are written, so that processes with old settings find the second after the first.
    asking = newest_announcement(("S1", "S2", "S3"), KEYRING)
    assert await Driver(stores, CLOCK).run(asking, timeout_s=5.0) == JOINT.abandoned()


async def test_a_completed_replacement_without_a_notice_is_not_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    stores = await _log()
    await change_membership(stores, KEYRING, CLOCK, INITIAL_MEMBERSHIP, JOINT)
    await change_membership(stores, KEYRING, CLOCK, JOINT, JOINT.completed())
    _lose_notices(stores)
    with pytest.raises(Refused, match="has already replaced"):
        await _abandon(stores, monkeypatch)


async def test_without_a_quorum_the_command_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    stores = await _log()
    stores["S1"].silent = stores["S2"].silent = True
    with pytest.raises(Unavailable):
        await _abandon(stores, monkeypatch)


async def test_the_command_waits_until_the_new_store_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    stores = await _log()
    await change_membership(stores, KEYRING, CLOCK, INITIAL_MEMBERSHIP, JOINT)
    await change_membership(stores, KEYRING, CLOCK, JOINT, JOINT.completed())
    states = ["joining", "behind", "voting"]

    async def read_leader(*_: Any) -> SimpleNamespace:
        return SimpleNamespace(epoch=4, beat=1, stores=[StoreLine("S4", states.pop(0), 0, 0, 0.0, 0.0, "")])

    monkeypatch.setattr(store_replace, "current_leader", read_leader)
    monkeypatch.setattr(store_replace, "_POLL_INTERVAL_S", 0.0)
    parts = Components(*cast("Any", (None, CLOCK, stores, None, KEYRING, None, JOINT.completed(), stores)))
    await store_replace._ReplacementMonitor(parts, NAMED, NoProgress()).wait()
    assert states == []
