"""What the standby and the fail-over add to the health of a system: the state of the sites, and their faults.

`threefold status` and the pages show these words. The status reads the journal of switches and the agents' beacons
itself (health/status/sites_seen.py), because they say which primary it must ask.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final

from threefold.features.failover.states import SystemState, state_after
from threefold.health.alerts.alerts_wiring import receivers_of
from threefold.health.facts.fact_table import SITE_AGENTS
from threefold.health.health_feature import HealthFeature
from threefold.health.monitor.leader_watch import SITE_INTERVAL_S, LeaderWatch, LedSite, Watched
from threefold.health.rules.protection import Assessment, Protection
from threefold.health.status.status_lines import LineScope, StatusLine, StatusTable, Tone
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.metrics import Metric
from threefold.kernel.output.remedy import Command, FreeText
from threefold.kernel.output.words import duration, plural
from threefold.protect.components import warm_site
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.reports.check_results import Check
from threefold.protect.sites.agent_beacon import SILENCE_S, SiteAgentStatus
from threefold.protect.sites.switch_steps import StepKind, Switch, Switches
from threefold.settings.sections.sections import Settings

if TYPE_CHECKING:  # a sentinel loads neither the checks nor the status
    from threefold.health.checks.context import Context
    from threefold.health.status.system_status import ProtectionStatus, Sites, SystemStatus

_MAX_BEACON_AGE_S: Final = 5 * SILENCE_S  # by the clocks of two machines
_MAX_PROBLEMS: Final = 3
_ROLES: Final = {
    "active": StatusLine(Tone.GOOD, lead="active"),
    "standby": StatusLine(Tone.GOOD, lead="standby"),
    "preparing": StatusLine(Tone.WARNING, lead="being prepared"),
    "switching": StatusLine(Tone.WARNING, lead="taking over"),
    "stopped": StatusLine(Tone.WARNING, lead="agent stopped"),
}


STANDBY_READY = Metric("threefold_standby_ready", "By `site`: 1 if its standby can take over, or the site is active.")


class FailoverHealth(HealthFeature):
    observed_kinds = ("standby", "standby-machine")
    checks_after = "keys"
    json_after = "trouble"

    def checks(self, context: Context) -> list[Check]:
        return [Check("failover", "a fail-over is prepared", partial(_check_failover, context), required=True)]

    def cluster_findings(self, settings: Settings, manager: Manager) -> Iterator[Finding]:
        from threefold.features.failover.failover_readiness import check_cluster_site  # noqa: PLC0415 - only for `check`

        has_folder = settings.sites()[0].data_dir is not None
        return check_cluster_site(manager, settings.failover.policy, data_dir_set=has_folder)

    def faults(self, settings: Settings, status: ProtectionStatus) -> Iterable[Finding]:
        sites = status.sites
        if sites.active is None:
            return ()
        return of_standbys(sites.agents, status.at, active=sites.active.site, warm=warm_site(settings))

    def json_fields(self, whole: SystemStatus) -> dict[str, Any]:
        return _sites_facts(whole.protection.sites, whole.protection.assessment)

    def closing_lines(self, whole: SystemStatus, scope: LineScope) -> list[StatusLine | StatusTable]:
        sites = whole.protection.sites
        if sites.active is None:
            return [unknown_line(sites)] if sites.trouble and not scope.stores_fail else []
        return _sites_lines(sites, sites.active.site)

    def watches(self, settings: Settings) -> list[LeaderWatch]:
        warm = warm_site(settings)
        if not warm and not receivers_of(settings):
            return []  # reading the agents' beacons costs requests
        names = [site.name for site in settings.sites()]
        return [StandbyWatch(names, warm, settings.alerts.refresh.total_seconds())]


async def _check_failover(context: Context) -> list[Finding]:
    """Check the settings and the processes that a fail-over needs."""
    from threefold.features.failover.failover_checks import failover_readiness  # noqa: PLC0415 - only for `check`
    from threefold.features.failover.failover_readiness import check_readiness  # noqa: PLC0415
    from threefold.health.requirements.unattended import SPOOL_WITH_FILES  # noqa: PLC0415

    settings = context.settings
    findings = check_readiness(await failover_readiness(context.parts))
    waits_for_files = settings.files_standbys and settings.system.max_wait is None
    if settings.failover.without_quorum == "spool" and waits_for_files:
        return [SPOOL_WITH_FILES, *findings]
    return findings


# --- faults ---


class StandbyWatch(LeaderWatch):
    """Watches whether the standbys can take over. ``sites`` has the primary's first."""

    def __init__(self, sites: Sequence[str], warm: str, refresh_s: float) -> None:
        super().__init__("the state of the sites", min(refresh_s, SITE_INTERVAL_S))
        self._sites = sites
        self._warm = warm
        self._agents: Mapping[str, SiteAgentStatus] = {}
        self._read_at = -inf

    async def measure(self, site: LedSite) -> Watched:
        clock = site.access.clock
        if self._read_at < site.idle_since:  # an agent wakes an idle leader, so one read lasts for the idle time
            self._agents = await SITE_AGENTS.read(site.access, self._sites)
            self._read_at = clock.monotonic()
        active = site.name or self._sites[0]
        return Watched(list(of_standbys(self._agents, clock.now(), active=active, warm=self._warm)))


def of_standbys(agents: Mapping[str, SiteAgentStatus], now: datetime, *, active: str, warm: str) -> Iterator[Finding]:
    """A finding for each site whose agent has ever run. A missing agent is a fault only at the site ``warm``."""
    for site, agent in agents.items():
        fault = f"standby/{site}"
        age_s = (now - datetime.fromisoformat(agent.at)).total_seconds()
        if site == active or (agent.role == "switching" and age_s < _MAX_BEACON_AGE_S):
            yield Finding(fault, Severity.OK, f"{site} is the active site, or is taking over")
        elif agent.role == "stopped" or age_s >= _MAX_BEACON_AGE_S:
            text = f"no agent maintains a standby at {site}"
            yield Finding(
                fault, Severity.WARNING if site == warm else Severity.OK, text, Command("standby", "--site", site)
            )
        elif agent.copy_ready or agent.role == "active":
            yield Finding(fault, Severity.OK, f"the standby at {site} replays again")
        else:
            text = f"the standby at {site} cannot take over: {agent.copy_why or 'it is being prepared'}"
            yield Finding(
                fault, Severity.WARNING, text, FreeText(agent.position.get("hint") or "see the log of its agent")
            )
        if "machine" in agent.position or site == active:
            yield _of_machine(site, () if site == active else agent.position["machine"])


def _of_machine(site: str, faults: Sequence[str]) -> Finding:
    """The standby's machine lacks what the primary needs, or sorts differently (standby/machine_fit.py)."""
    if not faults:
        return Finding(f"standby-machine/{site}", Severity.OK, f"the machine at {site} can run the database as it is")
    hint = f"give {site} the primary's operating system and packages, then restart its agent and its PostgreSQL"
    return Finding(f"standby-machine/{site}", Severity.WARNING, f"at the standby {site}, {'; '.join(faults)}", hint)


# --- lines ---


def _sites_lines(sites: Sites, active: str) -> list[StatusLine | StatusTable]:
    """Describe the active site, the current switch, the agents and the missing redundancy."""
    agents = reporting(sites).values()
    lines: list[StatusLine | StatusTable] = []
    if sites.agents or sites.switches.newest is not None:
        lines.append(StatusLine(Tone.NAME, "is the active site.", active))
        lines += switch_lines(sites)
        lines.append(_agents_table(sites))
        lines += (line for agent in agents for line in files_lines(agent))

    lines += deficiency_lines(sites)
    for agent in agents:
        lines += decision_lines(agent)
        if agent.verdict not in {"", "healthy"} and agent.evidence:
            evidence = tuple(f"- {fact}" for fact in agent.evidence)
            lines.append(StatusLine(Tone.UNKNOWN, f"Evidence at {agent.site}:", details=evidence))
    return [*lines, *former_lines(sites)]


def _agents_table(sites: Sites) -> StatusTable:
    current = reporting(sites)
    rows = tuple(
        (name, role_line(agent, sites.ages[name]), copy_text(agent), agent.sentence if name in current else "")
        for name, agent in sites.agents.items()
    )
    return StatusTable(("site", "agent", "copy", "diagnosis"), rows)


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
    step = newest.last.kind
    state = "is under way" if newest.under_way else "is not complete"
    text = f"{step.value}, {duration(max(sites.since_order_s or 0.0, 0.0))} after its order"
    text += "; not protected yet" if step is StepKind.SERVING else ""
    name = "Planned switch" if newest.planned else "Switch"
    return [StatusLine(Tone.WARNING, text, f"{name} {newest.number} from {newest.source} to {newest.target} {state}:")]


def files_lines(agent: SiteAgentStatus) -> list[StatusLine]:
    """The copies of the application's files. `copy_text` has the reason of a blocked one."""
    lines = []
    site = agent.site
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
    count = int(deficiency.get("count", 0))
    total = float(deficiency.get("total_s", 0.0))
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
    return Command("standby", "--site", site, "--rebuild")


# --- JSON ---


def _sites_facts(sites: Sites, assessment: Assessment) -> dict[str, Any]:
    active = sites.active
    newest = sites.switches.newest
    return {
        "active_site": active.site if active else None,
        "state": _state(sites.switches, assessment).value if active else "unknown",
        "switch": _switch_facts(newest, sites.since_order_s) if newest else None,
        "agents": {
            name: {**asdict(agent), "beacon_age_seconds": round(sites.ages[name], 1)}
            for name, agent in sites.agents.items()
        },
        "deficiency": dict(sites.deficiency or {}),
        "former_primary": {"site": sites.former[0], "data_dir": sites.former[1]} if sites.former else None,
        "sites_trouble": sites.trouble,
    }


def _state(switches: Switches, assessment: Assessment) -> SystemState:
    """The state that the last switch reached, by the journal. The assessment shows whether it is still protected."""
    state = state_after(switches.all)
    if state is not SystemState.PROTECTED or assessment.protected:
        return state
    return SystemState.SUSPECT if assessment.protection is Protection.UNKNOWN else SystemState.SERVING_UNPROTECTED


def _switch_facts(newest: Switch, since_order_s: float | None) -> dict[str, Any]:
    return {
        "number": newest.number,
        "from": newest.source,
        "to": newest.target,
        "planned": newest.planned,
        "step": newest.last.kind.value,
        "under_way": newest.under_way,
        "concluded": newest.concluded,
        "seconds": {step.kind.value: step.seconds for step in newest.steps},
        "seconds_since_order": None if newest.concluded or since_order_s is None else round(since_order_s, 1),
        "reason": newest.order.facts.get("reason", ""),
    }
