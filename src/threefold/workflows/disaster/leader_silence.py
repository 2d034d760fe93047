"""Finds out for an operator's switch whether the leader still reports, or has been lost since its last beacon."""

from __future__ import annotations

from datetime import datetime

from threefold.assembly.bootstrap.components import Components
from threefold.engine.health.beacon import PERIOD_S, SILENCE_S, LeaderStatus, read_leader, sequence
from threefold.engine.health.wake_up import may_wake, next_beacon
from threefold.kernel.errors import Unavailable
from threefold.workflows.idle_leader import awake_leader


async def last_beacon(parts: Components) -> tuple[LeaderStatus | None, bool]:
    """Return the leader's beacon, and whether it is so old that the leader counts as silent.

    A recent beacon is returned without a wait, although its writer may be gone. `later_beacon` checks that.
    """
    leader = await awake_leader(parts)
    if leader is None or _age_s(parts, leader) < SILENCE_S:
        return leader, False
    later = await _wait_for_beacon(parts, leader)
    return later or leader, later is None


async def later_beacon(parts: Components, last: LeaderStatus) -> tuple[LeaderStatus, bool]:
    """Wait for a later beacon than ``last``. Returns the newest beacon, and whether the leader is silent.

    Raises Unavailable if no store answers at the end of the wait, because that does not show silence.
    """
    later = await (awake_leader(parts) if may_wake(last, parts.clock) else _wait_for_beacon(parts, last))
    if later is not None and sequence(later) > sequence(last):
        return later, False
    if (newest := await read_leader(parts.stores, parts.keyring)) is None:
        raise Unavailable(
            "the stores do not answer in time to show whether the active site works",
            hint="try again; if that site is lost, add --yes",
        )
    return max(last, newest, key=sequence), sequence(newest) <= sequence(last)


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
