"""Deletes the single copies that no recovery uses any more (storage/quorum/single_copies.py)."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from itertools import groupby
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Unavailable
from threefold.storage.quorum.degraded import DRAINED, concerns
from threefold.storage.quorum.recovery_reader import Extent, read_extent
from threefold.storage.quorum.single_copies import SINGLE, period_of
from threefold.storage.quorum.slot_view import Keep
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ObjectStore, list_keys
from threefold.storage.vault.retention import RetentionPolicy

_LIST_TIMEOUT_S: Final = 30.0
_BATCH: Final = 100


async def delete_outdated_singles(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, policy: RetentionPolicy
) -> None:
    """Delete the single copies of each outdated period. What a store does not delete is left to the next prune."""
    listings = await answers_before_deadline(stores, lambda store: list_keys(store, SINGLE), _LIST_TIMEOUT_S)
    if not any(listings.values()):
        return
    extent = await read_extent(stores, keyring, clock, keeps=Keep.HEADER)
    for name, listed in listings.items():
        for period, group in groupby(sorted(listed or ()), period_of):
            keys = list(group)
            if await _is_outdated(period, extent, policy, clock.now()):
                for first in range(0, len(keys), _BATCH):
                    await stores[name].delete(keys[first : first + _BATCH])


async def _is_outdated(period: str, extent: Extent, policy: RetentionPolicy, now: datetime) -> bool:
    """Decide whether a period has ended more than the grace period ago, or is of a history that the log has left.

    The grace period lets the files agent store its backlog. A period that was left stays for the window of recovery.
    """
    declared = extent.declared
    if declared is None:
        return False
    try:
        if period + DRAINED in declared.holders:
            ended = await declared.read(period + DRAINED)
            return now - datetime.fromisoformat(ended.at) >= policy.grace
        if concerns(period, extent.system_identifier, extent.timeline):
            return False
        began = await declared.read(period)
    except (Damaged, Unavailable):
        return False
    return now - datetime.fromisoformat(began.at) >= policy.pitr
