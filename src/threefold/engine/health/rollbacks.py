"""Finds the stores that were set back to an older state while no leader was connected to them.

The leader's beacon has each store's receipts (storage/quorum/receipts.py). A store that was set back has an old beacon,
so the newest beacon of the other stores shows what it lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from threefold.engine.health.beacon import read_leader
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.receipts import Shown, may_be_deleted, read_receipts
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.quorum.slot_view import Keep
from threefold.storage.quorum.store_status import read_store_statuses
from threefold.storage.stores.store import ObjectStore

_UNKNOWN = Shown(frozenset(), {})


async def find_rollbacks(stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> Shown:
    """Return which stores have kept what they confirmed to the last leader, and which have not. Only reads.

    Nothing is known without a beacon that has receipts, or if the log cannot be read. The caller's own reads then
    report the cause.
    """
    try:
        return await _find(stores, keyring, clock)
    except ThreefoldError:
        return _UNKNOWN


async def _find(stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock) -> Shown:
    """Ask the stores for the receipts of the newest beacon. Raises the errors of reading the beacon and the log."""
    driver = Driver(stores, clock)
    leader, statuses = await asyncio.gather(
        read_leader(stores, keyring), driver.run(read_store_statuses(tuple(stores)))
    )
    if leader is None or not leader.receipts:
        return _UNKNOWN
    receipts = {name: leader.receipts.get(each.incarnation, ()) for name, each in statuses.members.items()}
    shown = await driver.run(read_receipts({name: receipts.get(name, ()) for name in stores}))
    if not shown.lacking:
        return shown

    # The log is read after the receipts, so that it shows each trim that can explain a missing one.
    extent = await read_extent(stores, keyring, clock, hurried=True, keeps=Keep.HEADER)
    trimmed = {name for name, key in shown.lacking.items() if may_be_deleted(key, leader.epoch, extent.found)}
    lacking = {name: key for name, key in shown.lacking.items() if name not in trimmed}
    return Shown(shown.intact | trimmed, lacking)
