"""Words an event for a message: what happened, what it means for the business, and what to do. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from threefold.health.monitor.guard_faults import UNLIMITED
from threefold.health.rules.cause_words import plain, what_happened, with_one_restart
from threefold.health.rules.causes import ERASED, ON_OWN_DISK, Event, is_full_disk, is_symptom
from threefold.health.rules.judgement import Setup
from threefold.kernel.output.finding import Finding, Origin, Phrase, Severity
from threefold.kernel.output.words import exact_duration

CAUSE: Final = "cause:"  # the prefix of a point that names a cause
_AT_RISK: Final = "If the server is lost before this is over, what was saved in that time is lost."
_ALL_AT_RISK: Final = "If the server is lost before this is over, all its data may be lost."
_ROOM: Final = re.compile(r"The primary has room for .*")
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
    consequences = dict.fromkeys(sentence(plain(each.consequence)) for each in event.findings if each.consequence)
    meaning = " ".join(filter(None, [_MEANINGS.get(cause.kind, ""), *consequences]))
    happened = "; ".join(plain(each.cause).removesuffix(ON_OWN_DISK) for each in with_one_restart(event).findings)
    return Account(happened, meaning, plain(cause.remedy), frozenset(points))


def of_outage(events: Sequence[Event], setup: Setup) -> Account:
    """Word the outage among these events. It names each of several causes, and a full disk first."""
    findings = [fault for each in events for fault in each.findings]
    outages = [each for each in events if each.is_outage]
    known = [each for each in outages if each.origin or not is_symptom(each.cause)]
    causes = known or outages[-1:]
    disks = [each for each in findings if is_full_disk(each)][:1]
    happened = [*(each.cause.removesuffix(ON_OWN_DISK) for each in disks), *map(what_happened, causes)]
    meaning, points = _meaning(findings, causes, setup)
    if len(agents := _failed_agents(causes)) > 1:
        causes = [*causes, *agents.values()]
        happened += map(what_happened, agents.values())
        points.update(agents)
    steps = [each.remedy for each in disks]
    steps += [_remedy(each, setup) for each in causes if not (disks and _is_on_own_disk(each))]
    if disks:
        points.add("full-disk")
    if any(each.cause.id == ERASED for each in causes):
        points.add(ERASED)
    if "stopped" in points:
        # Only the guard knows whether this primary may go on: a replaced one must not.
        way_out = next((each.remedy for each in findings if each.id == UNLIMITED and each.remedy), setup.way_out)
        steps += way_out.splitlines()
    points |= {CAUSE + (each.origin or each.cause.id) for each in known if not _may_await_stores(each, known)}
    hint = "\n".join(dict.fromkeys(filter(None, steps)))
    return Account("; and ".join(dict.fromkeys(happened)), meaning, hint, frozenset(points))


def of_outage_end(endings: Sequence[Finding], remaining: Sequence[Finding]) -> Account:
    """Word the end of an outage. An ending that has a remedy, as after a fail-over, needs the reader's attention."""
    caveats = [each for each in endings if each.remedy and each.kind == "guard"]
    if any(map(is_grave, remaining)):
        happened, meaning = "the outage is over, but another fault is not", ["Users can save."]
    else:
        happened = "the outage is over, and new changes are protected again"
        meaning = ["Users can save, and their new work reaches the stores."]
    meaning += [sentence(each.text) for each in caveats]
    meaning += [sentence(f"still open: {plain(each.cause)}") for each in remaining]
    hint = "\n".join(dict.fromkeys(plain(each.remedy) for each in (*caveats, *remaining) if each.remedy))
    return Account(happened, " ".join(meaning), hint)


def is_grave(fault: Finding) -> bool:
    """Decide whether a fault outside an outage forbids saying that the work is protected."""
    if fault.kind == "not-production":  # it is about another database
        return False
    return fault.severity is Severity.CRITICAL or fault.kind == "source" or fault.text == "no snapshot is recorded"


def sentence(text: str) -> str:
    """Give a clause its capital letter and its full stop."""
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."


def _is_on_own_disk(event: Event) -> bool:
    return any(ON_OWN_DISK in each.text for each in event.findings)


def _failed_agents(causes: Sequence[Event]) -> dict[str, Event]:
    """Return an event for each files agent that has failed by itself, under the id of its fault."""
    faults = (fault for each in causes if each.origin is Origin.AGENT for fault in each.findings)
    failed = (each for each in faults if each.kind == "files-agent" and each.severity is Severity.CRITICAL)
    return {each.id: Event(each, origin=Origin.AGENT) for each in failed}


def _may_await_stores(event: Event, events: Sequence[Event]) -> bool:
    """Decide whether the DRaaS server may be absent only because it cannot start without the stores."""
    has_ended = Phrase.ENDED in event.cause.text
    return event.origin is Origin.SERVICE and not has_ended and any(each.origin is Origin.STORES for each in events)


def _meaning(findings: Sequence[Finding], causes: Sequence[Event], setup: Setup) -> tuple[str, set[str]]:
    """Say whether users can save, and what is at risk. A limit's end is foretold, so it needs no second message."""
    texts = "\n".join(each.text for each in findings)
    ids = {each.id for each in findings}
    at_risk = _ALL_AT_RISK if ERASED in ids else _AT_RISK
    is_unguarded = "guard-absent" in ids or "until it runs again" in texts
    limit = "" if setup.limit_s is None or is_unguarded else exact_duration(setup.limit_s)
    foretold = {"database", "goes-on"} if limit else {"database"}
    if refusal := next((each for each in findings if each.id == UNLIMITED), None):
        return f"Nobody can save. {sentence(plain(refusal.text))}", {"database", "stopped", UNLIMITED}
    if "work goes on unprotected:" in texts:
        meaning = f"Users can save, but work goes on unprotected. {at_risk}"
        return " ".join([meaning, *_ROOM.findall(texts)[:1]]), {"database", "goes-on"}
    if any(each.origin is Origin.DATABASE for each in causes):
        return "If PostgreSQL is down, the application is down too. If it runs, new work may be unprotected.", foretold
    if "nobody can save" in texts or f"commits wait for {limit}," in texts:
        if limit:
            return f"Saving waits for up to {limit}, then work goes on unprotected. {at_risk}", foretold
        return "Nobody can save until this is repaired.", {"database", "stopped"}
    if "protection" not in ids and all(each.cause.kind.startswith("files") for each in causes):
        return "New files are not protected. If the server is lost before this is over, they are lost.", set()
    is_unsure = any(each.origin or each.cause.severity is Severity.UNKNOWN for each in causes)
    if is_unsure and all(each.origin is not Origin.SETTING for each in causes):
        return "Users may be unable to save, or their work may go on unprotected.", foretold
    return f"New work is not protected. {at_risk}", {"database"}


def _remedy(event: Event, setup: Setup) -> str:
    """Say what repairs the cause. The guard sees only the primary, so its own hint says little."""
    cause = event.cause
    full = next((each for each in event.findings if each.kind == "store-room"), None)
    if event.origin is Origin.STORES and cause.id != ERASED:
        check = "check the network and the stores; `threefold store status` shows the error of each"
        return f"{full.remedy if full else check}. {_BY_ITSELF}"
    if event.origin is Origin.DATABASE:
        return "check that PostgreSQL runs, then run `threefold check`. If its data is lost, follow the recovery sheet."
    if cause.kind == "guard" and event.origin is Origin.SERVICE:
        return f"start it again: {setup.protect or 'threefold protect'}"
    if event.origin is Origin.AGENT and (setup.files or cause.kind == "guard"):
        return f"start it again: {setup.files or 'threefold files run'}"
    if cause.kind in {"protection", "files-agent", UNLIMITED}:  # their further lines are the way out
        return plain(cause.remedy.partition("\n")[0])
    return plain(cause.remedy) or "threefold status"
