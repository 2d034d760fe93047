"""Decides what a page leads with in a state: the reason, and the actions that it offers. No I/O.

The leading reason is the cause, as in the alerts. The state and its reasons come from the judgement of health. An offer
only opens a page or a preview, which checks again whether the action is possible.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from threefold.features.drill.drill_health import DrillStatus, drill_faults
from threefold.features.failover import failover_health
from threefold.health.rules.causes import Event, events_of, what_happened
from threefold.health.status.system_status import ProtectionStatus, Sites
from threefold.kernel.output.finding import Finding, Origin, Trait
from threefold.kernel.output.remedy import Command
from threefold.protect.sites.agent_beacon import SiteAgentStatus
from threefold.storage.quorum.constants import QUORUM

_RECEIVING: Final = frozenset({"streaming", "waiting-for-stores", "spooling"})


def with_cause_first(status: ProtectionStatus) -> ProtectionStatus:
    """Put the causes before their consequences. That work goes on unprotected stays first, with its cause next."""
    events = events_of(status.assessment.reasons)
    reasons = dict.fromkeys([*map(_cause_of, events), *status.assessment.reasons])
    ordered = sorted(reasons, key=lambda each: Trait.GOES_ON not in each.traits)
    return replace(status, assessment=replace(status.assessment, reasons=tuple(ordered)))


def _cause_of(event: Event) -> Finding:
    """Return the event's cause. The finding of one store does not say that several have failed."""
    if event.origin is Origin.STORES and event.cause.kind == "store":
        return replace(event.cause, id="stores", cause=what_happened(event), plain_cause="")
    return event.cause


@dataclass(frozen=True, slots=True)
class OfferedAction:
    """A button. ``path`` is below the overview. ``why`` is the sentence that goes with it when it leads."""

    label: str
    path: str
    why: str = ""

    @property
    def needs_operator(self) -> bool:
        return self.path.startswith("/actions/")


@dataclass(frozen=True, slots=True)
class Offers:
    """The actions that the console suggests in a system's current state.

    ``lead`` is None if no action of the console helps in this state.
    """

    lead: OfferedAction | None
    others: tuple[OfferedAction, ...] = ()


GO_ON: Final = OfferedAction(
    "Let work go on unprotected",
    "/actions/go-on",
    "If the repair takes long, users can save without the stores. A loss of the site would then lose that work.",
)
RECOVER: Final = OfferedAction(
    "Recover the application",
    "/actions/recover-application",
    "The database does not answer. If its server is lost, bring the database and the files back from the stores.",
)
FAIL_OVER: Final = OfferedAction(
    "Fail over", "/actions/failover", "The database does not work. The standby at the other site can take over."
)
SWITCH: Final = OfferedAction("Follow the switch", "/sites")
STORES: Final = OfferedAction("See the stores", "/stores")
SNAPSHOT: Final = OfferedAction("Take a snapshot", "/actions/snapshot")
DRILL: Final = OfferedAction("Run a drill", "/actions/drill")
COPY: Final = OfferedAction("Recover a copy", "/points")
_OF_HINT: Final[dict[str, OfferedAction]] = {Command("store status"): STORES, Command("snapshot"): SNAPSHOT}


def offers_for(status: ProtectionStatus, *, guard_allowed: bool) -> Offers:
    """Choose the actions. ``guard_allowed``: the settings let the guard confirm commits."""
    if not status.stores:  # nothing was measured
        return Offers(None)
    readable, lost = sum(each.answers for each in status.stores) >= QUORUM, seems_lost(status)
    under_way = status.sites.active is not None and status.sites.active.under_way
    can_fail_over = readable and not under_way and ready_standby(status.sites) is not None
    can_recover = readable and not under_way and (lost or not _answers(status))
    can_go_on = guard_allowed and bool(status.assessment.way_out) and not under_way and not lost
    can_go_on = can_go_on and not (status.commits and status.commits.is_guard_unable)
    switch, remedy = status.sites.switches.newest, _remedy(status)
    by_urgency = (  # each offer, whether it is possible, and whether the state calls for it
        (FAIL_OVER, can_fail_over, lost),
        (RECOVER, can_recover, lost and (switch is None or switch.concluded)),
        (GO_ON, can_go_on, status.assessment.nobody_can_save),
        (SWITCH, switch is not None and not switch.concluded, True),
        (STORES, not readable or remedy is STORES, True),
        (SNAPSHOT, readable and not lost and remedy is SNAPSHOT, True),
        (DRILL, readable and not lost, status.assessment.holds and _needs_drill(status)),
        (COPY, readable, not status.assessment.reasons),
    )
    lead = next((offer for offer, possible, fits in by_urgency if possible and fits), None)
    others = [offer for offer, possible, _ in by_urgency if possible and offer is not lead]
    others.sort(key=lambda offer: offer is FAIL_OVER)  # a planned switch is the rarest
    if lead is STORES and lost:
        lead = replace(STORES, why="The database does not answer. To recover it here, two stores must answer.")
    return Offers(lead, tuple(others))


def seems_lost(status: ProtectionStatus) -> bool:
    """Whether the other site has given the primary up, or neither this console nor the DRaaS server reaches it."""
    if any(agent.give_up for agent in failover_health.reporting(status.sites).values()):
        return True
    return status.commits is not None and not _answers(status) and not receives_changes(status)


def receives_changes(status: ProtectionStatus) -> bool:
    """Whether the DRaaS server runs, and is connected to the primary."""
    seen = status.leader_seen
    return seen is not None and seen.lives and seen.state in _RECEIVING


def ready_standby(sites: Sites) -> SiteAgentStatus | None:
    """The current report of a standby that can take over."""
    others = [
        each for name, each in failover_health.reporting(sites).items() if sites.active and name != sites.active.site
    ]
    return next((each for each in others if each.role == "standby" and each.copy_ready), None)


def _answers(status: ProtectionStatus) -> bool:
    return status.commits is not None and status.commits.problems is not None


def _remedy(status: ProtectionStatus) -> OfferedAction | None:
    """Return the console's form of the first remedy that has one. The page of the stores has each store's remedy."""
    for reason in status.assessment.reasons:
        if reason.kind in {"store", "stores"}:
            return STORES
        if reason.remedy in _OF_HINT:
            return _OF_HINT[reason.remedy]
    return None


def _needs_drill(status: ProtectionStatus) -> bool:
    drills = status.detail(DrillStatus)
    return drills is not None and (drills.history.passed is None or bool(drill_faults(status)))
