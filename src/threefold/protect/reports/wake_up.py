"""Makes an idle leader (protect/leader/idleness.py) write a beacon, for a process that needs a current one.

The leader sees a session on the primary within a second. A process that cannot open one writes ``beacons/wake-up``,
which the leader reads from one store after another. It names the idle beacon, so an old request has no effect.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from operator import attrgetter
from typing import Final

import psutil

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import Damaged
from threefold.kernel.machine.machine_id import this_machine
from threefold.kernel.majority import STORES
from threefold.kernel.parsing.json_records import reader_of
from threefold.postgres.sql import read_only_session
from threefold.protect.reports.leader_beacon import WAKE_POLL_S, LeaderStatus, read_leader, read_leaders, sequence
from threefold.storage.stores.beacons import Beacon, accepted_by
from threefold.storage.stores.store import ObjectStore

KEY: Final = "beacons/wake-up"
CHECK_SESSION: Final = "threefold check again"  # it also makes the leader repeat its checks
# While the primary has a session with one of these names, the leader is not idle. Earlier builds use them too.
SESSIONS: Final = ("threefold status", "threefold snapshot", "threefold sentinel", "threefold wait", CHECK_SESSION)
ANSWER_S: Final = 4.0  # allows for the leader's next check for requests, and for its write of the beacon
OTHER_COPIES_S: Final = 1.0
_LOGIN_S: Final = 2.0
_POLL_S: Final = 0.2
_LONG_GONE: Final = timedelta(days=1)  # more than the error of any clock, also with a wrong time zone

Stores = Mapping[str, ObjectStore]


@dataclass(frozen=True, slots=True)
class _WakeUpRequest:
    beacon: tuple[int, int]  # the `sequence` of the idle beacon
    machine: str
    at: float  # by the monotonic clock of that machine


_BEACON: Final[Beacon[_WakeUpRequest]] = Beacon(
    KEY, DocumentFormat("wake-up"), reader_of(_WakeUpRequest), order=attrgetter("beacon")
)


async def current_leader(stores: Stores, keyring: Keyring, clock: Clock) -> LeaderStatus | None:
    """Return the leader's newest beacon or None. An idle leader is first woken through the stores."""
    leader = await read_leader(stores, keyring)
    return await wake_by_stores(stores, keyring, clock, leader) if leader and may_wake(leader, clock) else leader


async def wake_by_stores(stores: Stores, keyring: Keyring, clock: Clock, idle: LeaderStatus) -> LeaderStatus:
    """Ask an idle leader through the stores for a new beacon, and return that, or ``idle`` if none arrives."""
    return await next_beacon(stores, keyring, clock, idle, await request_wake_up(stores, keyring, clock, idle)) or idle


def may_wake(leader: LeaderStatus, clock: Clock) -> bool:
    """Decide whether it is worth waking the leader: its beacon is that of an idle leader that may still run."""
    if not leader.idle_s or (leader.machine == this_machine() and not psutil.pid_exists(leader.pid)):
        return False
    return clock.now() - datetime.fromisoformat(leader.at) < _LONG_GONE


async def wake_at_primary(
    stores: Stores, keyring: Keyring, clock: Clock, idle: LeaderStatus, dsn: str
) -> LeaderStatus | None:
    """Wake an idle leader by opening a session on its primary, and return its new beacon, or None without one.

    Raises ThreefoldError if the session cannot be opened.
    """
    async with read_only_session(dsn, application_name=SESSIONS[0], timeout_s=_LOGIN_S):
        return await next_beacon(stores, keyring, clock, idle, ANSWER_S)


async def request_wake_up(stores: Stores, keyring: Keyring, clock: Clock, idle: LeaderStatus) -> float:
    """Ask an idle leader for a new beacon through the stores, and return within how many seconds it is due.

    The time since this machine's earlier request counts, so that only the first command after a disaster waits.
    """
    now = clock.monotonic()
    request = _WakeUpRequest(sequence(idle), this_machine(), now)
    copies = await _BEACON.read(stores, keyring)
    written_at = [each.at for each in copies.by_store.values() if replace(each, at=now) == request]
    if not written_at:
        written_at = [now for _ in accepted_by(await _BEACON.write(stores, request, keyring, clock))]
    if not written_at:
        return idle.idle_s + ANSWER_S
    polls = 1 + max(len(stores), STORES) - len(written_at)  # the leader also polls the stores that this process lacks
    return polls * WAKE_POLL_S + ANSWER_S - max(now - max(written_at), 0)


def is_requested(body: bytes, keyring: Keyring, first_idle: LeaderStatus) -> bool:
    """Decide whether ``body`` is a request to wake up that was made after the beacon ``first_idle``."""
    try:
        return _BEACON.decode(body, keyring).beacon >= sequence(first_idle)
    except Damaged:
        return False


async def next_beacon(
    stores: Stores, keyring: Keyring, clock: Clock, idle: LeaderStatus, within_s: float
) -> LeaderStatus | None:
    """Wait up to ``within_s`` for a later beacon of the leader than ``idle``, and return it, or None.

    It also waits briefly for the beacon's other copies: each proves that its store accepts writes.
    """
    until, newer = clock.monotonic() + within_s, list[LeaderStatus]()
    while clock.monotonic() < until:
        await clock.sleep(_POLL_S)
        copies = await read_leaders(stores, keyring)
        if newer := [each for each in copies if sequence(each) > sequence(idle)] or newer:
            until = min(until, clock.monotonic() + (OTHER_COPIES_S if len(newer) < len(copies) else 0))
    return max(newer, key=sequence, default=None)
