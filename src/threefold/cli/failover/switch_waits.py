"""Says what a switch waits for, while `threefold failover` and `failback` show its progress."""

from __future__ import annotations

from typing import Final

from threefold.assembly.bootstrap.components import Components
from threefold.cli.shared.output import Output
from threefold.engine.failover.agent_beacon import AgentStatus, BeaconWatch, read_agent
from threefold.engine.failover.switching.steps import StepKind, Switch

_QUIET_S: Final = 5.0  # most steps take less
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
        """If no step has followed for a while, print the reason from the beacon of the agent that has to act."""
        parts, now = self._parts, self._parts.clock.monotonic()
        if len(switch.steps) != self._steps:
            self._steps, self._step_at, self._pulse = len(switch.steps), now, BeaconWatch(parts.clock)
        if now - self._read_at < _READ_INTERVAL_S or now - self._step_at < _READ_INTERVAL_S:
            return
        self._read_at = now
        agent = await read_agent(parts.stores, acting_site(switch), parts.keyring)
        if agent is not None:
            self._pulse.observe(agent.run, agent.beat)
        if now - self._step_at > _QUIET_S:
            self.note(*why_waiting(switch, agent if self._pulse.alive else None))


def acting_site(switch: Switch) -> str:
    """The site whose agent takes the next step."""
    stops = switch.last.kind is StepKind.ORDERED and switch.planned and switch.order.facts.get("agent")
    return switch.source if stops else switch.target


def why_waiting(switch: Switch, agent: AgentStatus | None) -> tuple[str, str]:
    """The reason and a hint. ``agent``: that of `acting_site`; None: it is silent."""
    site = acting_site(switch)
    if agent is None or agent.role == "stopped":
        cancel = "; or cancel with: threefold failover --abandon" if switch.under_way else ""
        return f"the agent at {site} is silent", f"at {site} run: threefold standby --site {site}{cancel}"
    if agent.copy_why:
        return f"{site}: {agent.copy_why}", str(agent.position.get("hint", ""))
    if site == switch.source:
        return f"{site} shuts its PostgreSQL down, which writes all changed pages first", ""
    match switch.last.kind:
        case StepKind.FENCED:
            end = switch.last.facts["end"]
            return f"{site} replays the log up to {end}, and is at {agent.position.get('replayed', 'its start')}", ""
        case StepKind.PROMOTING:
            return f"{site} promotes its PostgreSQL", ""
        case StepKind.SERVING:
            return f"{site} takes the first snapshot of the new primary", "--until serving returns before this step"
        case _ if agent.role == "switching":
            return f"{site} fences the log", ""
        case _:
            return f"the agent at {site} has not started the switch yet", "check its log, or cancel with --abandon"
