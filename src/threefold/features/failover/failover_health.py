"""The state of the sites in plain text. `threefold status` and the pages show these words."""

from __future__ import annotations

from typing import Final

from threefold.health.status.status_words import StatusLine, Tone
from threefold.health.status.system_status import Sites
from threefold.kernel.output.words import duration, plural
from threefold.protect.sites.agent_beacon import SILENCE_S, SiteAgentStatus
from threefold.protect.sites.switch_steps import StepKind

_MAX_PROBLEMS: Final = 3
_ROLES: Final = {
    "active": StatusLine(Tone.GOOD, lead="active"),
    "standby": StatusLine(Tone.GOOD, lead="standby"),
    "preparing": StatusLine(Tone.WARNING, lead="being prepared"),
    "switching": StatusLine(Tone.WARNING, lead="taking over"),
    "stopped": StatusLine(Tone.WARNING, lead="agent stopped"),
}


def unknown_line(sites: Sites) -> StatusLine:
    return StatusLine(Tone.UNKNOWN, sites.trouble, "The active site is unknown:")


def reporting(sites: Sites) -> dict[str, SiteAgentStatus]:
    """The agents whose reports are current."""
    return {
        name: each for name, each in sites.agents.items() if sites.ages[name] < SILENCE_S and each.role != "stopped"
    }


def role_line(agent: SiteAgentStatus, age_s: float) -> StatusLine:
    if age_s >= SILENCE_S and agent.role != "stopped":
        return StatusLine(Tone.BAD, lead=f"silent for {duration(age_s)}")
    return _ROLES.get(agent.role, StatusLine(Tone.UNKNOWN, agent.role))


def copy_text(agent: SiteAgentStatus) -> str:
    """The standby's position and lag, or why it is not ready."""
    position = agent.position
    if "replayed" not in position or agent.role != "standby":
        return agent.copy_why if agent.role != "active" and not agent.copy_ready else ""
    source = "streams" if position.get("streaming") else "fed from the stores"
    age_s = position.get("replay_age_s")
    age = "" if age_s is None else f", {duration(age_s)} old"
    return f"{position['replayed']}, {source if agent.copy_ready else 'does not replay'}{age}"


def switch_lines(sites: Sites) -> list[StatusLine]:
    """The newest switch, unless it has ended."""
    newest = sites.switches.newest
    if newest is None or newest.concluded:
        return []
    step, state = newest.last.kind, "is under way" if newest.under_way else "is not complete"
    text = f"{step.value}, {duration(max(sites.since_order_s or 0.0, 0.0))} after its order"
    text += "; not protected yet" if step is StepKind.SERVING else ""
    return [StatusLine(Tone.WARNING, text, f"Switch {newest.number} from {newest.source} to {newest.target} {state}:")]


def files_lines(agent: SiteAgentStatus) -> list[StatusLine]:
    """The copies of the application's files. `copy_text` has the reason of a blocked one."""
    lines, site = [], agent.site
    for copy in agent.position.get("files", ()):
        state = f"{duration(copy['age_s'])} old" if copy["state"] == "current" else copy["state"]
        lines.append(StatusLine(Tone.UNKNOWN, f"Files {copy['name']} at {site}: {state}, in {copy['path']}"))
        lines += [StatusLine(Tone.WARNING, text, "incomplete:") for text in copy["problems"][:_MAX_PROBLEMS]]
        if copy["kept"]:
            text = f"Files that only {site} may have had are in {copy['kept']}; delete it when done."
            lines.append(StatusLine(Tone.UNKNOWN, text))
    return lines


def deficiency_lines(sites: Sites) -> list[StatusLine]:
    deficiency = sites.deficiency or {}
    lacks = [f"{lack['text']} ({duration(float(lack['since_s']))})" for lack in deficiency.get("lacks", ())]
    count, total = int(deficiency.get("count", 0)), float(deficiency.get("total_s", 0.0))
    history = f"; {plural(count, 'time')} so far, {duration(total)} in total" if count else ""
    if [lack["what"] for lack in deficiency.get("lacks", ())] == ["standby"]:  # the protection does not depend on it
        text = f"{lacks[0]}{history}. This delays a fail-over, and does not affect the protection of the data."
        return [StatusLine(Tone.WARNING, text, "Deficient for a fail-over:")]
    return [StatusLine(Tone.BAD, "; ".join(lacks) + history, "Deficient:")] if lacks else []


def decision_lines(agent: SiteAgentStatus) -> list[StatusLine]:
    return [StatusLine(Tone.BAD, agent.advice, f"{agent.site} asks for a decision:")] if agent.action == "ask" else []


def former_lines(sites: Sites) -> list[StatusLine]:
    """A former primary on this machine."""
    if sites.former is None or sites.active is None:
        return []
    site, folder = sites.former
    lead = f"{folder} holds the database that {site} served before switch {sites.active.made_active}."
    text = "The stores refuse its changes, so they are lost. Stop it, and turn it into a standby: "
    return [StatusLine(Tone.WARNING, text + rebuild_command(site), lead)]


def rebuild_command(site: str) -> str:
    return f"threefold standby --site {site} --rebuild"
