"""Lets a DRaaS server wait while a catch-up keeps it from leading, with a beacon that says why commits wait."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from typing import Final

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.leader.deployment import Deployment
from threefold.protect.reports import leader_beacon
from threefold.protect.reports.store_writes import StoreWrites
from threefold.storage.quorum.claim import claims_of_catch_ups
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.slot_view import Scope, read_slots
from threefold.storage.terms import SPARSE_BEACON_S

# How long a catch-up gets from its claim to its slot 0. A claim during that time would make it begin again.
_FENCE_S: Final = 5.0
_POLL_S: Final = 0.1


async def wait_for_catch_up(deps: Deployment, log: int, after: int) -> tuple[bool, bool]:
    """Find out whether a catch-up has fenced this server, and give the catch-up time to create its slot 0.

    Returns two answers: whether a catch-up has claimed an epoch above ``after``, and whether its claim is the highest
    one. In the second case, the call waits until that epoch's slot 0 exists, for `_FENCE_S` at most.
    """
    driver, clock = Driver(deps.stores, deps.clock), deps.clock
    scope = Scope(tuple(deps.stores), Codec(deps.keyring, log), clock.new_id())
    until = clock.monotonic() + _FENCE_S
    while True:
        highest, claims = await driver.run(claims_of_catch_ups(scope, after))
        if highest not in claims:
            return bool(claims), False
        (first,) = await driver.run(read_slots(scope, highest, [0]))
        if first.entry is not None or clock.monotonic() > until:
            return True, True
        await clock.sleep(_POLL_S)


class BarredBeacon:
    """Keeps the leader's beacon alive, with the reason why commits wait, while this server has no epoch.

    It continues the newest beacon in the stores, unless another server writes that beacon.
    """

    def __init__(self, deps: Deployment) -> None:
        """Start without a reason why commits wait. No beacon is written yet."""
        self._deps = deps
        self._reason = ""
        self._task: asyncio.Task[None] | None = None

    def show(self, error: Unavailable) -> None:
        """Publish ``error`` as the reason why this server does not lead: log it once, and keep it in the beacon."""
        reason = f"{error.message}; {error.hint}"
        if reason != self._reason:
            self._reason = reason
            self._deps.report("not leading for this primary", level="warning", reason=error.message, hint=error.hint)
        if self._task is None:
            self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Stop writing the beacon, and forget the reason."""
        task, self._task, self._reason = self._task, None, ""
        if task is not None:
            await cancel_and_wait(task)

    async def _run(self) -> None:
        """Rewrite the beacon regularly if it is ours, or if its writer has stopped or is silent.

        Runs until cancelled.
        """
        deps, clock = self._deps, self._deps.clock
        writes = StoreWrites(clock.monotonic())
        seen, changed = (0, 0), clock.monotonic()
        while True:
            try:
                last = await leader_beacon.read_leader(deps.stores, deps.keyring)
            except ThreefoldError:  # the attempts to lead report it
                last = None
            if last is not None:
                if leader_beacon.sequence(last) != seen:
                    seen, changed = leader_beacon.sequence(last), clock.monotonic()
                ours = (last.machine, last.pid) == (deps.machine, os.getpid())
                silence_s = leader_beacon.SILENCE_WAITING_S + (SPARSE_BEACON_S if last.is_sparse else 0.0)
                if ours or last.state == "stopped" or clock.monotonic() - changed >= silence_s:
                    answers = await leader_beacon.write_leader(
                        deps.stores, self._next(last, writes), deps.keyring, clock
                    )
                    writes.record(deps.stores, answers, clock.monotonic())
            await clock.sleep(leader_beacon.PERIOD_S)

    def _next(self, last: leader_beacon.LeaderStatus, writes: StoreWrites) -> leader_beacon.LeaderStatus:
        """Build the beacon that follows ``last``: it names this process, and says why it waits for a primary."""
        deps = self._deps
        return replace(
            last,
            host=deps.host,
            machine=deps.machine,
            pid=os.getpid(),
            beat=last.beat + 1,
            at=deps.clock.now().isoformat(timespec="milliseconds"),
            state="waiting-for-primary",
            reason=self._reason,
            received=last.settled,
            rpo_seconds=0.0,
            commits=None,
            idle_s=0.0,
            paused_s=0.0,
            is_sparse=False,
            spared="",
            line=None,
            bundled="",
            skipped_s={},
            accepted_s=writes.ages(deps.clock.monotonic()) or last.accepted_s,
        )
