"""Finds out for an operator's switch whether the leader still reports, or has been lost since its last beacon."""

from __future__ import annotations

from datetime import datetime

from threefold.kernel.errors import Unavailable
from threefold.protect.reports.idle_leader import awake_leader
from threefold.protect.reports.leader_beacon import PERIOD_S, SILENCE_S, LeaderStatus, find_leader, sequence
from threefold.protect.reports.wake_up import may_wake, next_beacon, wake_by_stores
from threefold.settings.components import Components


async def last_beacon(parts: Components) -> tuple[LeaderStatus | None, bool]:
    """Return the leader's beacon, and whether it is so old that the leader counts as silent.

    A recent beacon is returned without a wait, although its writer may be gone. `proven_beacon` checks that.
    """
    leader = await awake_leader(parts)
    if leader is None or _age_s(parts, leader) < SILENCE_S:
        return leader, False
    later = await _wait_for_beacon(parts, leader)
    return later or leader, later is None


async def proven_beacon(
    parts: Components, last: LeaderStatus | None, *, silent: bool
) -> tuple[LeaderStatus | None, bool]:
    """Check the result of `last_beacon`, and return the newest beacon and whether the leader is silent.

    A leader that says it streams has to write a later beacon. Raises Unavailable if the stores do not answer, because
    that shows neither silence nor that there is no leader.
    """
    last = last or await _read_beacon(parts, None)
    if last is None or not (last.state == "streaming" or last.waits_for_line):
        return last, silent
    if silent:
        later = None
    elif may_wake(last, parts.clock):
        later = await wake_by_stores(parts.stores, parts.keyring, parts.clock, last)
    else:
        later = await _wait_for_beacon(parts, last)
    if later is None or later == last:
        later = await _read_beacon(parts, last) or last
    return later, sequence(later) == sequence(last)


async def _read_beacon(parts: Components, last: LeaderStatus | None) -> LeaderStatus | None:
    """Return the leader's beacon, or None if there is none. Raises Unavailable without a copy as new as ``last``."""
    leader, certain = await find_leader(parts.stores, parts.keyring)
    if not certain or (last is not None and (leader is None or sequence(leader) < sequence(last))):
        raise Unavailable(
            "the stores do not answer in time to show whether the active site works",
            hint="try again; if that site is lost: threefold failover --yes",
        )
    return leader


async def _wait_for_beacon(parts: Components, last: LeaderStatus) -> LeaderStatus | None:
    """Wait for a later beacon until ``last`` is `SILENCE_S` old, and return it, or None.

    The clocks of the two machines may differ, so the wait is always longer than the leader's period, and never longer
    than `SILENCE_S`.
    """
    within_s = min(max(SILENCE_S - _age_s(parts, last), 1.25 * PERIOD_S), SILENCE_S)
    return await next_beacon(parts.stores, parts.keyring, parts.clock, last, within_s)


def _age_s(parts: Components, leader: LeaderStatus) -> float:
    """Return the age of a beacon in seconds, by this machine's clock."""
    return (parts.clock.now() - datetime.fromisoformat(leader.at)).total_seconds()
