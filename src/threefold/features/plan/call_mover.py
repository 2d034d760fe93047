"""Carries out the CRM's requests to move calls, and the automatic switches. call_rules.py decides."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from threefold.features.plan import call_rules
from threefold.features.plan.call_rules import CallOrder
from threefold.features.plan.failures import SiteFacts
from threefold.features.plan.site import PlanSite
from threefold.features.plan.timeline import Entry
from threefold.kernel.errors import ThreefoldError

_CLAIM_TIMEOUT_S: Final = 3.0
_CLAIM_VALID_S: Final = 30.0  # then the process that has the claim is taken as dead
_REAPPLY_INTERVAL_S: Final = 10.0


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
            if isinstance(due, Entry):
                await site.add([due])
            elif due is not None and calls is not None and await self._claim(due.request_id):
                await site.move_calls(due, calls)
        if calls is not None and self._clock.monotonic() - self._reapplied_at >= _REAPPLY_INTERVAL_S:
            self._reapplied_at = self._clock.monotonic()
            if await calls.reapply() is not None:
                await site.load_calls()
        await site.record_calls()

    def _due(self, facts: SiteFacts | None) -> CallOrder | Entry | None:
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
