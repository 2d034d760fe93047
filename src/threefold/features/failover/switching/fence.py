"""Fixes the end of the log for a switch, so that no earlier leader can settle another byte.

switch.py decides when to fence, and whether the standby's unconfirmed WAL may be added. It has the safety argument.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound
from threefold.kernel.lsn import Lsn
from threefold.protect.reports.rollbacks import read_voters
from threefold.storage.quorum.announcements import newest_announcement
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.history import systems_of
from threefold.storage.quorum.kept_data import checked_fence, stores_with_their_data
from threefold.storage.quorum.membership import ConfiguredStores, MembershipChangedError, StoreReplacedError
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.parts import timeline_of
from threefold.storage.quorum.recovery_reader import READ_TIMEOUT_S, Extent, agreed_format
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.quorum.start import log_after_start, opening, start
from threefold.storage.stores.store import ObjectStore


async def set_fence(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    surplus: Callable[[Lsn, int, int], Awaitable[bytes]],
    cache: EntryCache,
) -> Extent:
    """Claim an epoch, seal all lower ones, and create slot 0. Returns the final log, without its history files.

    Slot 0 contains the entries that the take-over found on one store only. So every reader of two stores finds the same
    end of the log.

    Slot 0 also contains the WAL that the standby has received beyond that end. The standby streams some milliseconds
    ahead of the stores, and what it has replayed cannot be undone. No commit in this WAL was confirmed, and the source
    wrote it directly after the last byte of the log, so the log can include it. ``surplus`` returns this WAL, given the
    end, the timeline and the system identifier of the log.

    Raises Unavailable, NotFound, and Fenced if another process claimed a higher epoch: read the journal then.
    """
    driver = Driver(stores, clock)
    membership = await driver.run(newest_announcement(tuple(stores), keyring), timeout_s=READ_TIMEOUT_S)
    voters = ConfiguredStores(tuple(stores)).known(membership) if membership.generation else tuple(stores)
    before = await read_voters({name: stores[name] for name in voters}, keyring, clock)
    log = agreed_format(before, keyring, QUORUM)
    incarnations = {name: each.incarnation for name, each in before.members.items()}
    scope = Scope(
        tuple(before.members),
        Codec(keyring, log.log),
        clock.new_id(),
        QUORUM,
        log.segment_bytes,
        membership=membership,
        settled=cache.entries(incarnations, clock.monotonic()),
    )
    try:
        epoch, found = await checked_fence(driver, scope, stores, incarnations)
    except MembershipChangedError as moved:
        raise StoreReplacedError(moved.membership) from None
    if found is None:
        raise NotFound("the log is empty: no database was protected yet", hint="start `threefold protect`")
    begin = opening(found, found.timeline, found.end)
    system = systems_of(log.log, found.earlier)[-1]
    begin = replace(begin, wal=begin.wal + await surplus(found.end, timeline_of(found.timeline), system))
    first = await driver.run(start(scope, epoch, begin), timeout_s=READ_TIMEOUT_S)
    # A store that was emptied since would have accepted slot 0 in the place of a rival's seal.
    await stores_with_their_data({name: stores[name] for name in scope.stores}, incarnations)
    return Extent(log, scope.stores, log_after_start(found, first), {}, ())
