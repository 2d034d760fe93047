"""Decides what the journal of switches and an agent's report add to the incidents. Pure.

The result depends only on these facts and on the timelines, and every id is derived from them. So a restarted process
continues where it stopped, and two processes write the same entries.

A failure joins an open incident about the sites, unless that incident's earlier failure ended over an hour ago. A
planned switch joins such an incident, and never opens one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import count
from typing import Final

from threefold.features.failover.detection.diagnosis import DiagnosisKind
from threefold.features.failover.failover_policy import AdvisedAction
from threefold.features.plan.incident_timeline import AUTOMATIC, Ids, Incident, IncidentEntry, incident_of
from threefold.features.plan.plan_copies import Json
from threefold.kernel.output.words import sentence
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.protect.sites.switch_steps import StepKind, Switch, Switches, SwitchStep

SCENARIO: Final = "site-lost"
STABLE_S: Final = 30.0  # a site that answers for this long has recovered
HEALTHY: Final = frozenset({DiagnosisKind.HEALTHY.value, DiagnosisKind.STORE_FAILURE.value})
_SITE_SCENARIOS: Final = frozenset({SCENARIO, "database-down"})
_MAX_AGE: Final = timedelta(days=30)  # of a switch that is still recorded; less than `timeline.KEPT_FOR`
_SAME_FAILURE: Final = timedelta(hours=1)
_SAME_AS_BY_HAND: Final = timedelta(days=1)
_STEP_TEXTS: Final = {
    StepKind.STOPPED: "The database at {source} has stopped cleanly.",
    StepKind.FENCED: "The log is fenced: {source} can confirm no more changes.",
    StepKind.PROMOTING: "The database at {target} is being promoted.",
    StepKind.SERVING: "The database at {target} accepts changes, {seconds:.1f} s after the order.",
    StepKind.PROTECTED: "The database at {target} is protected, and has a snapshot.",
    StepKind.ABANDONED: "The switch to {target} is abandoned.",
}


@dataclass(frozen=True, slots=True)
class SiteFacts:
    """What is known about the two sites and their switches, for the automatic entries of incidents.

    ``history`` is the number of the last switch before the first start. ``agent`` is a living agent at the other site.
    ``suspect_since`` says since when the active site fails, by an agent's reports, and ``reported_at`` is the first
    such report that this process has seen. ``protection`` goes into the data of a step. ``recorded`` holds the ids of
    all entries in the stores, also of incidents that the export no longer has.
    """

    primary: str
    switches: Switches
    history: int
    agent: SiteAgentStatus | None = None
    suspect_since: datetime | None = None
    reported_at: datetime | None = None
    protection: Json = field(default_factory=dict)
    recorded: frozenset[str] = frozenset()

    @property
    def recent(self) -> list[Switch]:
        return [switch for switch in self.switches.all if switch.number > self.history]


def history_of(switches: Switches) -> int:
    """The number of the last switch that a first start ignores. A switch in progress is a present failure."""
    newest = switches.newest
    return 0 if newest is None else newest.number - (not newest.concluded)


def next_entries(facts: SiteFacts, incidents: Sequence[Incident], ids: Ids, now: datetime) -> list[IncidentEntry]:
    """The entries for the oldest event that the timelines lack. Call it again after saving them."""
    for switch in facts.recent:
        if now - time_of(switch.order) < _MAX_AGE and (entries := _of_switch(switch, facts, incidents, ids)):
            return entries
    agent, active = facts.agent, facts.switches.active(facts.primary)
    if agent is None or active.under_way or (agent.active, agent.switch) != (active.site, active.switch_number):
        return []
    if agent.action == AdvisedAction.ASK:
        return _of_loss(agent, facts, incidents, ids)
    return _of_recovery(agent, incidents, ids)


def time_of(step: SwitchStep) -> datetime:
    return datetime.fromisoformat(step.at)


def verdict_began(agent: SiteAgentStatus) -> datetime:
    return datetime.fromisoformat(agent.at) - timedelta(seconds=agent.verdict_s)


def _of_switch(switch: Switch, facts: SiteFacts, incidents: Sequence[Incident], ids: Ids) -> list[IncidentEntry]:
    homes = {entry.id: incident for incident in incidents for entry in incident.entries}
    steps = {ids.of("switch", switch.number, step.kind.value): step for step in switch.steps}
    home = next((homes[id_] for id_ in steps if id_ in homes), None)
    if home is None and facts.recorded.isdisjoint(steps):
        at = time_of(switch.order)
        home = _joinable(incidents, at, facts.primary)
        if not switch.planned and (home is None or _lost_site(home) is None):
            failure = _failure_of(switch, facts)
            return [_detected(failure, home, ids)] if home else _opened(failure, facts, incidents, ids)
    if home is None:
        return []
    return [_step(id_, home, switch, step, facts.protection) for id_, step in steps.items() if id_ not in homes]


def _of_loss(agent: SiteAgentStatus, facts: SiteFacts, incidents: Sequence[Incident], ids: Ids) -> list[IncidentEntry]:
    at, began = datetime.fromisoformat(agent.at), verdict_began(agent)
    began = min(facts.suspect_since or began, began)
    if any(_lost_site(each) == agent.active and each.is_open_after(began) for each in incidents):
        return []
    text = f"The agent at {agent.site} waits for a decision: {agent.advice}"
    failure = _Failure(agent.active, began, min(facts.reported_at or at, at), at, text)
    home = _joinable(incidents, at, facts.primary)
    return [_detected(failure, home, ids)] if home else _opened(failure, facts, incidents, ids)


def _of_recovery(agent: SiteAgentStatus, incidents: Sequence[Incident], ids: Ids) -> list[IncidentEntry]:
    """A site that was reported as lost answers again, without a switch."""
    if agent.verdict not in HEALTHY or agent.verdict_s < STABLE_S:
        return []
    at = datetime.fromisoformat(agent.at)
    text, data = f"The database at {agent.active} answers again.", {"recovered": agent.active}
    return [
        IncidentEntry(ids.of("recovered", _events(each)[-1].id), each.id, at, "note", text, AUTOMATIC, data)
        for each in incidents
        if _lost_site(each) == agent.active and _events(each)[-1].at < at - timedelta(seconds=STABLE_S)
    ]


@dataclass(frozen=True, slots=True)
class _Failure:
    """The failure of a site, with its times.

    ``reported_at`` is the agent's first report. ``detected_at`` is when the site was given up.
    """

    site: str
    began_at: datetime
    reported_at: datetime
    detected_at: datetime
    text: str


def _failure_of(switch: Switch, facts: SiteFacts) -> _Failure:
    """An agent's order says when the failure began. For an operator's order, the beacons that were seen count."""
    at, stated = time_of(switch.order), switch.order.facts
    began, reported = (facts.suspect_since, facts.reported_at) if switch is facts.switches.newest else (None, None)
    if "reported_at" in stated:
        began, reported = (datetime.fromisoformat(stated[name]) for name in ("began_at", "reported_at"))
    reason = sentence(str(stated.get("reason") or "an operator ordered a fail-over"))
    return _Failure(switch.source, min(began or at, at), min(reported or at, at), at, reason)


def _opened(failure: _Failure, facts: SiteFacts, incidents: Sequence[Incident], ids: Ids) -> list[IncidentEntry]:
    """The first two entries of a new incident. With both, the failure belongs to it however long ago it began."""
    known = {id_ for incident in incidents for id_ in incident.ids}
    candidates = (ids.of("failure", f"{failure.detected_at:%Y-%m}", number) for number in count())
    incident = next(id_ for id_ in candidates if id_ not in known and ids.of("opened", id_) not in facts.recorded)
    title = f"Site {failure.site} has failed"
    data = {"title": title, "scenario": SCENARIO, "began_at": failure.began_at.isoformat()}
    text = f"The database at {failure.site} has stopped answering."
    opened = IncidentEntry(ids.of("opened", incident), incident, failure.reported_at, "opened", text, AUTOMATIC, data)
    return [opened, _detected(failure, incident_of(opened), ids)]


def _detected(failure: _Failure, home: Incident, ids: Ids) -> IncidentEntry:
    """Create the timeline entry which records in the incident ``home`` that a site's failure was detected.

    The entry follows the earlier events, also if a clock is behind: otherwise the failure would be detected again.
    """
    id_ = ids.of("detected", home.id, len(home.of_kind("detected")))
    at = max([failure.detected_at, *(each.at + timedelta(milliseconds=1) for each in _events(home))])
    return IncidentEntry(id_, home.id, at, "detected", failure.text, AUTOMATIC, {"site": failure.site})


def _step(id_: str, home: Incident, switch: Switch, step: SwitchStep, protection: Json) -> IncidentEntry:
    if step.kind is StepKind.ORDERED:
        what = "A planned switch" if switch.planned else "The fail-over"
        text = f"{what} from {switch.source} to {switch.target} is ordered" + (f" by {step.by}." if step.by else ".")
    else:
        text = _STEP_TEXTS[step.kind].format(source=switch.source, target=switch.target, seconds=step.seconds)
        text += f" {sentence(str(step.facts['why']))}" if step.facts.get("why") else ""
    data = {"step": step.kind.value, "number": switch.number, "planned": switch.planned, "to": switch.target}
    data |= {"accepted_loss": True} if switch.order.facts.get("accepted_loss") else {}
    return IncidentEntry(id_, home.id, time_of(step), "switch", text, AUTOMATIC, {**data, **protection})


def _events(incident: Incident) -> list[IncidentEntry]:
    """The entries at which a site was lost, or a site began to serve."""
    return [
        entry
        for entry in incident.entries
        if entry.kind == "detected" or "recovered" in entry.data or entry.data.get("step") == StepKind.SERVING
    ]


def _lost_site(incident: Incident) -> str | None:
    """The site whose failure is the last event of the incident."""
    events = _events(incident)
    return str(events[-1].data.get("site", "")) if events and events[-1].kind == "detected" else None


def _joinable(incidents: Sequence[Incident], at: datetime, primary: str) -> Incident | None:
    """The incident that an event at this time belongs to."""

    def belongs(incident: Incident) -> bool:
        events = _events(incident)
        if not events:
            near = -_SAME_FAILURE < at - incident.began_at < _SAME_AS_BY_HAND
            return near and incident.scenario in _SITE_SCENARIOS
        ended = primary in {events[-1].data.get("recovered"), events[-1].data.get("to")}
        return incident.began_at <= at and (not ended or at - events[-1].at < _SAME_FAILURE)

    return next((each for each in incidents if not each.exercise and each.is_open_after(at) and belongs(each)), None)
