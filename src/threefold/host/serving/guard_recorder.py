"""The guard's recorder: reads in the stores whether the guard may act, declares its periods, and sends its alerts.

It runs as a child process of the guard, and only while the protection is faulty or a period has no end in the stores.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Final

from threefold.health.alerts.notifiers import apply_settings, new_notifier
from threefold.health.alerts.replacement_alert import ReplacementAlert
from threefold.health.checks.forecast import room_text
from threefold.health.checks.forecast_facts import read_primary_outlook
from threefold.health.facts.store_access import StoreAccess
from threefold.health.monitor import guard_faults
from threefold.health.rules.files_condition import awaited_backlog
from threefold.health.rules.health_settings import setup_of
from threefold.health.rules.judgement import way_out_by_sql
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError, TooFewStores, Unavailable
from threefold.kernel.output.finding import Origin
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.components import Components, active_site_reader, open_unchecked, primary_of, with_members
from threefold.protect.guard.folder import Period
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.guard.guard_wiring import guard_files, knowledge_in_folder, start_marks, store_addresses
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.process_lock import is_running
from threefold.protect.guard.records import GuardRecords, is_stored, knowledge_of
from threefold.protect.guard.single_store import copy_wal, while_single
from threefold.protect.guard.watch import Order
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.production.life import seems_elsewhere
from threefold.protect.production.primary_judgement import read_postmaster
from threefold.protect.production.standing import DescribedServer
from threefold.protect.production.stored_chain import StoredChain, records_on
from threefold.protect.production.succession import Succession
from threefold.protect.reports.files_beacon import find_agent
from threefold.protect.reports.leader_beacon import SILENCE_S, find_leader, read_leader
from threefold.protect.reports.start_failure import StartFailure
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.declarations import Declared
from threefold.storage.quorum.period_keys import place_of
from threefold.storage.stores.store import ObjectStore
from threefold.storage.stores.time_limits import line_timeout

_READ_TIMEOUT_S: Final = 3.0
_INTERVALS_S: Final = (1.0, 10.0)
_EAGER_S: Final = 300.0  # after a change, the stores are read at the short interval for this long
_REOPEN_AFTER_S: Final = 60.0  # of failures: the members or the keys may have changed
_LISTEN_INTERVAL_S: Final = 2.0  # while the other reads fail
_FIRST_ANSWER_S: Final = 10.0
_SUCCESSOR_WAIT_S: Final = 2.0
_LAST_ALERT_S: Final = 8.0
_SESSION: Final = "threefold recorder"
_DEPOSED_HINT: Final = "keep the application off this database; `threefold status` on its machine has the next steps"


class GuardRecorder:
    """Does the guard's work with the stores and the alerts: it records the periods without protection.

    ``tell`` receives what the stores have said (None if they did not answer), and the keys of ended periods.
    """

    def __init__(self, settings: Settings, clock: Clock, tell: Callable[[Knowledge | None, set[str]], None]) -> None:
        self._settings = settings
        self._clock = clock
        self._tell = tell
        self._order = Order()
        self._ordered = asyncio.Event()
        self._has_confirmed = False  # otherwise the periods are those of an earlier guard, and may have ended
        self._changed_at = clock.monotonic()
        self._knowledge = knowledge_in_folder(settings)
        self._ended: set[str] = set()
        self._failure = ""
        self._failure_origin: Origin | None = None
        self._started_at = clock.monotonic()
        self._unasked: set[str] = set()  # the stores that have yet to answer the first question for successions
        self._has_heard_news = False  # a single store has shown a succession that the guard did not know
        self._alerting = asyncio.Lock()
        self._notifier = new_notifier(settings.system.name, "guard", clock)
        apply_settings(self._notifier, settings, clock)
        self._replacement = ReplacementAlert(self._notifier, settings, clock)
        self._server: DescribedServer | None = None  # the primary, as the guard has last seen it

    def set_order(self, order: Order) -> None:
        self._order, self._changed_at = order, self._clock.monotonic()
        self._has_confirmed = self._has_confirmed or order.confirms
        self._server = order.server or self._server
        self._ordered.set()

    async def run(self, stop: asyncio.Event) -> None:
        """Work until ``stop`` is set. If the guard has ended during a period, say that commits wait again."""
        work = self._keep_records(), self._keep_single_copy(), self._alerts(), self._notifier.run()
        tasks = [asyncio.create_task(each) for each in work]
        try:
            await stop.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(_LAST_ALERT_S):
                    await self._last_alert()
        finally:
            await cancel_and_wait(*tasks)

    async def _keep_records(self) -> None:
        while True:
            try:
                async with open_unchecked(self._settings) as unchecked:
                    await self._use_stores(unchecked)
            except ThreefoldError as error:
                self._failed(error)
                await self._clock.sleep(_INTERVALS_S[0])

    async def _use_stores(self, unchecked: Components) -> None:
        """Work with the members, and meanwhile ask each store of the settings for successions, whatever else fails."""
        self._unasked = set(unchecked.all_stores)
        listening = [asyncio.create_task(self._listen(name, unchecked)) for name in unchecked.all_stores]
        try:
            reopen_at = self._clock.monotonic() + _REOPEN_AFTER_S
            while self._clock.monotonic() < reopen_at:
                try:
                    async with with_members(unchecked) as parts:
                        self._notifier.access = StoreAccess(parts.stores, parts.keyring, parts.health, parts.clock)
                        await self._rounds(parts)
                except ThreefoldError as error:  # the settings or the keys may be outdated
                    self._notifier.access = None
                    self._failed(error)
                    await self._clock.sleep(_INTERVALS_S[0])
        finally:
            self._notifier.access, self._unasked = None, set()
            await cancel_and_wait(*listening)

    async def _keep_single_copy(self) -> None:
        """Give the only store that answers the WAL. This has its own clients, as those of the records are reopened."""
        while True:
            if self._own_periods():
                with suppress(ThreefoldError):  # `_keep_records` logs it
                    async with open_unchecked(self._settings) as parts:
                        await while_single(self._own_periods, parts.all_stores, parts.clock, partial(self._copy, parts))
            await self._clock.sleep(_INTERVALS_S[0])

    def _own_periods(self) -> list[Period]:
        """Return the unended periods, unless the primary is a copy or replaced, and so must store nothing."""
        if self._order.is_copy or self._successor():
            return []
        return [period for period in self._order.periods if period.key not in self._ended]

    async def _copy(self, parts: Components, period: str, store: ObjectStore) -> None:
        await copy_wal(primary_of(self._settings, self._knowledge.dsn), parts.keyring, parts.clock, period, store)

    async def _listen(self, name: str, parts: Components) -> None:
        """Learn the successions that one store shows. A slow store has all the time that it needs."""
        while True:
            if records := await records_on(parts.all_stores[name], parts.keyring):
                before = self._knowledge.successions
                self._learn(self._knowledge.with_heard(records))
                self._has_heard_news |= self._knowledge.successions != before
            self._unasked.discard(name)
            await self._clock.sleep(_LISTEN_INTERVAL_S if self._failure else _INTERVALS_S[1])

    async def _rounds(self, parts: Components) -> None:
        """Returns when the stores have failed for so long that they should be opened again."""
        records = GuardRecords(parts.stores, parts.keyring, parts.clock, socket.gethostname())
        worked_at = self._clock.monotonic()
        while self._clock.monotonic() - worked_at < _REOPEN_AFTER_S:
            try:
                await self._round(parts, records)
                worked_at, self._failure = self._clock.monotonic(), ""
            except Unavailable as error:
                self._failed(error)
            await self._clock.sleep(_INTERVALS_S[self._clock.monotonic() - self._changed_at > _EAGER_S])

    async def _round(self, parts: Components, records: GuardRecords) -> None:
        declaring = asyncio.create_task(self._declare(records))
        try:
            news, has_snapshot = await read_knowledge(parts, self._knowledge, self._server)
            self._learn(replace(news, allowed=self._knowledge.allowed, obstacle=self._knowledge.obstacle))  # the fence
        except Unavailable as error:
            self._failed(error)
            raise
        finally:
            declared = await declaring
        if self._settings.system.max_wait is not None and not self._order.is_copy:
            obstacle = await records.allow_limit(declared, parts.registry.gate)
            news = replace(news, allowed=not obstacle, obstacle=obstacle)
        self._learn(news)
        self._tell(self._knowledge, self._ended)
        if self._order.is_copy:
            return
        periods = [each for each in self._order.periods if each.key not in self._ended]
        ended = {each.key for each in periods if is_stored(declared, each.key) and self._is_superseded(each.key)}
        if periods and has_snapshot and not ended:
            ended = await self._settle(records, periods, declared)
        if ended:
            await self._announce(self._ended | ended)
            self._ended |= ended
            self._tell(self._knowledge, self._ended)

    async def _declare(self, records: GuardRecords) -> Declared:
        """One store that has a period is enough for a warning, so this does not wait for a quorum."""
        declared = await records.listed()
        due = [each for each in self._order.periods if not is_stored(declared, each.key)]
        if due and not self._order.is_copy and not await self._may_be_clone(records, due[-1]):
            await asyncio.gather(*(records.declare(each, declared) for each in due))
        return declared

    async def _may_be_clone(self, records: GuardRecords, period: Period) -> bool:
        """Decide whether production seems to run elsewhere on the period's timeline, so that it would be blamed."""
        place = place_of(period.key)
        with suppress(ThreefoldError):
            leader = await read_leader(records.stores, records.keyring)
            if leader is None or place is None:
                return False
            if leader.timeline == place.timeline or leader.system_identifier != place.system:
                postmaster = await read_postmaster(primary_of(self._settings, self._knowledge.dsn).dsn)
                return postmaster is not None and seems_elsewhere(leader, postmaster, self._clock.now())
        return False

    async def _settle(self, records: GuardRecords, periods: list[Period], declared: Declared) -> set[str]:
        primary = primary_of(self._settings, self._knowledge.dsn)
        with suppress(ThreefoldError):  # the guard logs that the primary does not answer
            async with aclosing(await GuardSession.open(primary.dsn, primary.slot, _SESSION)) as session:
                return await records.settle(periods, declared, session.read)
        return set()

    def _is_superseded(self, key: str) -> bool:
        """Whether the log has left the period's timeline. Its declaration then stays without an end."""
        place = place_of(key)
        return place is None or self._knowledge.has_left(place, self._server)

    def _learn(self, news: Knowledge) -> None:
        self._knowledge = self._knowledge.updated(news)
        self._notifier.is_muted = self._successor() is not None
        with suppress(OSError):  # the guard logs it
            guard_files(self._settings).learn(self._knowledge)

    def _successor(self) -> Succession | None:
        """Return the succession that has replaced the primary. If that has not answered yet, the folder decides."""
        if self._server is None:
            return guard_files(self._settings).successor()
        return self._knowledge.standing(self._server).by

    def _failed(self, error: ThreefoldError) -> None:
        """Tell the guard that an attempt has failed. It then stops waiting for news, so a slow store is awaited."""
        if error.message != self._failure:
            log_event("the guard cannot read the stores", level="warning", **error.for_log())
        self._failure = error.message
        self._failure_origin = error.origin
        if self._has_heard_news:
            self._has_heard_news = False
            self._tell(self._knowledge, self._ended)
        elif not self._unasked or self._clock.monotonic() - self._started_at > _FIRST_ANSWER_S:
            self._tell(None, self._ended)

    async def _alerts(self) -> None:
        while True:
            await self._announce(self._ended)
            self._notifier.observe({})  # retries what a receiver has not accepted
            with suppress(TimeoutError):
                async with asyncio.timeout(_INTERVALS_S[0]):
                    await self._ordered.wait()
            self._ordered.clear()

    async def _announce(self, ended: set[str]) -> None:
        async with self._alerting:
            order, notifier = self._order, self._notifier
            if by := self._successor():
                await self._replacement.tell(by)
                return
            notifier.is_muted = False
            if order.is_copy:  # its DRaaS server sends the one alert about a copy
                return
            if order.confirms and not (order.refusal or order.refused_login):
                # This comes first: an alert about the period would repeat an open fault that nobody can save.
                await notifier.announce(guard_faults.LIMITED_AGAIN)
            unended = [each for each in order.periods if each.key not in ended]
            if unended and self._has_confirmed and guard_faults.GOES_ON not in notifier.log.open_faults():
                detail = await self._seen_in_stores()
                origin = self._failure_origin if self._failure else None
                fault = guard_faults.going_on(unended[-1].cause, await self._room(), detail=detail, origin=origin)
                age = self._clock.now() - datetime.fromisoformat(unended[-1].at)
                await notifier.announce(replace(fault, since_s=age.total_seconds() + order.waited_s))
            elif order.periods and not unended:
                left = any(map(self._is_superseded, (each.key for each in order.periods)))
                await notifier.announce(guard_faults.period_ended(caught_up=not left))
            if order.refused_login and not order.is_deposed and (failure := self._failure_of_server()):
                await notifier.announce(guard_faults.locked_out(order.refused_login, failure.hint))
            elif order.refusal:
                way_out = way_out_by_sql() if order.is_unable else self._way_out
                hint = _DEPOSED_HINT if order.is_deposed else way_out
                await notifier.announce(guard_faults.unlimited(order.refusal, hint))

    def _failure_of_server(self) -> StartFailure | None:
        """Return the error of this machine's DRaaS server. One that is still connected would confirm the commits."""
        failures = start_marks(self._settings).failures(self._clock)
        return next((each for each in failures if each.process == APPLICATION_NAME and each.is_recent), None)

    async def _seen_in_stores(self) -> str:
        """Say what the stores show about a period's cause, or return "". The guard itself sees only the primary."""
        if self._failure:
            return self._failure
        with suppress(ThreefoldError, TimeoutError):
            async with line_timeout(_READ_TIMEOUT_S):
                if self._notifier.access and (full := await self._full_line(self._notifier.access)):
                    log_event("the guard confirms saves until the stores have caught up", reason=full)
                    return full
        return ""

    async def _full_line(self, access: StoreAccess) -> str:
        """Return what a current beacon of the leader or of a files agent says about a full line, or ""."""
        now = self._clock.now()
        leader = await read_leader(access.stores, access.keyring)
        if leader and leader.waits_for_line and (now - datetime.fromisoformat(leader.at)).total_seconds() <= SILENCE_S:
            return leader.reason
        for standby in self._settings.files_standbys:
            agent, _ = await find_agent(access.stores, access.keyring, standby)
            if agent and (backlog := awaited_backlog(agent, now)):
                return backlog.text
        return ""

    async def _last_alert(self) -> None:
        await self._announce(self._ended)
        if self._order.confirms and not self._order.is_copy:
            await self._clock.sleep(_SUCCESSOR_WAIT_S)
            if not is_running(guard_files(self._settings)):
                self._order = replace(self._order, confirms=False)
                await self._notifier.announce(guard_faults.guard_ended(self._way_out))

    @property
    def _way_out(self) -> str:
        return setup_of(self._settings).way_out

    async def _room(self) -> str:
        with suppress(ThreefoldError):
            primary = primary_of(self._settings, self._knowledge.dsn)
            return room_text(await read_primary_outlook(primary.dsn, _READ_TIMEOUT_S), primary.slot)
        return ""


async def read_knowledge(
    parts: Components, known: Knowledge, server: DescribedServer | None = None
) -> tuple[Knowledge, bool]:
    """Read what the stores say, and whether the newest part of the log has its snapshot. Raises Unavailable.

    The log's end changes all the time, so it is included only if the primary ``server`` has to be compared with it.
    """
    stores = store_addresses(parts.settings)
    known_chain = () if known.is_of_other_stores(stores) else known.chain
    try:
        async with line_timeout(_READ_TIMEOUT_S, requests=3):
            active = await active_site_reader(parts)()
            leader, certain = await find_leader(parts.stores, parts.keyring)
        async with line_timeout(_READ_TIMEOUT_S, requests=3):
            chain = await StoredChain(parts.stores, parts.keyring, parts.clock).read(known_chain)
    except TimeoutError:
        certain = False
    if not certain:
        raise TooFewStores
    news = replace(knowledge_of(active, leader, chain), stores=stores)
    if leader and server and server.predecessor and server.system != leader.system_identifier:
        news = replace(news, end=leader.settled)
    return news, leader is not None and not leader.snapshot_pending
