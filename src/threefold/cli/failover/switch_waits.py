"""Says what a switch waits for, while `threefold failover` and `failback` show its progress."""

from __future__ import annotations

from typing import Final

from threefold.cli.shared.output import Output
from threefold.features.failover.agent_beacon import BeaconWatch, read_agent
from threefold.features.failover.switching.steps import Switch
from threefold.features.failover.switching.switch_words import QUIET_S, acting_site, why_waiting
from threefold.settings.components import Components

_READ_INTERVAL_S: Final = 1.0
_REPEAT_S: Final = 30.0


class WaitNotes:
    """Prints a reason when it is new, and again after a while."""

    def __init__(self, parts: Components, output: Output) -> None:
        self._parts = parts
        self._output = output
        self._printed: dict[str, float] = {}
        self._steps = 0
        self._step_at = self._read_at = parts.clock.monotonic()
        self._pulse = BeaconWatch(parts.clock)

    def note(self, why: str, hint: str = "") -> None:
        now = self._parts.clock.monotonic()
        if why and now - self._printed.get(why, -_REPEAT_S) >= _REPEAT_S:
            self._printed[why] = now
            self._output.note(f"waiting: {why}" + (f"\n  hint: {hint}" if hint else ""))

    async def observe(self, switch: Switch) -> None:
        """Print why a switch waits, if no step has followed for a while.

        The reason comes from the beacon of the agent that has to act.
        """
        parts, now = self._parts, self._parts.clock.monotonic()
        if len(switch.steps) != self._steps:
            self._steps, self._step_at, self._pulse = len(switch.steps), now, BeaconWatch(parts.clock)
        if now - self._read_at < _READ_INTERVAL_S or now - self._step_at < _READ_INTERVAL_S:
            return
        self._read_at = now
        agent = await read_agent(parts.stores, acting_site(switch), parts.keyring)
        if agent is not None:
            self._pulse.observe(agent.run, agent.beat)
        if now - self._step_at > QUIET_S:
            self.note(*why_waiting(switch, agent if self._pulse.alive else None))
