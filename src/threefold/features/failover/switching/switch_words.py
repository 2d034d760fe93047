"""A switch in plain text: its steps, what it waits for, and its result. Commands and pages show these words. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from threefold.features.failover.switching.switch_request import SwitchRequest
from threefold.kernel.output.words import duration
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.protect.sites.switch_steps import StepKind, Switch
from threefold.recover.machine.lacks import LACKS

QUIET_S: Final = 5.0  # most steps take less, and need no explanation
STEP_TEXTS: Final = {
    StepKind.ORDERED: "ordered",
    StepKind.STOPPED: "the old site's PostgreSQL was shut down",
    StepKind.FENCED: "fenced: the old leader cannot confirm saves, and the end of the log is fixed",
    StepKind.PROMOTING: "the standby has the complete log, and is being promoted",
    StepKind.SERVING: "the new site accepts writes",
    StepKind.PROTECTED: "protected again: a new epoch, a new snapshot",
    StepKind.ABANDONED: "abandoned",
}


def remaining_steps(switch: Switch) -> list[StepKind]:
    """Return the steps that the switch still has to take, in order, unless it is abandoned."""
    order: list[StepKind] = [kind for kind in StepKind if kind is not StepKind.ABANDONED]
    later = [] if switch.concluded else order[order.index(switch.last.kind) + 1 :]
    return [kind for kind in later if kind is not StepKind.STOPPED or _stops_source(switch)]


def _stops_source(switch: Switch) -> bool:
    """Tell whether the switch includes a clean shutdown of the old primary by the agent at its source."""
    return switch.planned and bool(switch.order.facts.get("agent"))


def acting_site(switch: Switch) -> str:
    """Return the site whose agent takes the next step of the switch."""
    return switch.source if switch.last.kind is StepKind.ORDERED and _stops_source(switch) else switch.target


def why_waiting(switch: Switch, agent: SiteAgentStatus | None) -> tuple[str, str]:
    """Explain to the operator what the switch is waiting for, and return the reason and a hint.

    ``agent`` is the status of the agent at `acting_site`, or None if that agent is silent.
    """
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
            hint = "check its log, or cancel with: threefold failover --abandon"
            return f"the agent at {site} has not started the switch yet", hint


def warnings_before(request: SwitchRequest, *, strict: bool) -> Iterator[str]:
    """Yield what the operator has to do in addition to a new switch. ``strict`` is the setting of that name."""
    source = request.active.site
    if request.planned and not request.stops_source:
        yield f"PostgreSQL at {source} is not shut down, because no agent runs there: stop it after the switch"
    for fault in request.target.position.get("machine", ()) if request.target else ():
        if fault.startswith(LACKS):
            yield f"at {request.to}, {fault}"
    if request.leader is None or request.leader_silent:
        effect = "wait" if strict else "do not reach the stores"
        yield f"no protection service reports. Saves at {request.to} {effect} until `threefold protect` runs"


def unfinished_text(switch: Switch) -> str:
    """Return the warning for a switch whose command has failed before the promotion."""
    return (
        f"switch {switch.number} is not finished, and saves at {switch.source} may wait for it. Repeat the "
        "command to continue, or cancel with: threefold failover --abandon"
    )


def result_text(site: str, step: str, seconds: float) -> str:
    """Return the sentence that reports a switch's result: the active site, the step reached, and the time taken."""
    return f"{site} is the active site, {step} after {duration(seconds)}."


def differences_text(site: str) -> str:
    """Return the heading above the list of differences between the new primary and the old one."""
    return f"The server at {site} differs from the one that it replaces:"


def files_text(files: Mapping[str, Any]) -> str:
    """Return the sentence that says where one set of files is after the switch.

    ``files`` is that set's entry in the facts of the step ``promoting``.
    """
    where = f"are in {files['path']} on {files['host']}" if files["copied"] else f"stay in {files['path']}"
    return f"The files {files['name']} {where}."


def absent_agent_text(name: str) -> str:
    """Return the warning that the new primary's commits do not wait for the files agent ``name``."""
    return (
        f"Saves do not wait for the files agent {name}: it has not confirmed. When it runs, `threefold check` shows "
        "how to add it."
    )
