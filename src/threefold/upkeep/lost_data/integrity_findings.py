"""Turns the record of lost data into findings."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime

from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, FreeText, Remedy
from threefold.kernel.output.words import moment
from threefold.protect.reports.lost_data import DATABASE, FILES, OTHER, RUN, STORE, Damage, Integrity, LostPart


def integrity_findings(record: Integrity, sets: Collection[str], stores: Collection[str]) -> list[Finding]:
    """Return what scrubs, verifications and snapshots have found, given the names of today's sets and stores."""
    findings: list[Finding] = []
    for subject, damage in sorted(record.subjects.items()):
        if damage.current:
            findings += _of_newest_state(subject, damage, sets, stores)
        elif damage.gone:
            cause = "; ".join(map(describe_gone, damage.gone))
            is_certain = all(each.is_certain for each in damage.gone)
            remedy = (
                Remedy("see ", Command("list").quoted)
                if is_certain
                else Remedy("when all stores answer, run ", Command("store scrub").quoted)
            )
            findings.append(Finding(f"moments-lost/{subject}", Severity.NOTE, cause, remedy))
    return findings


def describe_gone(gone: LostPart) -> str:
    """Say which moments are gone, and why."""
    if gone.since and gone.since == gone.until:
        state = "is gone or incomplete" if gone.is_certain else "may be unavailable"
        return f"the moment {moment(datetime.fromisoformat(gone.since))} {state}: {gone.reason}"
    ends = {"from": gone.since, "until": gone.until}
    period = " ".join(f"{word} {moment(datetime.fromisoformat(at))}" for word, at in ends.items() if at)
    state = "are gone or incomplete" if gone.is_certain else "may be unavailable"
    return f"moments {period}{'' if gone.until else ' on'} {state}: {gone.reason}"


def _of_newest_state(subject: str, damage: Damage, sets: Collection[str], stores: Collection[str]) -> Iterator[Finding]:
    """Yield the finding for damage that is not healed. That of a former set or store is no fault."""
    name = subject.partition("/")[2]
    stored_remedy = FreeText(damage.remedy)  # any release may have recorded it, as a text
    if subject == DATABASE:
        remedy = stored_remedy or Remedy(
            "a new snapshot is taken automatically; if this stays, run ", Command("snapshot").quoted
        )
        severity = Severity.WARNING if damage.has_fallback else Severity.CRITICAL
        consequence = "a recovery would take longer" if damage.has_fallback else "a recovery would fail"
        yield Finding(f"data-lost/{subject}", severity, damage.current, remedy, consequence)
    elif subject.startswith(FILES) and name in sets:
        remedy = stored_remedy or Remedy(
            "the files agent stores them again; if this stays, see its log and ", Command("verify").quoted
        )
        yield Finding(f"data-lost/{subject}", Severity.CRITICAL, damage.current, remedy, "a recovery would lack files")
    elif subject.startswith(FILES):
        yield Finding(f"moments-lost/{subject}", Severity.NOTE, damage.current, Remedy("see ", Command("list").quoted))
    elif subject.startswith(STORE) and name in stores:
        remedy = Remedy("run ", Command("store scrub").quoted, ": it repairs the copy, or says why it cannot")
        yield Finding(f"{damage.found_by}-failed/{name}", Severity.WARNING, damage.current, remedy, "a copy is missing")
    elif subject.startswith(RUN):
        remedy = Remedy("repair what the stores report, then run ", Command("store scrub").quoted)
        yield Finding(f"{name}-failed", Severity.WARNING, damage.current, remedy, "a recovery may fail too")
    elif subject == OTHER:
        remedy = stored_remedy or Remedy("run ", Command("store scrub").quoted, ", and follow its hint")
        yield Finding("scrub-failed", Severity.WARNING, damage.current, remedy)
