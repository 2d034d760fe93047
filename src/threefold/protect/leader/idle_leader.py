"""Wakes an idle leader for a command, with the login of the settings (protect/reports/wake_up.py)."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.protect.components import Components, active_site_reader, primary_of
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader, sequence
from threefold.protect.reports.wake_up import (
    OTHER_COPIES_S,
    may_wake,
    next_beacon,
    request_wake_up,
    wake_at_primary,
    wake_by_stores,
)


async def awake_leader(parts: Components, *, by_stores: bool = True) -> LeaderStatus | None:
    """Return the leader's current status, and wake an idle leader for that.

    Unlike `current_leader`, it first asks at the primary, which is faster. Without ``by_stores``, it asks only there.
    """
    leader = await read_leader(parts.stores, parts.keyring)
    if leader is None or not may_wake(leader, parts.clock):
        return leader
    with suppress(ThreefoldError):
        if newer := await _wake_at_primary(parts, leader):
            return newer
    return await wake_by_stores(parts.stores, parts.keyring, parts.clock, leader) if by_stores else leader


async def wake_for_status(parts: Components, copies: Collection[LeaderStatus]) -> bool:
    """Returns whether the leader was idle, and has had the time to answer. ``copies``: its beacon in each store.

    The stores are used only if this process has no login. A silent primary makes the protection unknown anyway.
    """
    older, leader = min(copies, key=sequence), max(copies, key=sequence)
    if leader.paused_s and not leader.idle_s and older != leader:
        # It is just waking up. A store whose copy is on its way would seem to have refused writes since the pause.
        await next_beacon(parts.stores, parts.keyring, parts.clock, older, OTHER_COPIES_S)
        return True
    # If only the spared store answers, the protection is unknown whatever the leader reports.
    if not may_wake(leader, parts.clock) or leader.spared:
        return False
    try:
        await _wake_at_primary(parts, leader)
    except BadInput:
        within_s = await request_wake_up(parts.stores, parts.keyring, parts.clock, leader)
        if within_s > leader.idle_s:  # no store has accepted the request
            return False
        await next_beacon(parts.stores, parts.keyring, parts.clock, leader, within_s)
    except ThreefoldError:
        return False
    return True


async def _wake_at_primary(parts: Components, leader: LeaderStatus) -> LeaderStatus | None:
    primary = (
        (await active_site_reader(parts)()).primary
        if leader.switch
        else primary_of(parts.settings, parts.settings.system.dsn)
    )
    if primary is None:
        raise BadInput(f"no connection settings for {leader.site}")
    return await wake_at_primary(parts.stores, parts.keyring, parts.clock, leader, primary.dsn)
