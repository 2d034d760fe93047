"""`threefold store status` does not wait for a silent store again and again, and shows what is unknown."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, create_stored_data
from threefold.cli.shared.output import Output
from threefold.cli.store import run
from threefold.cli.store.run import _status_tables
from threefold.storage.quorum import object_keys
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import Unknown
from threefold.upkeep.scrub.inventory import take_inventory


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


async def test_only_a_scrub_shows_that_nothing_is_missing() -> None:
    system = await create_stored_data()
    inventory = await take_inventory(system.stores, KEYRING, CLOCK, HealthBook(NAMES))

    def missing() -> list[str]:
        rows = _status_tables(inventory, dict.fromkeys(NAMES, "member"), SimpleNamespace(store=()))[0]
        return next(list(each.cells) for each in rows.columns if each.header == "missing")

    assert missing() == ["?", "?", "?"]
    inventory.scrub.objects = {"S1": 5, "S2": 0, "S3": 0}  # S2 was emptied, and S3 was away
    inventory.stores[1].found = {"missing": 5}
    assert missing() == ["0", "5", "?"]


async def test_a_refusing_store_has_no_count_and_its_hint_fits_the_terminal(monkeypatch, capsys) -> None:
    system = await create_stored_data()
    inventory = await take_inventory(system.stores, KEYRING, CLOCK, HealthBook(NAMES))
    inventory.stores[0].trouble, inventory.stores[0].hint = "S1 answered 403", "copy both keys again; " * 8
    monkeypatch.setattr(run, "take_inventory", AsyncMock(return_value=inventory))
    monkeypatch.setattr(run, "_running_leader", AsyncMock(return_value=None))
    monkeypatch.setattr(run, "_roles", lambda _: dict.fromkeys(NAMES, "member"))
    monkeypatch.setenv("COLUMNS", "80")
    parts = Mock(stores=system.stores, all_stores=system.stores, clock=CLOCK)

    await run.status(Mock(open=lambda _: nullcontext(parts), output=Output(), settings=Mock(store=())))
    lines = capsys.readouterr().out.splitlines()
    assert ["S1", "member", "?"] in [line.split()[:3] for line in lines]
    assert max(map(len, lines)) <= 80
