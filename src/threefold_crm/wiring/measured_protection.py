"""Measures the protection for the CRM's pages, as `threefold status` does, with the stores of the deferred writes.

The number of requests does not depend on the open pages. Each measurement reads the beacons of the leader and the
agents. The other answers are kept until the leader's state changes or a probe finds a change, for five minutes at most.

Without requests and open pages, the measurements pause, so that the leader can be idle. The next read waits for one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import replace
from datetime import datetime
from math import inf
from typing import Final

from threefold.features.drill.drill_health import DrillStatus, drill_faults
from threefold.features.failover.deficiency import Deficiency
from threefold.features.registered import FEATURES
from threefold.features.undo.undo_health import WATCHER
from threefold.health.facts.fact_cache import MAX_AGE_S, FactCache
from threefold.health.facts.fact_table import access_of
from threefold.health.status.collector import read_again
from threefold.health.status.status_memory import ChangeProbe, KeptLinks, StatusMemory
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding
from threefold.ui.printing.protection_words import DrillVerdict, Level, StatusReason
from threefold_crm.model.serving_site import MassChangeNotice, ProtectionState, WaitCause
from threefold_crm.wiring.deferral import DeferralStores

_INTERVAL_S: Final = 2.0
_PROTECTED_VALID_S: Final = 4.0  # from the start of a measurement
_FAULT_VALID_S: Final = 10.0  # a measurement takes longer while stores are silent
_ALERTS_INTERVAL_S: Final = 10.0
_FIRST_PAUSE_AFTER_S: Final = 15.0
_PAUSE_AFTER_S: Final = 300.0
_MAX_RESUME_S: Final = 3.0
_OTHER_DATABASE: Final = StatusReason(
    "the CRM's database is not on the protected server", "compare [crm] dsn with [system] dsn"
)


class CrmProtection:
    """Measures for the CRM whether its database is protected. Without ``stores``, that stays unknown."""

    def __init__(self, stores: DeferralStores | None, clock: Clock) -> None:
        self._stores = stores
        self._clock = clock
        self._status: ProtectionStatus | None = None
        self._state = ProtectionState()
        self._valid_until = -inf
        self._mass_changes: tuple[MassChangeNotice, ...] = ()
        self._epoch: int | None = None
        self._needed_until = clock.monotonic() + _FIRST_PAUSE_AFTER_S
        self._needed = asyncio.Event()
        self._needed.set()
        self._resumed: asyncio.Event | None = None  # from a pause until the end of the next measurement

    async def resume(self) -> None:
        """End a pause, and wait briefly for the first measurement."""
        self._note_need()
        if self._resumed is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(_MAX_RESUME_S):
                    await self._resumed.wait()
            self._end_wait()

    def _end_wait(self) -> None:
        if self._resumed is not None:
            self._resumed.set()
            self._resumed = None

    def _note_need(self) -> None:
        self._needed_until = self._clock.monotonic() + _PAUSE_AFTER_S
        self._needed.set()

    def epoch(self) -> int | None:
        return self._epoch

    def lacking(self) -> str:
        """The missing redundancy, as the agents report it."""
        record = self._status.sites.deficiency if self._status else None
        return "; ".join(each.text for each in Deficiency.from_record(record, away_s=0.0).lacks()) if record else ""

    def state(self, system_identifier: int | None) -> ProtectionState:
        """Return the protection that the CRM shows. It is unknown if the last measurement has expired.

        ``system_identifier`` is that of the CRM's database, if it answers. If Threefold protects another database, the
        CRM is unprotected.
        """
        self._note_need()
        state, status = self._state, self._status
        if self._clock.monotonic() > self._valid_until:
            state = ProtectionState(drills=state.drills)
        elif status and status.leader and not status.source:  # with [source], the protected server has a copy
            other = system_identifier not in {None, status.leader.system_identifier}
            state = ProtectionState(Level.UNPROTECTED, (_OTHER_DATABASE,)) if other else state
        return replace(state, mass_changes=self._mass_changes)

    def record(self, status: ProtectionStatus | ThreefoldError, began: float) -> None:
        """Keep the result of a measurement, which is valid for a limited time from the monotonic time ``began``."""
        if isinstance(status, ThreefoldError):
            self._status, self._state = None, ProtectionState(faults=(StatusReason(status.message, status.hint),))
        else:
            self._status, self._state = status, _state_of(status)
            self._epoch = status.leader.epoch if status.leader else self._epoch
        self._valid_until = began + (_PROTECTED_VALID_S if self._state.level is Level.PROTECTED else _FAULT_VALID_S)

    async def measure(self) -> None:
        """Loop: measure the protection."""
        memory: StatusMemory | None = None
        with closing(KeptLinks()) as links:
            while True:
                if self._clock.monotonic() > self._needed_until:
                    links.close()
                    self._needed.clear()
                    self._resumed, self._epoch = asyncio.Event(), None
                    await self._needed.wait()
                began = self._clock.monotonic()
                if parts := self._stores and self._stores.parts:
                    facts = FactCache(self._clock, MAX_AGE_S)
                    memory = memory or StatusMemory(facts=facts, links=links, probe=ChangeProbe(), is_permanent=True)
                    try:
                        self.record(await read_again(parts, FEATURES, memory), began)
                    except ThreefoldError as error:
                        self.record(error, began)
                self._end_wait()
                await self._clock.sleep(max(began + _INTERVAL_S - self._clock.monotonic(), 0))

    async def read_mass_changes(self) -> None:
        """Loop: read the watcher's alerts. The known ones stay while the stores do not answer."""
        while await self._needed.wait():
            if parts := self._stores and self._stores.parts:
                with suppress(ThreefoldError):
                    alerts = (await WATCHER.read(access_of(parts))).alerts
                    self._mass_changes = tuple(
                        MassChangeNotice(
                            each.id, datetime.fromisoformat(each.at), "; ".join([each.summary, *each.marks])
                        )
                        for each in alerts
                    )
            await self._clock.sleep(_ALERTS_INTERVAL_S)


def _state_of(status: ProtectionStatus) -> ProtectionState:
    cause = _cause(status)
    drills = status.detail(DrillStatus)
    return ProtectionState(
        Level(status.assessment.protection),
        _faults(status.assessment.reasons),
        waiting=cause if status.assessment.nobody_can_save else None,
        drills=DrillVerdict(drills.history.passed_at, _faults(drill_faults(status))) if drills else None,
        likely_cause=cause,
    )


def _faults(found: Iterable[Finding]) -> tuple[StatusReason, ...]:
    """Of those with the same hint that block commits, or that have one id, only the first."""
    faults: dict[tuple[str, str], StatusReason] = {}
    for each in found:
        effect = "commits wait" if each.blocks_commits else each.id
        faults.setdefault((effect, each.remedy), StatusReason(each.text, each.remedy))
    return tuple(faults.values())


def _cause(status: ProtectionStatus) -> WaitCause:
    if sum(each.answers for each in status.stores) < QUORUM:
        return WaitCause.STORES
    if status.leader_seen is None or not status.leader_seen.lives:
        return WaitCause.SERVER
    return WaitCause.STORES if sum(each.counts for each in status.stores) < QUORUM else WaitCause.OTHER
