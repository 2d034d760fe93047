"""Abandons a switch whose agent died, once the site that it should replace serves again.

An agent may order a switch automatically and die before ``promoting``. While that switch is in progress no DRaaS server
claims an epoch, so the commits of a recovered primary would hang until an operator abandons the switch. The DRaaS
server that waits to lead for that primary therefore abandons it.

Safety does not depend on this. ``abandoned`` and ``promoting`` compete for one key (switch_steps.py). If the switch has
fenced the log already, the DRaaS server checks whether the primary can continue it.

A switch that an operator ordered is never abandoned here: restoring a cold site may take an hour without a sign of
life.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.report import Report
from threefold.protect.sites.agent_beacon import BeaconWatch, read_agent
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import StepKind, Switch, is_automatic
from threefold.storage.stores.store import ObjectStore

_CHECK_INTERVAL_S: Final = 1.0


class StaleSwitchMonitor:
    """Abandons an automatic switch that makes no progress. Call `check` repeatedly with the newest switch."""

    def __init__(
        self,
        journal: SwitchJournal,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        report: Report,
        *,
        timeout_s: float,
        serves: Callable[[Switch], Awaitable[bool]],
    ) -> None:
        """Set up the monitor, which has seen no switch yet.

        A switch is overdue after ``timeout_s`` seconds without a new step or a new beacon of its agent. ``serves``
        returns whether the source of the switch takes writes.
        """
        self._journal = journal
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._report = report
        self._timeout = timeout_s
        self._serves = serves
        self._last_step: tuple[int, StepKind] | None = None
        self._last_progress = 0.0
        self._checked_at = 0.0
        self._pulse = BeaconWatch(clock)

    async def check(self, switch: Switch | None) -> bool:
        """Abandon an automatic switch if its agent has been silent too long and its source serves again.

        Returns whether the switch was abandoned. An unreachable store or source is no error.
        """
        now = self._clock.monotonic()
        if switch is None or not switch.under_way or not is_automatic(switch):
            self._last_step = None
            return False
        if self._last_step != (switch.number, switch.last.kind):
            self._last_step, self._last_progress, self._pulse = (
                (switch.number, switch.last.kind),
                now,
                BeaconWatch(self._clock),
            )
        if now - self._checked_at < _CHECK_INTERVAL_S:
            return False
        self._checked_at = now
        agent = await read_agent(self._stores, switch.target, self._keyring)
        if agent is not None:
            self._pulse.observe(agent.run, agent.beat)
        if self._pulse.alive:
            self._last_progress = now
        if now - self._last_progress < self._timeout or not await self._serves(switch):
            return False
        why = f"the agent of {switch.target} is silent for {self._timeout:g} s, and {switch.source} serves again"
        try:
            await self._journal.abandon(switch.number, why)
        except ThreefoldError as error:
            self._report("cannot abandon an overdue switch yet", level="warning", **error.for_log())
            return False
        self._report("switch abandoned", level="warning", switch=switch.number, why=why)
        return True
