"""The rules that turn an observation into a diagnosis. The first rule that applies decides. Pure.

Failures of the local process come first: its observations of the primary are worthless while it is isolated.

| rule | kind | given up after |
|---|---|---|
| there is no observation yet | unknown | never |
| fewer than two stores answer this agent; no other monitor misses them, and the primary does not answer | cut-off | never |
| fewer than two stores answer this agent, and another monitor misses them too or the primary answers | store-failure | never |
| PostgreSQL answers queries: normally, late, without writes, with a full disk, or as a standby | healthy, slow, service-disruption, store-failure | never |
| its host refuses connections to its port | service-disruption | process_gone |
| it does not answer this agent, but other monitors reached it since, or its WAL arrives | network-failure; slow until that is certain | never |
| its host answers a monitor, PostgreSQL answers none: it hangs, or it is starting | service-disruption | stall |
| its host answers no monitor, but a monitor at its site reports | service-disruption | site_gone |
| its host answers no monitor, and no monitor at its site reports | site-failure | site_gone |

No rule gives up a site while the last report of an active monitor shows an answer from PostgreSQL, or any monitor
reached it in the last two seconds (`_has_sign_of_life`). A write that hangs because the stores or the DRaaS server do
not answer is the intended behaviour of synchronous replication, not a failure of PostgreSQL.
For a site that is being promoted, see `Diagnosis.during_promotion`.

*A single monitor.* Without another monitor, a network failure and a site failure look the same. The diagnosis is then
a site failure, because a quorum of stores answers this agent and so its own network works. The evidence says that
there is no second monitor.
"""  # noqa: E501 - a table

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from threefold.features.failover.detection.diagnosis import DiagnosisKind
from threefold.features.failover.detection.site_observation import ALIVE_S, MonitorView, Observation, evidence_of, names
from threefold.protect.sites.monitor_report import ProbeResult, ServerCondition, WriteWait
from threefold.storage.quorum.constants import QUORUM

# The probe's query usually takes milliseconds; users notice a delay of this length.
SLOW_MS: Final = 400.0
# Two WAL segments of the default size.
DISK_FULL_BYTES: Final = 32 * 2**20
# A stall is measured from the last answer before it to the first one after it, which is up to this much too long.
STALL_MARGIN_S: Final = 2.0
# The local report is made several times a second; an older one counts as missing.
_OWN_REPORT_MAX_AGE_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class FailoverTimeouts:
    """The time limits of the [failover] settings, in seconds."""

    stall_s: float = 30.0
    process_gone_s: float = 2.0
    site_gone_s: float = 8.0


@dataclass(frozen=True, slots=True)
class RuleResult:
    """The conclusion of one diagnosis rule.

    ``theme`` distinguishes results of the same kind. ``lasted_s`` is how long the condition has lasted, if the
    observation shows that. ``give_up`` says that it has lasted longer than the settings allow.
    """

    kind: DiagnosisKind
    theme: str
    sentence: str
    evidence: tuple[str, ...] = ()
    lasted_s: float | None = None
    give_up: bool = False


def diagnose(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult:
    """Diagnose the active site by the first rule that applies to the observation, and add the evidence.

    Whichever rule applies, the site is not given up while it shows a sign of life.
    """
    found = next(result for rule in _RULES if (result := rule(observation, timeouts)) is not None)
    return RuleResult(
        found.kind,
        found.theme,
        found.sentence,
        evidence_of(observation),
        found.lasted_s,
        found.give_up and not _has_sign_of_life(observation),
    )


def _has_sign_of_life(observation: Observation) -> bool:
    """Tell whether any monitor shows that the primary is alive, in which case no rule may give the site up."""
    return observation.alive_s <= ALIVE_S or any(view.alive for view in observation.views)


def _no_observation(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult | None:
    """Diagnose "unknown" if the local monitor has no recent report. Returns None if it has one."""
    del timeouts
    if observation.own is None or observation.own.report_s > _OWN_REPORT_MAX_AGE_S:
        return RuleResult(
            DiagnosisKind.UNKNOWN, "nothing", f"there is no observation of the primary at {observation.watched} yet"
        )
    return None


def _no_quorum(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult | None:
    """Diagnose why fewer than two stores answer this agent: the stores have failed, or the agent is cut off.

    The stores have failed if another monitor misses them too, or if the primary answers this agent. Returns None if two
    stores answer.
    """
    del timeouts
    silent = observation.silent_stores
    if len(observation.stores) - len(silent) >= QUORUM:
        return None
    missed = any(_misses_quorum(view, observation) for view in observation.others)
    if missed or (observation.own is not None and observation.own.alive):
        why = "other monitors miss them too" if missed else "the primary answers, so the network of this agent works"
        sentence = f"{names(silent)} do not answer: fewer than two stores are left, and saves wait; {why}"
        return RuleResult(DiagnosisKind.STORE_FAILURE, "no quorum", sentence)
    sentence = f"this agent is cut off: {names(silent)} do not answer, so its view of the primary proves nothing"
    return RuleResult(DiagnosisKind.CUT_OFF, "cut off", sentence)


def _misses_quorum(view: MonitorView, observation: Observation) -> bool:
    """Tell whether another monitor also gets no answer from at least two of the stores that this agent misses."""
    return (
        sum(view.stores.get(name) in {ProbeResult.SILENT, ProbeResult.FAILED} for name in observation.silent_stores)
        >= QUORUM
    )


def _postgres_answers(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult | None:  # noqa: C901, PLR0911 - the first rule that applies decides
    """Diagnose a PostgreSQL that answers this agent: healthy, slow, or impaired, for example by a full disk.

    A login that PostgreSQL itself rejects counts as an answer. This rule never gives the site up. Returns None if
    PostgreSQL does not answer this agent.
    """
    del timeouts
    own = observation.own
    if own is None or not own.alive or own.seen.process is ProbeResult.REFUSED:
        return None
    seen, site = own.seen, observation.watched
    disrupted = DiagnosisKind.SERVICE_DISRUPTION
    if seen.condition is ServerCondition.STANDBY:
        return RuleResult(disrupted, "standby", f"the server at {site} answers, but is a standby: it takes no writes")
    full = [
        view for view in observation.views if view.seen.disk_free is not None and view.seen.disk_free < DISK_FULL_BYTES
    ]
    if full:
        return RuleResult(
            disrupted, "disk full", f"the primary's disk at {site} is full, {_reported_by(full[0], observation)}"
        )
    if seen.sql is ProbeResult.OK and seen.process is ProbeResult.SILENT:
        sentence = f"the primary at {site} accepts no new connection, but serves the existing ones"
        return RuleResult(disrupted, "no new connection", sentence)
    hangs = [
        view
        for view in observation.views
        if view.seen.write is ProbeResult.SILENT and view.seen.waits is not WriteWait.NOTHING
    ]
    stuck = hangs[0] if hangs else None
    if stuck is not None and stuck.seen.waits is not WriteWait.STORES:
        on = "its disk" if stuck.seen.waits is WriteWait.DISK else "something other than the stores"
        sentence = f"the primary at {site} answers, but a write is waiting for {on}, {_reported_by(stuck, observation)}"
        return RuleResult(disrupted, "write", sentence)
    if observation.silent_stores:
        sentence = (
            f"{names(observation.silent_stores)} does not answer; the primary at {site} and the other two stores work"
        )
        return RuleResult(DiagnosisKind.STORE_FAILURE, f"stores {observation.silent_stores}", sentence)
    if observation.draas.seen is ProbeResult.SILENT or stuck is not None:
        sentence = f"the primary at {site} works, but is not protected: its saves may wait for the log"
        return RuleResult(disrupted, "unprotected", sentence)
    if seen.condition is ServerCondition.FULL:
        sentence = f"the primary at {site} is alive, but has no connection left"
        return RuleResult(DiagnosisKind.SLOW, "full", sentence)
    if seen.condition is ServerCondition.SHUT_TO_US:
        sentence = f"the primary at {site} is alive, but rejects the login of the monitor: {seen.detail}"
        return RuleResult(DiagnosisKind.HEALTHY, "shut", sentence)
    if observation.late or (seen.sql_ms or 0.0) >= SLOW_MS:
        return RuleResult(DiagnosisKind.SLOW, "slow", f"the primary at {site} is alive, but answers late")
    return RuleResult(DiagnosisKind.HEALTHY, "healthy", f"the primary at {site} answers")


def _postgres_not_running(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult | None:
    """Diagnose a stopped PostgreSQL, whose host refuses connections to its port, or return None.

    The site is given up after ``process_gone``, unless another monitor reaches the postmaster.
    """
    refused = observation.refused
    if refused is None or refused.refused_s is None:
        return None
    reported_by = _reported_by(refused, observation)
    sentence = f"PostgreSQL at {observation.watched} is not running: its host refuses connections, {reported_by}"
    reachable = any(view.seen.process is ProbeResult.OK for view in observation.others)
    return RuleResult(
        DiagnosisKind.SERVICE_DISRUPTION,
        "gone",
        sentence,
        lasted_s=refused.refused_s,
        give_up=refused.refused_s >= timeouts.process_gone_s and not reachable,
    )


def _others_reach_postgres(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult | None:
    """Diagnose a PostgreSQL that does not answer this agent, but answers another monitor or still sends WAL.

    It is slow, or at worst the network of this agent has failed, so the site is never given up. Returns None without
    such a sign of life.
    """
    del timeouts
    alive_at_last_report = [view.vantage for view in observation.others if view.alive]
    alive_since = [view.vantage for view in observation.witnesses] + [
        f"{source} (WAL arrives)" for source in observation.flowing
    ]
    if observation.own is None or not (alive_at_last_report or alive_since):
        return None
    own, site = observation.own.seen, observation.watched
    # If the host answers and WAL arrives, the network works and PostgreSQL is only slow.
    reached = own.host is ProbeResult.OK and own.process is not ProbeResult.REFUSED and not observation.witnesses
    if observation.silent and alive_since and not reached:
        sentence = f"the network between this agent and {site} fails: {names(alive_since)} can reach the primary"
        return RuleResult(DiagnosisKind.NETWORK_FAILURE, "network", sentence, lasted_s=observation.own.sql_s)
    seen_by = names(alive_since or alive_at_last_report)
    return RuleResult(
        DiagnosisKind.SLOW,
        "late",
        f"the primary at {site} answers this agent late; last reached by {seen_by}",
        lasted_s=observation.alive_s,
    )


def _host_answers(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult | None:
    """Diagnose a host that answers while its PostgreSQL does not: it is late, hangs, starts or is another system.

    The site is given up after ``stall``. Returns None if the host answers no monitor.
    """
    if not observation.host_answers:
        return None
    site = observation.watched
    starting = any(view.seen.condition is ServerCondition.STARTING for view in observation.views)
    foreign = any(view.seen.condition is ServerCondition.FOREIGN for view in observation.views)
    if not (observation.silent or starting or foreign):
        return RuleResult(
            DiagnosisKind.SLOW, "late", f"the primary at {site} answers late", lasted_s=observation.alive_s
        )
    if starting:
        sentence = f"PostgreSQL at {site} is starting or recovering and accepts no queries yet"
    elif foreign:
        sentence = f"another database system answers at the address of the primary at {site}"
    else:
        sentence = f"PostgreSQL at {site} hangs: its host answers, but PostgreSQL does not"
    give_up = observation.alive_s >= timeouts.stall_s + STALL_MARGIN_S
    return RuleResult(
        DiagnosisKind.SERVICE_DISRUPTION, "stall", sentence, lasted_s=observation.alive_s, give_up=give_up
    )


def _host_is_silent(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult | None:
    """Diagnose a primary's host that answers no monitor: the host alone has failed, or the whole site.

    Only the host has failed if a monitor at its site still reports. In both cases the site is given up after
    ``site_gone``. Returns None if no monitor finds the host silent.
    """
    if not any(view.host_silent for view in observation.views):
        return None
    site = observation.watched
    if not observation.silent:
        return RuleResult(
            DiagnosisKind.SLOW, "late", f"the primary at {site} answers late", lasted_s=observation.alive_s
        )
    # A primary that was never reached may have a wrong address in the settings: allow more time.
    allowed = timeouts.site_gone_s if observation.ever else max(timeouts.site_gone_s, timeouts.stall_s)
    give_up = observation.host_s >= allowed
    there = [view.vantage for view in observation.others if view.site == site]
    if there:
        sentence = f"the primary's host at {site} does not answer, but {names(there)} at the same site does"
        return RuleResult(
            DiagnosisKind.SERVICE_DISRUPTION, "host", sentence, lasted_s=observation.host_s, give_up=give_up
        )
    sentence = f"site {site} has failed: no monitor reaches its primary, and no monitor at that site reports"
    return RuleResult(DiagnosisKind.SITE_FAILURE, "site", sentence, lasted_s=observation.host_s, give_up=give_up)


def _reported_by(view: MonitorView, observation: Observation) -> str:
    """Return the words that name the monitor behind a finding, such as "reported by this agent"."""
    return "reported by this agent" if view is observation.own else f"reported by {view.vantage}"


def _unknown_state(observation: Observation, timeouts: FailoverTimeouts) -> RuleResult:
    """Diagnose "unknown". This is the last rule, for an observation that fits no other."""
    del timeouts
    why = f": {observation.own.seen.detail}" if observation.own is not None and observation.own.seen.detail else ""
    return RuleResult(
        DiagnosisKind.UNKNOWN, "unclear", f"the state of the primary at {observation.watched} is unknown{why}"
    )


_RULES: Final[tuple[Callable[[Observation, FailoverTimeouts], RuleResult | None], ...]] = (
    _no_observation,
    _no_quorum,
    _postgres_answers,
    _postgres_not_running,
    _others_reach_postgres,
    _host_answers,
    _host_is_silent,
    _unknown_state,
)
