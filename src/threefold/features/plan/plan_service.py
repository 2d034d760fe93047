"""The loops of `threefold plan serve`. Each has its own task, so that a database or a store that hangs stops no other.

Requests to the stores cost money, so the loops read them rarely. They read them often for five minutes after a sign of
a failure: the CRM's database has gone or come, the agent doubts the active site, or a switch has a new step.

`CallMover` carries out the CRM's requests to move calls, and the automatic switches. call_rules.py decides.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import Final

from threefold.features.plan import call_rules
from threefold.features.plan.call_rules import CallOrder
from threefold.features.plan.failure_entries import SiteFacts
from threefold.features.plan.incident_timeline import IncidentEntry
from threefold.features.plan.mirror import Mirror
from threefold.features.plan.plan_overview import Overview
from threefold.features.plan.site import PlanSite
from threefold.features.plan.site_watch import SiteWatch
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.metrics import Metric, Sample
from threefold.storage.quorum.membership import StoreReplacedError

VERSION = Metric("threefold_plan_version", "The last approved version of the plan in the stores; 0 if there is none.")
CONFIRMED = Metric(
    "threefold_plan_confirmed_timestamp_seconds", "When the stores last had the same plan as the CRM's database."
)
OPEN_INCIDENTS = Metric("threefold_plan_open_incidents", "The number of open incidents.")
WAITING = Metric("threefold_plan_entries_waiting", "Entries of timelines that wait to be filed in the CRM.")

_CLAIM_TIMEOUT_S: Final = 3.0
_CLAIM_VALID_S: Final = 30.0  # then the process that has the claim is taken as dead
_REAPPLY_INTERVAL_S: Final = 10.0

_TICK_S: Final = 0.25
_ALERT_FOR_S: Final = 300.0
_RETRY_S: Final = 2.0
_MAX_RETRY_S: Final = 10.0
_CRM_INTERVAL_S: Final = 2.0
_CALLS_INTERVAL_S: Final = 0.5
_FILE_INTERVAL_S: Final = 0.5
_WATCH_INTERVAL_S: Final = 10.0
_WATCH_COLD_INTERVAL_S: Final = 120.0  # no agent runs, and the CRM's database shows a failure
_WATCH_ALERT_INTERVAL_S: Final = 0.5
_LIST_INTERVAL_S: Final = 300.0
_LIST_INCIDENT_INTERVAL_S: Final = 10.0
_LIST_ALERT_INTERVAL_S: Final = 3.0
_PRUNE_INTERVAL_S: Final = 3600.0


def samples_of(overview: Overview, waiting: int | None) -> list[Sample]:
    return [
        VERSION.of(overview.approved.plan["version"] if overview.approved else 0),
        CONFIRMED.of(overview.confirmed_at.timestamp() if overview.confirmed_at else None),
        OPEN_INCIDENTS.of(sum(each.is_open for each in overview.incidents)),
        WAITING.of(waiting),
    ]


class CallMover:
    def __init__(self, site: PlanSite) -> None:
        self._site = site
        self._clock = site.deps.clock
        self._process = self._clock.new_id()
        self._claimed_by_others: dict[str, float] = {}
        self._reapplied_at = float("-inf")

    async def step(self, facts: SiteFacts | None) -> None:
        """Sends no request to a store unless something is due. Raises Unavailable."""
        site, calls = self._site, self._site.deps.calls
        if not site.loaded:
            return
        if self._due(facts) is not None:
            await site.load_calls()  # a person or another process may have switched since the last listing
            due = self._due(facts)
            if isinstance(due, IncidentEntry):
                await site.add([due])
            elif due is not None and calls is not None and await self._claim(due.request_id):
                await site.move_calls(due, calls)
        if calls is not None and self._clock.monotonic() - self._reapplied_at >= _REAPPLY_INTERVAL_S:
            self._reapplied_at = self._clock.monotonic()
            if await calls.reapply() is not None:
                await site.load_calls()
        await site.record_calls()

    def _due(self, facts: SiteFacts | None) -> CallOrder | IncidentEntry | None:
        site, calls, now = self._site, self._site.deps.calls, self._clock.now()
        incidents = site.incidents()
        due = next(call_rules.requested(incidents, site.call_log if calls else None, site.ids, now), None)
        if due is None and calls is not None and calls.automatic and facts is not None:
            return call_rules.automatic(facts, incidents, site.call_log, site.ids, now)
        return due

    async def _claim(self, request_id: str) -> bool:
        """Whether this process carries the request out. Calls also move if the claim cannot be saved."""
        if request_id in self._claimed_by_others:
            return self._clock.monotonic() - self._claimed_by_others[request_id] > _CLAIM_VALID_S
        with suppress(TimeoutError, ThreefoldError):
            async with asyncio.timeout(_CLAIM_TIMEOUT_S):
                if not await self._site.entries.claim(self._site.ids.of("claim", request_id), self._process):
                    self._claimed_by_others[request_id] = self._clock.monotonic()
        return request_id not in self._claimed_by_others


class PlanService:
    """The background work of the off-site plan: it mirrors the CRM, watches the sites and moves the calls.

    ``replaced`` is set when a store was replaced, so that the stores must be opened again.
    """

    def __init__(self, site: PlanSite, watch: SiteWatch) -> None:
        self.site = site
        self.replaced = asyncio.Event()
        self._watch = watch
        self._mirror = Mirror(site, site.deps.crm) if site.deps.crm else None
        self._mover = CallMover(site)
        self._clock = site.deps.clock
        self._signs: dict[str, Hashable] = {}
        self._alert_until = float("-inf")
        self._has_incident = False

    def samples(self) -> list[Sample]:
        return samples_of(self.site.overview(), self._mirror.waiting if self._mirror else None)

    def not_ready(self) -> str:
        """Why the pages cannot be served; empty if they can. A database that is away is no reason."""
        if self.site.link.secret is not None and self.site.loaded:
            return ""
        return self.site.store_problem.message if self.site.store_problem else "the stores were not read yet"

    async def run(self) -> None:
        """Works until it is cancelled."""
        loops: list[tuple[str, Callable[[], Awaitable[None]], Callable[[], float]]] = [
            ("read the stores", self._list, self._list_interval_s),
            ("follow the switches", self._follow_switches, self._watch_interval_s),
            ("move or record calls", self._move_calls, lambda: _CALLS_INTERVAL_S),
        ]
        if self._mirror is not None:
            loops += [
                ("save the plan", self._mirror.save, lambda: _CRM_INTERVAL_S),
                ("file entries in the CRM", self._mirror.file, lambda: _FILE_INTERVAL_S),
                ("remove old entries", self._mirror.prune, lambda: _PRUNE_INTERVAL_S),
            ]
        try:
            async with asyncio.TaskGroup() as group:
                for loop in loops:
                    group.create_task(self._repeat(*loop))
        finally:
            await self.site.close()

    async def _list(self) -> None:
        site = self.site
        await site.refresh(max_age_s=1.0)
        if site.store_problem is not None:
            raise site.store_problem
        await site.link.ensure(site.plan.names)

    async def _follow_switches(self) -> None:
        await self._watch.observe()
        self._note_sign("switches", self._watch.state)
        if not self.site.loaded:
            await self.site.refresh(max_age_s=1.0)
        await self._watch.record()

    async def _move_calls(self) -> None:
        self._has_incident = any(each.is_open for each in self.site.incidents())
        await self._mover.step(self._watch.facts)

    def _note_sign(self, name: str, value: Hashable) -> None:
        if self._signs.setdefault(name, value) != value:
            self._signs[name], self._alert_until = value, self._clock.monotonic() + _ALERT_FOR_S

    def _is_alert(self) -> bool:
        crm, facts = self.site.deps.crm, self._watch.facts
        if crm is not None and (self.site.confirmed_at or self.site.crm_problem):  # it was asked at least once
            self._note_sign("database", crm.writer)
        newest = facts.switches.newest if facts else None
        if facts is not None and (facts.suspect_since or (newest and not newest.concluded)):
            self._signs.setdefault("began during a failure", False)
            self._note_sign("began during a failure", True)
        return self._clock.monotonic() < self._alert_until

    def _watch_interval_s(self) -> float:
        if self._is_alert():
            return _WATCH_ALERT_INTERVAL_S
        crm, facts = self.site.deps.crm, self._watch.facts
        is_cold = facts is not None and facts.agent is None and not self._has_incident
        return _WATCH_COLD_INTERVAL_S if is_cold and crm is not None and crm.writer else _WATCH_INTERVAL_S

    def _list_interval_s(self) -> float:
        if self._is_alert():
            return _LIST_ALERT_INTERVAL_S
        return _LIST_INCIDENT_INTERVAL_S if self._has_incident else _LIST_INTERVAL_S

    async def _repeat(self, task: str, step: Callable[[], Awaitable[None]], interval_s: Callable[[], float]) -> None:
        """An error is logged when it differs from the last one, and the step is tried again."""
        logged, retry_s = "", _RETRY_S
        while True:
            problem = await self._attempt(task, step, logged)
            if logged and not problem:
                self.site.deps.report(f"can {task} again")
            logged, ended = problem, self._clock.monotonic()
            while self._clock.monotonic() - ended < (retry_s if problem else interval_s()):
                await self._clock.sleep(_TICK_S)
            retry_s = min(retry_s * 2, _MAX_RETRY_S) if problem and not self._is_alert() else _RETRY_S

    async def _attempt(self, task: str, step: Callable[[], Awaitable[None]], logged: str) -> str:
        """Returns the reason of a failure."""
        try:
            await step()
        except ThreefoldError as error:
            if isinstance(error, StoreReplacedError):
                self.replaced.set()
            if error.message != logged:
                self.site.deps.report(f"cannot {task}", level="warning", **error.for_log())
            return error.message
        except Exception as error:  # noqa: BLE001 - the pages must stay available whatever a damaged database returns
            if type(error).__name__ != logged:
                self.site.deps.report(f"cannot {task}", level="error", exc_info=error)
            return type(error).__name__
        return ""
