"""`threefold store status` does not wait for a silent store again and again."""

from __future__ import annotations

from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, create_stored_data
from threefold.operations.upkeep.inventory import take_inventory
from threefold.storage.quorum import object_keys
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import Unknown


async def test_a_store_that_fails_twice_in_a_row_is_not_measured_further(monkeypatch) -> None:
    system = await create_stored_data()
    keys = []

    async def time_out(key: str, **_: object) -> Unknown:
        keys.append(key)
        return Unknown("no answer", hint="check its server")

    monkeypatch.setattr(system.stores["S2"], "read", time_out)
    inventory = await take_inventory(system.stores, KEYRING, CLOCK, HealthBook(NAMES))
    assert keys.count(object_keys.FORMAT) == 2
    assert [each.hint for each in inventory.stores] == ["", "check its server", ""]
