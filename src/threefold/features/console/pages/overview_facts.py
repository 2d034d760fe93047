"""The data at risk, the last snapshot, the time to recover and the last drill, as the console's pages show them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from threefold.features.drill.drill_health import DrillStatus, drill_lines
from threefold.health.facts.fact_table import Snapshots
from threefold.health.status import status_words
from threefold.health.status.recovery_outlook import basis, long_log, outlook_by_leader
from threefold.health.status.status_lines import Tone
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.words import duration
from threefold.recover.estimate.estimate import about


@dataclass(frozen=True, slots=True)
class OverviewFact:
    """One key figure on the overview page.

    ``value`` is a few words, ``note`` a message, and ``at`` the moment that the value is about.
    """

    value: str
    tone: Tone
    note: str = ""
    at: datetime | None = None


UNKNOWN: Final = OverviewFact("unknown", Tone.UNKNOWN)


def rpo(status: ProtectionStatus) -> OverviewFact:
    if status.assessment.goes_on:
        return OverviewFact("new work", Tone.BAD, status_words.rpo_text(status))
    whole = status.assessment.protected and not status.applications
    text = status_words.rpo_text(status) if whole else status_words.database_rpo_text(status)
    if text == status_words.UNKNOWN_RPO:
        return OverviewFact("unknown", Tone.UNKNOWN, "it cannot be measured in this state")
    value, _, note = text.replace("; ", ": ").partition(": ")
    value = "0 s" if value == "0" else value
    if whole or not (status.files or status.applications or status.leaves_out_files):
        return OverviewFact(value, Tone.GOOD if whole else Tone.WARNING, note)
    files = [f"files {each.wanted.name}: {status_words.files_rpo_text(each)}" for each in status.files]
    lost = ["its files would be lost"] if status.applications else [status_words.LEFT_OUT_RPO] * status.leaves_out_files
    return OverviewFact(f"database: {value}", Tone.WARNING, "; ".join(filter(None, [note, *files, *lost])))


def last_snapshot(snapshots: Snapshots | ThreefoldError | None, status: ProtectionStatus) -> OverviewFact:
    if not isinstance(snapshots, Snapshots):
        return OverviewFact("unknown", Tone.UNKNOWN, snapshots.message) if snapshots else UNKNOWN
    if not snapshots.times:
        return OverviewFact("none", Tone.WARNING, "no recovery is possible without one")
    at = datetime.fromtimestamp(max(snapshots.times), UTC)
    return OverviewFact(_ago(at, status.at), Tone.GOOD, at=at)


def recovery_time(
    snapshots: Snapshots | ThreefoldError | None, status: ProtectionStatus, max_replay_s: float | None
) -> OverviewFact:
    """Estimate a recovery from the stores. The note has the sizes and the rates."""
    if not isinstance(snapshots, Snapshots):
        return UNKNOWN
    if (outlook := outlook_by_leader(status, snapshots.summaries, max_replay_s)) is None:
        return OverviewFact("unknown", Tone.UNKNOWN, "an estimate needs a snapshot and a report of the DRaaS server")
    note = " ".join(filter(None, [long_log(outlook), "From the stores:", *basis(outlook)])).removesuffix(".")
    return OverviewFact(about(outlook.seconds.total), Tone.WARNING if outlook.log_too_long else Tone.GOOD, note)


def last_drill(status: ProtectionStatus) -> OverviewFact:
    if (drills := status.detail(DrillStatus)) is None:
        return UNKNOWN
    passed = drills.history.passed
    if drills.faults:
        return OverviewFact("failed" if drills.history.failed else "overdue", Tone.WARNING, drills.faults[0].text)
    if passed is None:
        return OverviewFact("none", Tone.UNKNOWN, "no drill has passed yet")
    return OverviewFact(_ago(passed.began, status.at), Tone.GOOD, str(drill_lines(drills)[0]))


def _ago(at: datetime, now: datetime) -> str:
    minutes = (now - at).total_seconds() // 60
    return f"{duration(60 * minutes)} ago" if minutes > 0 else "just now"
