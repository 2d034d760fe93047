"""Decides whether an agent orders a switch after a diagnosis. Pure; each decision comes with its reason.

An agent orders a switch unless one of these rules applies, checked in this order:

1. Fewer than two stores answer: this agent may be the isolated one.
2. A switch is in progress: it is continued, and no other is ordered.
3. This site is the active site.
4. The diagnosis does not give up the active site: it may be slow or hang for a while.
5. The caller names a reason to pause, for example that an operator has stopped PostgreSQL for an upgrade
   (upgrade_hold.py). This also replaces the request to confirm.
6. The active site is a cluster of Patroni or CloudNativePG, which has `CLUSTER_GRACE_S` to replace its leader. After
   that, an operator decides while any of its nodes answers. A switch is for the loss of the whole cluster.
7. The policy is ``confirm`` or ``manual``: an operator decides.
8. The standby of this site cannot reach the log's end, or its build of PostgreSQL has less than the primary's: a
   switch would only interrupt the service.
9. The switch would flap. An unplanned switch is not reversed automatically, and a site that failed before it was
   protected again is not replaced automatically. The cause of the first failure may still exist: an operator decides.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Literal, Protocol

from threefold.protect.sites.switch_steps import Active, StepKind, Switches

FailoverPolicy = Literal["automatic", "confirm", "manual"]
_CONFIRM: Final = "confirm with: threefold failover"
# With its defaults, Patroni promotes within 40 s (ttl 30 s, loop_wait 10 s).
CLUSTER_GRACE_S: Final = 60.0


class DiagnosisSummary(Protocol):
    """The parts of a diagnosis (detection/site_detector.py) that the policy reads."""

    @property
    def sentence(self) -> str:
        """Return the diagnosis as one sentence for the operator."""

    @property
    def give_up(self) -> bool:
        """Tell whether the active site's failure has lasted longer than the [failover] settings allow."""


class AdvisedAction(StrEnum):
    """What an agent does about a diagnosis: nothing, ask the operator, or order a switch."""

    NOTHING = "nothing"
    ASK = "ask"  # report to the operator, and wait
    ORDER = "order"


@dataclass(frozen=True, slots=True)
class StandbyReadiness:
    """Whether this site's standby can reach the log's end, and if not, why."""

    ready: bool
    why: str = ""
    hint: str = ""


@dataclass(frozen=True, slots=True)
class ClusterSeen:
    """The cluster that manages the failed site, and for how long the failure has lasted.

    ``alive`` names the nodes that still answer. The policy considers them only after the grace period.
    """

    name: str
    failed_s: float
    alive: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Advice:
    """The policy's decision, and its reason as a sentence for the operator."""

    action: AdvisedAction
    sentence: str


def advise(  # noqa: PLR0911 - the first rule that applies decides
    *,
    policy: FailoverPolicy,
    site: str,
    switches: Switches | None,
    active: Active | None,
    verdict: DiagnosisSummary,
    copy: StandbyReadiness,
    hold: str = "",
    cluster: ClusterSeen | None = None,
) -> Advice:
    """Decide whether the agent at ``site`` orders a switch to its site, asks the operator, or does nothing.

    ``switches`` and ``active`` are None while the journal cannot be read. ``copy`` is the readiness of this site's
    standby. ``hold`` is a reason to pause the automatic fail-over, or "". ``cluster`` is None for a plain server.
    """
    if switches is None or active is None:
        return _no_action("fewer than two stores answer: this agent may be cut off, and does nothing")
    if active.under_way and active.switch is not None:
        return _no_action(f"switch {active.switch_number} to {active.switch.target} is under way ({active.step})")
    if active.site == site:
        return _no_action(f"{site} is the active site")
    if not verdict.give_up:
        return _no_action(verdict.sentence)
    if hold:
        return _no_action(f"{verdict.sentence}; automatic fail-over is paused: {hold}")
    if cluster is not None and (left := _left_to_cluster(cluster, verdict.sentence)):
        return left
    if policy != "automatic":
        request = _CONFIRM if policy == "confirm" else "the policy is manual: threefold failover"
        return Advice(AdvisedAction.ASK, f"{verdict.sentence}; {request}")
    if not copy.ready:
        return Advice(AdvisedAction.ASK, f"{verdict.sentence}; but the standby at {site} is not ready: {copy.why}")
    flapping = _flapping(switches, site)
    if flapping:
        return Advice(AdvisedAction.ASK, f"{verdict.sentence}; {flapping}: {_CONFIRM}")
    return Advice(AdvisedAction.ORDER, verdict.sentence)


def _left_to_cluster(cluster: ClusterSeen, diagnosis: str) -> Advice | None:
    """Advise against a switch while the site's own cluster may still repair the failure (rule 6).

    Returns None if the grace period is over and no node answers, so that the whole cluster is lost.
    """
    if cluster.failed_s < CLUSTER_GRACE_S:
        return _no_action(f"{diagnosis}; the {cluster.name} has {CLUSTER_GRACE_S:g} s to promote a node")
    if cluster.alive:
        alive = f"the {cluster.name} still answers at {', '.join(cluster.alive)}"
        return Advice(AdvisedAction.ASK, f"{diagnosis}; but {alive}: repair it, or stop it and {_CONFIRM}")
    return None


def _flapping(switches: Switches, site: str) -> str:
    """Return why an automatic switch to ``site`` could start a series of switches (rule 9), or "" if not.

    For example, after an unplanned switch from A to B, the agent at A does not switch back by itself when B fails.
    """
    won = next((each for each in reversed(switches.all) if each.took_over), None)
    if won is None:
        return ""
    if won.last.kind is not StepKind.PROTECTED:
        return f"{won.target} failed before it was protected, and an operator must check"
    if won.source == site and not won.planned:
        return f"switch {won.number} replaced {site}, and is not reversed automatically"
    return ""


def _no_action(sentence: str) -> Advice:
    """Return the advice to do nothing, with ``sentence`` as its reason."""
    return Advice(AdvisedAction.NOTHING, sentence)
