"""What one process knows of the plan, the incidents and the calls. The pages, the commands and the loops share it.

The findings about the protection and the last drill are measured only for a reader. They are never stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from uuid import UUID

from threefold.features.calls.call_switch import CallSwitch
from threefold.features.calls.switch_record import CallRecord
from threefold.features.plan import call_rules, incident_timeline
from threefold.features.plan.crm_source import CrmSource
from threefold.features.plan.incident_timeline import Ids, Incident, IncidentEntry
from threefold.features.plan.plan_overview import Measured, Overview
from threefold.features.plan.stored_plan import StoredEntries, StoredLink, StoredPlan
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.words import first_line
from threefold.kernel.report import Report
from threefold.storage.quorum.object_keys import DOCUMENTS
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ABSENT, ObjectStore

_PAGE_WAIT_S: Final = 2.5
_SHARED_S: Final = 2.0
_MAX_AGE_S: Final = 30.0
_MAX_ALL_CLEAR_AGE_S: Final = 5.0  # from the start of the measurement

_PROBE_KEY: Final = f"{DOCUMENTS}/plans/absent"  # is never written: "absent" shows that a store answers
_PROBE_TIMEOUT_S: Final = 3.0


class Measuring:
    """Measures the protection for the plan's findings, and shares each measurement among the readers.

    ``unknown`` holds the findings that are shown without a measurement.
    """

    def __init__(
        self, measure: Callable[[], Awaitable[Measured]], unknown: tuple[str, ...], clock: Clock, report: Report
    ) -> None:
        self._measure = measure
        self._unknown = unknown
        self._clock = clock
        self._report = report
        self._task: asyncio.Task[None] | None = None
        self._began = self._last_began = float("-inf")
        self._last: Measured | None = None

    async def get(self, wait_s: float | None = _PAGE_WAIT_S) -> Measured:
        """Readers share a measurement. If it takes longer than ``wait_s``, they get a recent one, with its time."""
        if self._task is None or (self._task.done() and self._clock.monotonic() - self._began > _SHARED_S):
            self._task, self._began = asyncio.create_task(self._run()), self._clock.monotonic()
        await asyncio.wait({self._task}, timeout=wait_s)
        max_age_s = _MAX_AGE_S if self._last and self._last.findings else _MAX_ALL_CLEAR_AGE_S
        if self._last is not None and self._clock.monotonic() - self._last_began < max_age_s:
            return self._last
        return Measured(self._unknown, self._clock.now())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self) -> None:
        try:
            self._last, self._last_began = await self._measure(), self._began
        except Exception as error:  # noqa: BLE001 - the plan must be readable in any disaster
            self._last = None
            self._report("cannot measure the protection", level="warning", reason=first_line(error))


@dataclass(frozen=True, slots=True)
class SiteDeps:
    """The stores, keys and connections with which a `PlanSite` works.

    ``has_crm`` says that [crm] is configured. ``crm`` is None if the CRM is not used, and ``calls`` is None without
    [calls].
    """

    system: str
    stores: Mapping[str, ObjectStore]
    keyring: Keyring
    clock: Clock
    report: Report
    findings: Measuring
    has_crm: bool = False
    crm: CrmSource | None = None
    calls: CallSwitch | None = None
    before_saving: Callable[[], Awaitable[object]] | None = None  # raises an error if the CRM is not production's
    desk_url: str | None = None


class PlanSite:
    """A process's view of the plan, the incidents and the call log in the stores.

    ``confirmed_at`` is when the database last had what the stores have. ``crm_problem`` says why it has not since.
    """

    def __init__(self, deps: SiteDeps) -> None:
        self.deps = deps
        self.plan = StoredPlan(deps.stores, deps.keyring, deps.clock)
        self.link = StoredLink(self.plan.documents)
        self.entries = StoredEntries(deps.stores, deps.keyring, deps.clock, deps.report)
        self.ids = Ids(UUID(bytes=deps.keyring.subkey("incident ids", deps.keyring.founding)[:16]))
        self.call_log: list[CallRecord] = []
        self.answering: tuple[str, ...] = ()
        self.loaded = False
        self.store_problem: ThreefoldError | None = None
        self.confirmed_at: datetime | None = None
        self.crm_problem = ""
        self._merged: list[Incident] = []
        self._merged_from: object = None
        self._refreshed_at = float("-inf")
        self._refreshing: asyncio.Task[None] | None = None

    def incidents(self) -> list[Incident]:
        """The loops call this several times a second, so the result is kept until its sources change."""
        sources = (self.plan.current, frozenset(self.entries.known))
        if sources != self._merged_from:
            self._merged_from, self._merged = (
                sources,
                incident_timeline.merged(self.plan.incidents, self.entries.known.values()),
            )
        return self._merged

    def overview(self) -> Overview:
        calls = self.deps.calls
        return Overview(
            system=self.deps.system,
            now=self.deps.clock.now(),
            shown=self.plan.shown,
            current=self.plan.current,
            approved=self.plan.approved,
            incidents=self.incidents(),
            call_log=self.call_log if calls else None,
            calls_automatic=calls is not None and calls.automatic,
            stores=tuple(self.deps.stores),
            answering=self.answering,
            has_crm=self.deps.has_crm,
            desk_url=self.deps.desk_url,
            mirrors=self.deps.crm is not None,
            confirmed_at=self.confirmed_at,
            crm_problem=self.crm_problem,
            store_problem=self.store_problem.message if self.store_problem else "",
        )

    async def refresh(self, *, max_age_s: float = 0.0, wait_s: float | None = None) -> None:
        """Read what other processes have written, unless that was done within ``max_age_s``.

        Concurrent callers share one reading, which continues after ``wait_s``. Its error is kept in `store_problem`.
        """
        if self._refreshing is None or self._refreshing.done():
            if self.deps.clock.monotonic() - self._refreshed_at < max_age_s:
                return
            self._refreshing = asyncio.create_task(self._refresh())
        await asyncio.wait({self._refreshing}, timeout=wait_s)
        if self._refreshing.done() and not self._refreshing.cancelled():
            self._refreshing.result()

    async def close(self) -> None:
        await self.deps.findings.close()
        if self._refreshing is not None:
            self._refreshing.cancel()
            await asyncio.wait({self._refreshing})

    async def add(self, entries: Iterable[IncidentEntry]) -> None:
        """Save the entries on two stores, in their order. Raises Unavailable."""
        for entry in entries:
            await self.entries.add(entry)

    async def move_calls(self, order: call_rules.CallOrder, calls: CallSwitch) -> CallRecord:
        """The record has the outcome. `record_calls` adds it to the timelines."""
        record = await calls.switch(order.to, by=order.by, reason=order.reason, request_id=order.request_id)
        # In the order of the log, not of the times: the clocks of two hosts can differ.
        self.call_log = list({each.id: each for each in (*self.call_log, record)}.values())
        self.deps.report("calls switch", level="info" if record.ok else "error", to=record.to, outcome=record.outcome)
        return record

    async def record_calls(self) -> None:
        """Add the known switches to the timelines. Raises Unavailable."""
        await self.add(call_rules.logged(self.incidents(), self.call_log, self.ids, self.deps.clock.now()))

    async def load_calls(self) -> None:
        """Read the log of the call switches again into ``call_log``. Raises Unavailable."""
        if self.deps.calls is not None:
            log = await self.deps.calls.log()
            ids = {each.id for each in log}  # a switch may have ended since the listing
            self.call_log = [*log, *(each for each in self.call_log if each.id not in ids)]

    async def _refresh(self) -> None:
        results = await asyncio.gather(
            self._load_plan(), self.entries.load(), self.load_calls(), self._probe(), return_exceptions=True
        )
        self._refreshed_at = self.deps.clock.monotonic()
        errors = [each for each in results if isinstance(each, BaseException)]
        for error in errors:
            if not isinstance(error, ThreefoldError):
                raise error
        self.store_problem = next((each for each in errors if isinstance(each, ThreefoldError)), None)
        self.loaded = self.loaded or not any(isinstance(each, Unavailable) for each in errors)

    async def _load_plan(self) -> None:
        try:
            await self.plan.load()
        finally:
            with suppress(Unavailable):
                await self.link.load(self.plan.names)

    async def _probe(self) -> None:
        stores = self.deps.stores
        answers = await answers_before_deadline(stores, lambda store: store.read(_PROBE_KEY), _PROBE_TIMEOUT_S)
        self.answering = tuple(name for name in stores if answers.get(name) is ABSENT)
