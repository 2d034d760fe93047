"""Words an event for a message: what happened, what it means for the business, and what to do. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from threefold.health.monitor.guard_faults import UNLIMITED
from threefold.health.rules.causes import Event, is_full_disk, is_symptom, what_happened, with_one_restart
from threefold.health.rules.judgement import Setup
from threefold.health.rules.protection import by_store
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait
from threefold.kernel.output.remedy import Command, Remedy, steps_of
from threefold.kernel.output.words import exact_duration
from threefold.protect.reports.check_results import ERASED

CAUSE: Final = "cause:"  # the prefix of a point that names a cause
_AT_RISK: Final = "If the server is lost before this is over, what was saved in that time is lost."
_ALL_AT_RISK: Final = "If the server is lost before this is over, all its data may be lost."
_BY_ITSELF: Final = "The protection then returns by itself."
_LESS_SURE: Final = "This does not stop the work, but it is not proven that a recovery would succeed."
# The points of each fault of one store. A store that is unavailable cannot get worse.
_STORE_POINTS: Final = {"store": ("unavailable", "room", "key"), "store-room": ("room",), "store-key": ("key",)}
_MEANINGS: Final = {
    "store": "The other two stores are enough to protect the work. If a second one fails, the protection stops.",
    "snapshot": "A recovery needs a snapshot, and takes longer the older that is.",
    "scrub": _LESS_SURE,
    "drill": _LESS_SURE,
    "drill-failed": _LESS_SURE,
    "guard-absent": "In an outage of the stores, nobody could save until it is over.",
    "standby": "After a loss of the server, the application would be down for longer.",
    "archiver": "PostgreSQL stops when its disk is full.",
    "files": "A recovery may not give these files as you expect them.",
    "left-out": "A recovery would not bring these files back.",
    "loss": "Work that users have saved is missing from the database.",
    "loss-unknown": "Work that users have saved may be missing from the database.",
    "writable-servers": "Users may be saving to different databases, and only one of them is protected.",
    "not-production": "What is saved there is not protected.",
    "damaged-pages": "Some rows may be wrong or unreadable, also after a recovery.",
    "source": "A recovery may lack the newest changes.",
}


@dataclass(frozen=True, slots=True)
class Account:
    """What a message says about an event. ``points`` names its statements, so that only a new one is sent again."""

    happened: str
    meaning: str = ""
    hint: str = ""
    points: frozenset[str] = frozenset()


def of_fault(event: Event) -> Account:
    """Word an event that does not interrupt the protection."""
    cause = event.cause
    points = {"critical"} if cause.severity is Severity.CRITICAL else set()
    if not _is_on_own_disk(event):
        points |= {point for each in event.findings for point in _STORE_POINTS.get(each.kind, ())}

    consequences = dict.fromkeys(sentence(each.plain.consequence) for each in event.findings if each.consequence)
    meaning = " ".join(filter(None, [_MEANINGS.get(cause.kind, ""), *consequences]))
    happened = "; ".join(map(_own_cause, with_one_restart(event).findings))
    return Account(happened, meaning, cause.remedy, frozenset(points))


def of_outage(events: Sequence[Event], setup: Setup) -> Account:
    """Word the outage among these events. It names each of several causes, and a full disk first."""
    findings = [fault for each in events for fault in each.findings]
    outages = [each for each in events if each.is_outage]
    known = [each for each in outages if each.origin or not is_symptom(each.cause)]
    causes = known or outages[-1:]
    disks = [each for each in findings if is_full_disk(each)][:1]
    meaning, points = _meaning(findings, causes, setup)

    # Agents share one origin, but each has to be started by itself.
    if len(agents := _failed_agents(causes)) > 1:
        causes = [*causes, *agents.values()]
        points.update(agents)
    if disks:
        points.add("full-disk")
    if any(each.cause.id == ERASED for each in causes):
        points.add(ERASED)
    points |= {CAUSE + (each.origin or each.cause.id) for each in known if not _may_await_stores(each, known)}

    steps = [each.remedy for each in disks]
    steps += [_remedy(each, setup) for each in causes if not (disks and _is_on_own_disk(each))]
    if "stopped" in points and not _is_blocked_by_others(findings):
        # Only the guard knows whether this primary may go on: a replaced one must not.
        way_out = next((each.remedy for each in findings if each.id == UNLIMITED and each.remedy), setup.way_out)
        steps += steps_of(way_out)

    happened = dict.fromkeys([*map(_own_cause, disks), *map(what_happened, causes)])
    return Account("; and ".join(happened), meaning, Remedy.of_steps(*dict.fromkeys(steps)), frozenset(points))


def of_outage_end(endings: Sequence[Finding], remaining: Sequence[Finding]) -> Account:
    """Word the end of an outage. An ending that has a remedy, as after a fail-over, needs the reader's attention."""
    caveats = [each for each in endings if each.remedy and each.kind == "guard"]
    if any(map(is_grave, remaining)):
        happened, meaning = "the outage is over, but another fault is not", ["Users can save."]
    else:
        happened = "the outage is over, and new changes are protected again"
        meaning = ["Users can save, and their new work reaches the stores."]
    meaning += [sentence(each.text) for each in caveats]
    meaning += [sentence(f"still open: {each.plain.cause}") for each in remaining]
    hint = Remedy.of_steps(*dict.fromkeys(each.remedy for each in (*caveats, *remaining)))
    return Account(happened, " ".join(meaning), hint)


def is_grave(fault: Finding) -> bool:
    """Decide whether a fault outside an outage forbids saying that the work is protected."""
    if fault.kind == "not-production":  # it is about another database
        return False
    has_no_snapshot = fault.kind == "snapshot" and Trait.NEVER_DONE in fault.traits
    return fault.severity is Severity.CRITICAL or fault.kind == "source" or has_no_snapshot


def sentence(text: str) -> str:
    """Give a clause its capital letter and its full stop."""
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."


def _own_cause(finding: Finding) -> str:
    """Say a finding's cause. That it is about the disk of Threefold's folder is left out: the event shows it."""
    return finding.plain_failure if Trait.ON_OWN_DISK in finding.traits else finding.plain.cause


def _is_on_own_disk(event: Event) -> bool:
    return any(Trait.ON_OWN_DISK in each.traits for each in event.findings)


def _failed_agents(causes: Sequence[Event]) -> dict[str, Event]:
    """Return an event for each files agent that has failed by itself, under the id of its fault."""
    faults = (fault for each in causes if each.origin is Origin.AGENT for fault in each.findings)
    failed = (each for each in faults if each.kind == "files-agent" and each.severity is Severity.CRITICAL)
    return {each.id: Event(each, origin=Origin.AGENT) for each in failed}


def _may_await_stores(event: Event, events: Sequence[Event]) -> bool:
    """Decide whether the DRaaS server may be absent only because it cannot start without the stores."""
    has_ended = Trait.ENDED in event.cause.traits
    return event.origin is Origin.SERVICE and not has_ended and any(each.origin is Origin.STORES for each in events)


def _meaning(findings: Sequence[Finding], causes: Sequence[Event], setup: Setup) -> tuple[str, set[str]]:
    """Say whether users can save, and what is at risk. A limit's end is foretold, so it needs no second message."""
    ids = {each.id for each in findings}
    traits = {trait for each in findings for trait in each.traits}
    at_risk = _ALL_AT_RISK if ERASED in ids else _AT_RISK
    # The guard ends only a wait for Threefold.
    is_unguarded = "guard-absent" in ids or Trait.UNGUARDED in traits or _is_blocked_by_others(findings)
    limit = "" if setup.limit_s is None or is_unguarded else exact_duration(setup.limit_s)
    foretold = {"database", "goes-on"} if limit else {"database"}

    if refusal := next((each for each in findings if each.id == UNLIMITED), None):
        return f"Nobody can save. {sentence(refusal.plain.text)}", {"database", "stopped", UNLIMITED}
    if Trait.GOES_ON in traits and not _is_blocked_by_others(findings):
        outlooks = [each.outlook for each in findings if each.outlook]
        meaning = f"Users can save, but work goes on unprotected. {at_risk}"
        return " ".join([meaning, *outlooks[:1]]), {"database", "goes-on"}
    if any(each.origin is Origin.DATABASE for each in causes):
        return "If PostgreSQL is down, the application is down too. If it runs, new work may be unprotected.", foretold
    # Only these two kinds state the conclusion. Despite another reason, a role may save without the stores.
    if any(each.blocks_commits for each in findings if each.kind in {"protection", "files-agent"}):
        if limit:
            return f"Saving waits for up to {limit}, then work goes on unprotected. {at_risk}", foretold
        return "Nobody can save until this is repaired.", {"database", "stopped"}
    if "protection" not in ids and all(each.cause.kind.startswith("files") for each in causes):
        return "New files are not protected. If the server is lost before this is over, they are lost.", set()
    is_unsure = any(each.origin or each.cause.severity is Severity.UNKNOWN for each in causes)
    if is_unsure and all(each.origin is not Origin.SETTING for each in causes):
        return "Users may be unable to save, or their work may go on unprotected.", foretold
    return f"New work is not protected. {at_risk}", {"database"}


def _is_blocked_by_others(findings: Sequence[Finding]) -> bool:
    """Decide whether all commits wait for something else than Threefold."""
    return any(each.blocks_commits and Trait.FOREIGN_WAIT in each.traits for each in findings)


def _remedy(event: Event, setup: Setup) -> str:
    """Say what repairs the cause. The guard sees only the primary, so its own hint says little."""
    cause = event.cause
    full = next((each for each in event.findings if each.kind == "store-room"), None)
    if event.origin is Origin.STORES and cause.id != ERASED:
        check = Remedy("check the network and the stores; ", Command("store status").quoted, " shows the error of each")
        own = by_store({each.id.partition("/")[2]: each.remedy for each in event.findings if each.kind == "store"})
        return Remedy(full.remedy if full else own or check, f". {_BY_ITSELF}")
    if event.origin is Origin.DATABASE:
        check = Remedy("check that PostgreSQL runs, then run ", Command("check").quoted)
        return Remedy(check, ". If its data is lost, follow the recovery sheet.")
    if cause.kind == "guard" and event.origin is Origin.SERVICE:
        return Remedy("start it again: ", setup.protect or Command("protect"))
    if event.origin is Origin.AGENT and (setup.files or cause.kind == "guard"):
        return Remedy("start it again: ", setup.files or Command("files run"))
    if cause.kind in {"protection", "files-agent", UNLIMITED}:  # their further lines are the way out
        return next(iter(steps_of(cause.remedy)), "")
    return cause.remedy or Command("status")
