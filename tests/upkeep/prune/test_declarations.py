"""Scrub, repair and retention locks cover the records by which a recovery warns of missing commits."""

from __future__ import annotations

import pytest

from tests.support.storage.locked_system import locked_system
from tests.support.storage.pruning import DAY
from tests.support.storage.scrubbing import damage, scrub
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES, T0, create_stored_data
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.declarations import declare
from threefold.storage.quorum.degraded import Declaration, decode
from threefold.storage.quorum.period_keys import period_key
from threefold.upkeep.scrub.scrub_record import cursor_prefix, remaining_prefixes

LIMIT = Declaration(0, 1, Lsn(0), T0.isoformat(), "host", 0, name="degraded/limit/a")
ENDED_PERIOD = Declaration(0, 1, Lsn(5), T0.isoformat(), "host", 0, Lsn(9), period_key(7, 1, 5, "a"))
SPOOL = Declaration(1, 1, Lsn(5), T0.isoformat(), "host", 0)


@pytest.mark.parametrize("record", [LIMIT, ENDED_PERIOD, SPOOL])
async def test_repair_and_scrub_copy_the_last_record(record: Declaration) -> None:
    system = await create_stored_data()
    await declare(record, {"S3": system.stores["S3"]}, KEYRING, CLOCK)
    findings = [*(await scrub(system, only="S1")).findings, *(await scrub(system)).findings]
    assert [(each.store, each.mended) for each in findings] == [("S1", True), ("S2", True)]
    assert all(decode(store.objects[record.key], record.key, KEYRING) == record for store in system.stores.values())


async def test_a_damaged_record_is_replaced_although_the_others_have_different_nonces() -> None:
    system = await create_stored_data()
    for name, store in system.stores.items():
        await declare(LIMIT, {name: store}, KEYRING, CLOCK)
    damage(system.stores["S1"], LIMIT.key, "last byte")
    assert [(each.what, each.mended) for each in (await scrub(system)).findings] == [("damaged", True)]
    for store in system.stores.values():
        damage(store, LIMIT.key, "last byte")
    report = await scrub(system)
    assert [each.store for each in report.unmended] == list(NAMES)
    assert report.lost == []


async def test_new_and_existing_records_are_locked() -> None:
    system = await locked_system(30 * DAY, days=1)
    await declare(LIMIT, system.data.stores, KEYRING, CLOCK)
    await system.renew()
    await declare(SPOOL, system.stores, KEYRING, CLOCK)
    await system.delete_everything()
    assert all({LIMIT.key, SPOOL.key} <= store.objects.keys() for store in system.data.stores.values())


def test_a_scrub_resumes_in_every_kind_with_a_cursor_that_earlier_releases_accept() -> None:
    whole = remaining_prefixes("", "")
    for place, (prefix, _) in enumerate(whole):
        assert remaining_prefixes(cursor_prefix(prefix), f"{prefix}/a") == [
            (prefix, f"{prefix}/a"),
            *whole[place + 1 :],
        ]
    assert cursor_prefix("degraded") == ""
