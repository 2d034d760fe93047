"""The status of a system in plain text. `threefold status` and the pages show these words. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from threefold.health.rules.files_condition import Cause, SetCondition, describe_left
from threefold.health.rules.protection import Assessment, Protection, StoreSeen
from threefold.health.status.status_lines import StatusLine, Tone
from threefold.health.status.system_status import ProtectionStatus, SystemStatus
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.words import duration, moment, plural, size, together
from threefold.kernel.parsing.time_text import iso
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.reports.check_results import ERASED
from threefold.protect.reports.leader_beacon import LeaderStatus, StoreLine
from threefold.protect.reports.lost_data import DATABASE
from threefold.recover.before.recovery_points import RecoveryPoints

PROTECTED_TEXT: Final = "each save is on two of three stores"
LEFT_OUT_RPO: Final = "files that no set protects would be lost"
UNKNOWN_RPO: Final = "unknown: see above"

_SIGNS_OF_FAILURE: Final = frozenset({"drill-failed", "scrub-failed", "verify-failed"})  # ids; not one store's bad copy


TONES: Final = {
    Protection.PROTECTED: Tone.GOOD,
    Protection.DEGRADED: Tone.WARNING,
    Protection.UNPROTECTED: Tone.BAD,
    Protection.UNKNOWN: Tone.UNKNOWN,
}
_STORE_TONES: Final = {"voting": Tone.GOOD, "silent": Tone.BAD, "lost": Tone.BAD}


@dataclass(frozen=True, slots=True)
class Headline:
    """The state of the protection and its most severe reason. ``since`` is empty if it is unknown.

    ``alarm`` precedes the state: "Nobody can save", or "". ``way_out``: see `Assessment`.
    """

    state: str
    tone: Tone
    text: str
    since: str = ""
    hint: str = ""
    alarm: str = ""
    way_out: str = ""


def headline(status: ProtectionStatus) -> Headline:
    assessment = status.assessment
    if not assessment.reasons:
        if status.applications:
            return Headline("only the database is protected", Tone.WARNING, protected_text(status))
        return Headline(Protection.PROTECTED.value, Tone.GOOD, protected_text(status))
    first = assessment.reasons[0]
    state = assessment.protection
    return Headline(
        state=state.value,
        tone=Tone.BAD if status.suspects_attack else TONES[state],
        text=assurance(status) + first.text,
        since=since(first, status.at),
        hint=first.remedy,
        alarm="Nobody can save" if assessment.nobody_can_save else "",
        way_out=assessment.way_out,
    )


def assurance(status: ProtectionStatus) -> str:
    """Return the words that precede the first reason if all changes are protected despite it, and otherwise ""."""
    holds = status.assessment.protection is Protection.DEGRADED and status.assessment.protected
    is_doubtful = status.applications or status.has_open_loss or status.suspects_attack
    return f"{PROTECTED_TEXT}, but " if holds and not is_doubtful else ""


def state_text(assessment: Assessment) -> str:
    """The state in a list of systems."""
    return f"{assessment.protection} (nobody can save)" if assessment.nobody_can_save else str(assessment.protection)


def protected_text(status: ProtectionStatus) -> str:
    """What is true of a system without a fault."""
    accepted = except_accepted(status)
    if status.files and not status.applications:
        return f"{PROTECTED_TEXT}, with its files ({', '.join(each.wanted.name for each in status.files)}){accepted}"
    names = " and ".join(dict.fromkeys(each.preset.name for each in status.applications))
    return f"{PROTECTED_TEXT}, but the files of {names} are not" if names else PROTECTED_TEXT + accepted


def files_remarks(status: ProtectionStatus) -> list[str]:
    """List what is no reason in the state: running restores, accepted gaps, what was not checked, and advice."""
    restores = (
        f"The files of {each.wanted.name} are being restored, newest first, {describe_left(each.restore)}."
        for each in status.files
        if each.restore and each.restore.running
    )
    notes = (f"{each.wanted.name}: {note}" for each in status.files if each.status for note in each.status.notes)
    advice = ("; ".join(filter(None, [each.text, each.remedy])) for each in status.notes)
    return [*restores, *accepted_lines(status), *status.files_notes, *notes, *advice]


def accepted_lines(status: ProtectionStatus) -> list[str]:
    """Describe each finding, and each gap in the protection of the files, that the settings accept."""
    of_sets = (
        f"{each.wanted.name}, accepted: {gap}" for each in status.files if each.status for gap in each.status.accepted
    )
    findings = (f"{each.id}, accepted: {each.text}" for each in status.accepted)
    return [*findings, *of_sets, *(f"{each.key}, accepted: {each.text}" for each in status.left_out if each.accepted)]


def except_accepted(status: ProtectionStatus) -> str:
    return ", except the accepted gaps" if accepted_lines(status) else ""


def site_name(status: ProtectionStatus) -> str:
    """The site at which the system runs. While the switches are unknown, the leader's beacon names it."""
    active = status.sites.active
    if active is None and status.leader and status.leader.switch:
        return status.leader.site
    return active.site if active and active.switch else status.site


def with_start(reason: Finding, now: datetime) -> str:
    start = since(reason, now)
    return f"{reason.text} (since {start})" if start else reason.text


def since(reason: Finding, now: datetime) -> str:
    if reason.since_s is None:
        return ""
    at = now - timedelta(seconds=reason.since_s)
    return f"{at:%Y-%m-%d %H:%M:%S} UTC ({duration(reason.since_s)})"


def systems_summary(states: Iterable[str]) -> str:
    """Count the systems by state in one line, such as ``3 systems: 1 degraded, 2 protected``."""
    counts = Counter(states)
    return f"{plural(counts.total(), 'system')}: " + ", ".join(f"{number} {state}" for state, number in counts.items())


def rpo_text(status: ProtectionStatus) -> str:
    """What a disaster would lose now."""
    if status.assessment.protected and not status.applications:
        if any(each.kind == "unlogged-tables" for each in status.assessment.reasons):
            return "0 for ordinary tables: the rows of unlogged ones would be lost"
        return f"0: no save would be lost{except_accepted(status)}"
    if status.assessment.goes_on:
        return "all that was saved since work went on unprotected"
    rpo = database_rpo_text(status)
    if rpo == UNKNOWN_RPO:
        return rpo
    if status.applications:
        return f"database: {rpo}; its files would be lost"
    if status.leaves_out_files:
        return f"database: {rpo}; {LEFT_OUT_RPO}"
    return f"database: {rpo}; files: see below" if status.files else rpo


def database_rpo_text(status: ProtectionStatus) -> str:
    if (leader := status.leader) is None:
        return UNKNOWN_RPO
    assessment = status.database or status.assessment
    source = status.source
    is_degraded = assessment.protection is Protection.DEGRADED
    is_async = leader.durability == "async"
    if is_degraded and source is not None and source.rpo_s is not None and not source.is_synchronous:
        return f"{duration(source.rpo_s + (leader.rpo_seconds if is_async else 0.0))}: the lag behind the source"
    if assessment.protected:
        return "0"
    return f"{duration(leader.rpo_seconds)}; max_lag at most" if is_degraded and is_async else UNKNOWN_RPO


def files_rpo_text(condition: SetCondition) -> str:
    if condition.rpo_s is None:
        return "no change measured" if condition.faults.keys() <= {Cause.NOT_AWAITED, Cause.FOLLOWS} else "unknown"
    return "0" if condition.lossless else duration(condition.rpo_s)


def store_state(
    line: StoreLine | None, seen: StoreSeen | None, leader: LeaderStatus | None, *, lives: bool
) -> StatusLine:
    """Word a store's state, from the leader's report (``line``) and this process's own query (``seen``).

    ``lives`` says whether the leader runs. If not, no store is written to, and the reported state is outdated.
    """
    if seen is not None and not seen.answers:
        return StatusLine(Tone.BAD, lead="no answer")
    if line is None or (seen is not None and not lives):
        return StatusLine(Tone.WARNING, lead="answers")
    if seen is not None and not seen.takes_writes:
        return StatusLine(Tone.BAD, lead="no writes")
    if leader is not None and line.state == "voting" and line.name == leader.bundled:
        return StatusLine(Tone.GOOD, lead="gets bundles")
    if leader is not None and _is_last_in_line(line, leader):
        return StatusLine(Tone.GOOD, lead="gets it later")
    return StatusLine(_STORE_TONES.get(line.state, Tone.WARNING), lead=line.state)


def _is_last_in_line(store: StoreLine, leader: LeaderStatus) -> bool:
    """Decide whether this store's copies wait on purpose, because the full line serves the two others first."""
    if not leader.waits_for_line or any(each.state not in {"voting", "behind"} for each in leader.stores):
        return False
    return all(each.waiting_bytes < store.waiting_bytes for each in leader.stores if each.name != store.name)


def snapshot_line(points: RecoveryPoints | ThreefoldError) -> StatusLine:
    if isinstance(points, ThreefoldError):
        hint = points.hint or "run `threefold verify`"
        return StatusLine(Tone.BAD, points.message, "The recovery points are unknown:", hint)
    if not points.catalogue.summaries:
        return StatusLine(Tone.WARNING, "No snapshot yet, so no recovery is possible. Take one: threefold snapshot")
    last = points.catalogue.summaries[-1]
    end = f", the log goes on to {points.extent.end}" if points.extent else ""
    if last.damaged_pages:
        return StatusLine(
            Tone.WARNING, lead=f"Last snapshot {moment(last.stopped)} ({size(last.size)}, with damaged pages){end}."
        )
    return StatusLine(Tone.GOOD, f"Last snapshot {moment(last.stopped)} ({size(last.size)}){end}.")


def pin_lines(points: RecoveryPoints | ThreefoldError) -> list[StatusLine]:
    """Name each pin whose snapshot is lost."""
    lost = [] if isinstance(points, ThreefoldError) else points.catalogue.lost_pins()
    return [
        StatusLine(
            Tone.WARNING, lead=f"No store has the snapshot that is pinned as {pin.name}.", hint="run `threefold verify`"
        )
        for pin in lost
    ]


def loss_sentence(whole: SystemStatus, doubts: Sequence[str] = ()) -> str:
    """Name the loss, or say that it is unknown. ``doubts`` are the stores' own reasons why commits may be missing."""
    status = whole.protection
    points = whole.points
    reasons = status.assessment.reasons
    if any(each.id == ERASED for each in reasons):
        return "A recovery from the stores as they are now would fail."
    if not isinstance(points, ThreefoldError) and not points.catalogue.summaries:
        return "No recovery is possible without a snapshot."
    if recovery_would_fail(status):
        return "For the earlier moments that can be recovered, see `threefold list`."  # the cause says the rest
    if doubts:
        return f"A recovery now may lose changes: {'; '.join(doubts)}."
    if status.assessment.goes_on or any(each.kind == "spool" for each in reasons):
        return "A recovery now may lose all that was saved since the protection ended."
    if database_rpo_text(status) == UNKNOWN_RPO or isinstance(points, ThreefoldError):
        return "What a recovery now would lose is unknown."
    if whole.outlook is None:
        return "No snapshot is known to lead to the newest changes: see `threefold list`."
    may_fail = any(each.id in _SIGNS_OF_FAILURE for each in reasons)
    return _measured_loss(status) + (" But it may fail: see above." if may_fail else "")


def recovery_would_fail(status: ProtectionStatus) -> bool:
    """Decide whether the stores lack data without which the database's newest state cannot be recovered."""
    reasons = status.assessment.reasons
    return any(each.id in {f"data-lost/{DATABASE}", ERASED} and each.severity is Severity.CRITICAL for each in reasons)


def _measured_loss(status: ProtectionStatus) -> str:
    """Say what a recovery that succeeds would lack."""
    if losses := [*_of_database(status), *_of_files(status)]:
        return f"A recovery now could lose {together(losses)}."
    if not status.assessment.protected:
        return "A recovery now would lose no saved row. For the files, see above."
    further = "further " if status.has_open_loss else ""
    return f"A recovery now would lose no {further}save{except_accepted(status)}."


def _of_database(status: ProtectionStatus) -> Iterator[str]:
    """Yield what the recovered database would lack."""
    if (lag := database_rpo_text(status)) != "0":
        yield f"the newest changes ({lag})"
    if any(each.kind == "unlogged-tables" for each in status.assessment.reasons):
        yield "the rows of unlogged tables"
    if any(each.kind == "damaged-pages" for each in status.assessment.reasons):
        yield "the rows on damaged pages"


def _of_files(status: ProtectionStatus) -> Iterator[str]:
    """Yield the files that a recovery would lack."""
    for each in status.files:
        if each.rpo_s is None:
            yield f"files of {each.wanted.name}"
        elif not each.lossless:
            yield f"the files of the last {duration(each.rpo_s)} in {each.wanted.name}"
    if status.applications or status.leaves_out_files:
        yield "all files that are not protected"


def open_fork_text(fork: OpenFork) -> str:
    """Tell production's administrator of a copy that may be the real production."""
    return (
        f"An unprotected server on host {fork.host} was started from the same disk as this one, at "
        f"{iso(fork.parted_at)} or later. A recovery would ask which of them is production."
    )
