"""Waits until this DRaaS server may lead: observes the leader and the primary, and lets election.py decide."""

from __future__ import annotations

import os
from contextlib import AsyncExitStack
from typing import Self

import psutil

from threefold.engine.health import beacon
from threefold.engine.health.active_site import ActiveSite, PrimaryAddress
from threefold.engine.health.beacon import LeaderStatus
from threefold.engine.health.wake_up import request_wake_up
from threefold.engine.protect.deployment import Deployment
from threefold.engine.protect.election import Election, TakeoverObservation, TakeoverTimeouts
from threefold.kernel.errors import ThreefoldError
from threefold.postgres.hosts import has_several
from threefold.postgres.sql import SqlLink, read_only_session
from threefold.storage.quorum import object_keys
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import Page

_POLL_S = 0.5
# A server that starts beside a leader on the same machine usually replaces it within seconds, while commits wait.
_RESTART_POLL_S = 0.1
_RESTART_S = 60.0
_SQL_TIMEOUT_S = 2.0
_PRIMARY_STATE_SQL = """
SELECT NOT pg_is_in_recovery() AS production,
       EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = %s AND active) AS streams
"""


async def wait_for_leadership(
    deps: Deployment,
    active: ActiveSite,
    primary: PrimaryAddress,
    timeouts: TakeoverTimeouts,
    *,
    fenced: bool,
    new_part: bool = False,
) -> bool:
    """Wait until this DRaaS server should take over the log, and return whether it had to wait at all.

    ``fenced`` means that another DRaaS server ended our epoch. If the newest beacon is still ours then, that server is
    about to lead. ``new_part`` means that our primary does not continue the log.
    """
    clock = deps.clock
    election = Election(timeouts, active.switch, clock.monotonic(), new_part=new_part)
    waited = warned = False
    began = clock.monotonic()
    async with _PrimaryView(primary) as view:
        while True:
            leader, known = await beacon.find_leader(
                deps.stores, deps.keyring, lambda copies: deps.feed.read_all(copies, clock.monotonic())
            )
            ours = leader is not None and leader.machine == deps.machine and leader.pid == os.getpid()
            if ours and not fenced:
                return waited
            production, streams = await view.poll() if new_part or timeouts.cut_off is not None else (False, False)
            gone = leader is not None and leader.machine == deps.machine and not psutil.pid_exists(leader.pid)
            claimed = await _highest_claim(deps, leader) if production and not streams else 0
            seen = TakeoverObservation(leader, gone, claimed, production, streams, beacon_unknown=not known)
            why = election.takeover_reason(seen, clock.monotonic())
            if why:
                if waited:
                    deps.report("taking over", reason=why)
                return waited
            if leader is not None and leader.idle_s:
                await request_wake_up(deps.stores, deps.keyring, clock, leader)
            if not waited and leader is not None:
                deps.report("waiting: a leader may be alive", epoch=leader.epoch, host=leader.host, pid=leader.pid)
            elif not waited:
                deps.report("waiting: too few stores answer to know whether a leader is alive", level="warning")
            waited = True
            if election.protects_another and not warned and leader is not None:
                warned = True
                deps.report(
                    "this primary is not protected: another DRaaS server protects another server of this database",
                    level="error",
                    host=leader.host,
                    pid=leader.pid,
                    hint="to protect this one instead, stop that DRaaS server, then: threefold protect --take-over",
                )
            is_here = leader is not None and leader.machine == deps.machine
            await clock.sleep(_RESTART_POLL_S if is_here and clock.monotonic() - began < _RESTART_S else _POLL_S)


async def _highest_claim(deps: Deployment, leader: LeaderStatus | None) -> int:
    """Return the highest claimed epoch above the leader's that the stores list, or 0 if they list none.

    A new claim shows that another server may be taking over.
    """
    after = object_keys.epoch_key(leader.epoch) if leader else ""
    pages = await answers_before_deadline(deps.stores, lambda store: store.list(object_keys.EPOCHS, after=after))
    listed = (
        object_keys.last_number(each.key) for page in pages.values() if isinstance(page, Page) for each in page.objects
    )
    return max((number for number in listed if number is not None), default=0)


class _PrimaryView:
    """The session from which a waiting DRaaS server observes the primary. It is opened again after an error."""

    def __init__(self, primary: PrimaryAddress) -> None:
        """Remember the primary's address, without opening the session yet."""
        self._primary = primary
        self._stack = AsyncExitStack()
        self._link: SqlLink | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the session on the primary, if one is open."""
        await self._stack.aclose()

    async def poll(self) -> tuple[bool, bool]:
        """Ask the primary whether it takes writes, and whether a standby streams from our replication slot.

        Returns (False, False) if the primary does not answer.
        """
        try:
            if self._link is None:
                opening = read_only_session(
                    self._primary.dsn, application_name="threefold wait", timeout_s=_SQL_TIMEOUT_S
                )
                self._link = await self._stack.enter_async_context(opening)
            (row,) = await self._link.rows(_PRIMARY_STATE_SQL, self._primary.slot)
        except ThreefoldError:
            await self._close()
            return False, False
        if not row["streams"] and has_several(self._primary.dsn):
            await self._close()  # the leader may have left this server for a promoted one
        return bool(row["production"]), bool(row["streams"])

    async def _close(self) -> None:
        """Close the session, so that the next `poll` connects again."""
        self._link = None
        await self._stack.aclose()
