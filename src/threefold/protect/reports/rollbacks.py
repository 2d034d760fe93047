"""Finds the stores that vote, without those that were set back to an older state while no leader watched them.

The leader's beacon has each store's receipts (storage/quorum/receipts.py). A store that was set back has an old beacon,
so the newest beacon of the other stores shows what it lacks. This module only reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.receipts import may_be_deleted, read_receipts, rollback_reason
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.quorum.slot_view import Keep
from threefold.storage.quorum.store_status import StoreStatuses, read_store_statuses, with_rollbacks
from threefold.storage.stores.store import ObjectStore


async def read_voters(stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> StoreStatuses:
    """Return the status of each store, after those that vote have shown what they confirmed to the last leader.

    No roll-back is found without a beacon that has receipts, or if too few stores answer. The caller's own reads then
    report the cause. Raises Unavailable if a store lacks a receipt, and it is unknown whether a trim explains that.
    """
    driver = Driver(stores, clock)
    reading = driver.run(read_store_statuses(tuple(stores)))
    statuses, leader = await asyncio.gather(reading, _last_leader(stores, keyring))
    if leader is None or not leader.receipts:
        return statuses
    receipts = {name: leader.receipts.get(each.incarnation, ()) for name, each in statuses.members.items()}
    shown = await driver.run(read_receipts(receipts))
    if not shown.lacking:
        return statuses

    # A store that was too slow may be the only one with the last commits, so it gets its whole time limit.
    statuses = await driver.run(read_store_statuses(tuple(stores), waits_for_all=True))

    # The log is read after the receipts, so that it shows each trim that can explain a missing one.
    try:
        extent = await read_extent(stores, keyring, clock, hurried=True, keeps=Keep.HEADER)
    except Damaged:  # a roll-back explains that only if the log depends on such a store, and another has kept its data
        lost = {} if shown.has_quorum or not shown.intact else shown.lacking
    except ThreefoldError as error:
        if isinstance(error, Unavailable) and len(statuses.members) >= QUORUM:
            raise  # the caller's own reads may succeed, and would then believe the store
        return statuses
    else:
        lost = {name: key for name, key in shown.lacking.items() if not may_be_deleted(key, leader.epoch, extent.found)}
    return with_rollbacks(statuses, {name: rollback_reason(key) for name, key in lost.items()})


async def _last_leader(stores: Mapping[str, ObjectStore], keyring: Keyring) -> LeaderStatus | None:
    """Return the newest beacon of a leader, or None if none can be read."""
    with suppress(ThreefoldError):
        return await read_leader(stores, keyring)
    return None
