"""Builds what prune and the retention locks need from the settings.

A module of its own, because most commands start faster without these imports.
"""

from __future__ import annotations

from threefold.kernel.output.progress import Progress
from threefold.protect.components import Components
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.address import is_loopback
from threefold.storage.vault.retention import RetentionPolicy
from threefold.upkeep.prune.renew import Renewal
from threefold.upkeep.prune.sparse import MIB, Thresholds


def policy_of(settings: Settings) -> RetentionPolicy:
    """The retention policy that prune applies."""
    rules = settings.retention
    return RetentionPolicy(
        rules.pitr,
        rules.daily,
        rules.weekly,
        rules.monthly,
        rules.grace,
        trusts_clock=bool(stores_elsewhere(settings)),
        yearly=rules.yearly,
        log_between_copies=settings.system.log_between_copies,
    )


def stores_elsewhere(settings: Settings) -> set[str]:
    """Return the names of the buckets on other machines, which are certain to tell their time."""
    return {store.name for store in settings.store if store.kind.is_bucket and not is_loopback(store.host)}


def thresholds_of(settings: Settings) -> Thresholds | None:
    """The thresholds for the packs that prune rewrites. None: it rewrites none."""
    rules = settings.retention
    if not rules.repack_below:
        return None
    return Thresholds(rules.repack_below, rules.repack_least_mib * MIB, rules.repack_most_mib * MIB)


def renewal_of(parts: Components, progress: Progress | None = None, *, once: bool = False) -> Renewal | None:
    """The task that extends the locks of needed objects. None: no store has locks. ``once``: make a single pass."""
    settings = parts.settings
    if not settings.locked_stores:
        return None
    return Renewal(
        parts.stores,
        settings.locked_stores,
        parts.keyring,
        parts.clock,
        policy_of(settings),
        settings.locks.period,
        progress=progress,
        once=once,
    )
