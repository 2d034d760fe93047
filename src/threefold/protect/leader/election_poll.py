"""Waits until this DRaaS server may lead: observes the leader and the primary, and lets election.py decide."""

from __future__ import annotations

import os
from contextlib import AsyncExitStack
from enum import Enum, auto
from typing import NamedTuple, Self

import psutil

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Origin
from threefold.postgres.hosts import has_several
from threefold.postgres.sql import SqlLink, read_only_session
from threefold.protect.leader.election import Contender, Election, TakeoverObservation, TakeoverTimeouts
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.primary.active_site import ActiveSite, PrimaryAddress
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.protect.reports import leader_beacon
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.wake_up import request_wake_up
from threefold.storage.quorum import object_keys
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import Page

_POLL_S = 0.5
# A server that starts beside a leader on the same machine usually replaces it within seconds, while commits wait.
_RESTART_POLL_S = 0.1
_RESTART_S = 60.0
_SQL_TIMEOUT_S = 2.0
_PRIMARY_STATE_SQL = f"""
SELECT NOT pg_is_in_recovery() AS production, {STARTED_SQL} AS started,
       extract(epoch FROM now() - pg_postmaster_start_time())::float8 AS uptime_s,
       EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = %s AND active) AS streams,
       EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = %s) AS chosen
"""  # noqa: S608 - only constants


class ElectionOutcome(Enum):
    """How a wait for leadership has ended. Only the first two allow a take-over."""

    AT_ONCE = auto()
    AFTER_WAIT = auto()
    MET_PRODUCTION = auto()  # the leader protects another living server
    CHANGED = auto()  # a person has chosen the primary, or another server has its address


class _PrimaryState(NamedTuple):
    """The primary's answer to one poll. The defaults stand for a primary that does not answer."""

    production: bool = False
    started: str = ""
    uptime_s: float = 0.0
    streams: bool = False
    chosen: bool = False


async def wait_for_leadership(
    deps: LeaderContext,
    active: ActiveSite,
    primary: PrimaryAddress,
    timeouts: TakeoverTimeouts,
    contender: Contender,
    *,
    fenced: bool,
    choice: str,
) -> ElectionOutcome:
    """Wait until this DRaaS server should take over the log, or has to judge its primary again.

    ``fenced`` means that another DRaaS server ended our epoch. If the newest beacon is still ours then, that server is
    about to lead. ``choice`` names the replication slot that appears when a person chooses the primary.
    """
    clock = deps.clock
    election = Election(timeouts, active.switch, clock.monotonic(), contender)
    elected, began, wake_up_overdue = ElectionOutcome.AT_ONCE, clock.monotonic(), False
    async with _PrimaryView(primary, choice) as view:
        while True:
            leader, known = await leader_beacon.find_leader(
                deps.stores, deps.keyring, lambda copies: deps.feed.read_all(copies, clock.monotonic())
            )
            local_pid = leader.pid if leader is not None and leader.machine == deps.machine else None
            if local_pid == os.getpid() and not fenced:
                return elected
            state = await view.poll()
            if state.chosen or view.has_other_server:
                return ElectionOutcome.CHANGED
            seen = TakeoverObservation(
                leader,
                gone=local_pid is not None and not psutil.pid_exists(local_pid),
                claimed=await _highest_claim(deps, leader) if state.production and not state.streams else 0,
                production=state.production,
                streams=state.streams,
                beacon_unknown=not known,
                started=state.started,
                wake_up_overdue=wake_up_overdue,
                uptime_s=state.uptime_s,
            )
            if why := election.takeover_reason(seen, clock.monotonic()):
                if elected is ElectionOutcome.AFTER_WAIT:
                    deps.report("taking over", reason=why)
                return elected
            if election.met_production:
                return ElectionOutcome.MET_PRODUCTION
            wake_up_overdue = await _wake(deps, leader)
            if elected is ElectionOutcome.AT_ONCE:
                _report_wait(deps, leader)
            elected = ElectionOutcome.AFTER_WAIT
            restarts = local_pid is not None and clock.monotonic() - began < _RESTART_S
            await clock.sleep(_RESTART_POLL_S if restarts else _POLL_S)


async def _wake(deps: LeaderContext, leader: LeaderStatus | None) -> bool:
    """Ask an idle leader for a beacon, and return whether its answer is overdue, as after a recovery's request."""
    if leader is None or not leader.idle_s:
        return False
    return await request_wake_up(deps.stores, deps.keyring, deps.clock, leader) <= 0


def _report_wait(deps: LeaderContext, leader: LeaderStatus | None) -> None:
    """Log why this DRaaS server does not take over at once."""
    if leader is None:
        deps.report(
            "waiting: too few stores answer to know whether another protection service runs",
            level="warning",
            origin=Origin.STORES.value,
        )
    else:
        deps.report("waiting: a leader may be alive", epoch=leader.epoch, host=leader.host, pid=leader.pid)


async def _highest_claim(deps: LeaderContext, leader: LeaderStatus | None) -> int:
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

    def __init__(self, primary: PrimaryAddress, choice: str) -> None:
        """Remember the primary's address, without opening the session yet."""
        self._primary = primary
        self._choice = choice
        self._starts: set[str] = set()  # of the postmasters that have answered as a primary
        self._stack = AsyncExitStack()
        self._link: SqlLink | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the session on the primary, if one is open."""
        await self._stack.aclose()

    @property
    def has_other_server(self) -> bool:
        """Return whether another postmaster has answered than at first, after a restart or a promotion."""
        return len(self._starts) > 1

    async def poll(self) -> _PrimaryState:
        """Ask the primary whether it takes writes, streams from our replication slot, and was chosen by a person."""
        try:
            if self._link is None:
                opening = read_only_session(
                    self._primary.dsn, application_name="threefold wait", timeout_s=_SQL_TIMEOUT_S
                )
                self._link = await self._stack.enter_async_context(opening)
            (row,) = await self._link.rows(_PRIMARY_STATE_SQL, self._primary.slot, self._choice)
            if await self._link.gives_way():
                await self._close()
        except ThreefoldError:
            await self._close()
            return _PrimaryState()
        if row["production"]:
            self._starts.add(row["started"])
        if not row["streams"] and has_several(self._primary.dsn):
            await self._close()  # the leader may have left this server for a promoted one
        return _PrimaryState(**row)

    async def _close(self) -> None:
        """Close the session, so that the next `poll` connects again."""
        self._link = None
        await self._stack.aclose()
