"""The default output of `threefold status`, which `threefold up` prints too.

It says whether the system is protected, what a recovery would lose, how long that would take, and what to do. Each
cause is named once. details.py has the details for ``--verbose``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared.output import Finished
from threefold.cli.status import details
from threefold.cli.status.details import COLOURS, gap_lines, hint_lines
from threefold.health.rules.causes import Event, events_of, what_happened, with_one_restart
from threefold.health.rules.protection import Assessment, says_more
from threefold.health.status import status_words
from threefold.health.status.recovery_outlook import brief_sentences, long_log
from threefold.health.status.status_lines import LineScope, StatusLine, Tone
from threefold.health.status.status_words import loss_sentence, recovery_would_fail
from threefold.health.status.system_status import ProtectionStatus, SystemStatus
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Origin
from threefold.kernel.output.notes import Doubt, StoreAway
from threefold.kernel.output.remedy import Command, Remedy, steps_of
from threefold.kernel.output.words import exact_duration, moment, sentence
from threefold.postgres.host_choice import HostRole
from threefold.protect.primary.commit_wait import WAIT
from threefold.protect.reports.check_results import ERASED
from threefold.protect.reports.survival import Survival
from threefold.recover.estimate.current_estimate import RecoveryOutlook

# Findings that belong to an outage, and still have a reason or a remedy of their own.
ALWAYS_SHOWN: Final = frozenset({"store-room", "store-key", "guard-not-acting", "snapshot-pending"})
_TIME_TO_TYPE_S: Final = 60.0


def protection_lines(
    status: ProtectionStatus, stopped_folder: Path | None = None, *, has_database: bool = False
) -> list[str]:
    """Say the state, and each cause with its remedy.

    ``stopped_folder`` is the folder whose `threefold up` is stopped. With ``has_database``, that also runs PostgreSQL.
    """
    assessment = status.assessment
    events = events_of(assessment.reasons)
    if stopped_folder is not None and any(each.origin is Origin.STORES for each in events):
        explained = {Origin.SERVICE, Origin.DATABASE} if has_database else {Origin.SERVICE}
        events = tuple(each for each in events if each.origin not in explained)
    lines = [] if events else [details.headline(status)]
    for event in map(with_one_restart, events):
        cause = _cause(event, assessment)
        remedy = _remedy(event)
        if stopped_folder is not None and event.origin is Origin.STORES:
            cause = "`threefold up` is not running, so its stores do not answer"
            remedy = Command("up", stopped_folder)
        since = status_words.since(event.cause, status.at)
        lines.append(_further_cause(cause, since) if lines else _headline(status, cause, since))
        # The way out belongs to the headline. Its repetitions below the further causes are dropped at the end.
        lines += [*_store_reasons(event, status), *hint_lines(remedy), *_way_out(assessment)]
        for finding in _own_faults(event):
            lines += [_further_cause(finding.plain.text), *hint_lines(finding.remedy)]
    if not status.standing.reasons:  # otherwise the facts in the stores are those of another server
        lines += [*details.acceptance_lines(status), *details.fork_lines(status)]
    return list(dict.fromkeys(lines))


def other_lines(whole: SystemStatus, notes: Sequence[str] = (), *, with_routine: bool = True) -> list[RenderableType]:
    """Say what a recovery would lose and take, and name the limits that apply.

    ``notes`` arose while the stores were read. ``with_routine`` adds the last snapshot and the last drill.
    """
    status = whole.protection
    if status.standing.reasons:
        return []
    origins = {event.origin for event in events_of(status.assessment.reasons)}
    lines: list[RenderableType] = [escape(loss_sentence(whole, _doubts(whole, notes)))]
    lines += [] if recovery_would_fail(status) else _time_lines(whole.outlook)
    lines += gap_lines(_in_plain_words(status))
    lines += [escape(f"Note: {each}") for each in dict.fromkeys(notes) if not _is_said(each, status)]
    is_erased = any(each.id == ERASED for each in status.assessment.reasons)
    scope = LineScope(
        is_brief=True,
        with_routine=with_routine,
        stores_fail=is_erased or (Origin.STORES in origins and isinstance(whole.points, ThreefoldError)),
        service_fails=bool(origins & {Origin.SERVICE, Origin.DATABASE}),
    )
    if not scope.stores_fail:  # otherwise these are unknown for the same cause
        lines += details.markup(_snapshot_lines(whole, with_routine=with_routine))
        lines += details.recovery_lines(whole, scope)
        lines += details.host_lines([each for each in status.hosts if each.role is HostRole.UNKNOWN])
    return [*lines, *details.closing_lines(whole, scope)]


def site_notes(at_site: Finding | None) -> list[str]:
    """Limit the sentence about the loss, if the loss of the site would take two stores with it."""
    return [sentence(f"{at_site.cause}, and would be lost with it")] if at_site and at_site.is_fault else []


def attack_lines(survival: Survival | None) -> list[str]:
    """Say how many stores would keep their copies against this site's keys, and what to do if they are too few."""
    return [escape(survival.text), *hint_lines(survival.finding().remedy)] if survival else []


def _in_plain_words(status: ProtectionStatus) -> ProtectionStatus:
    """Give the findings that change no state a newcomer's words."""
    accepted = tuple(each.plain for each in status.accepted)
    return replace(status, accepted=accepted, notes=tuple(each.plain for each in status.notes))


def _doubts(whole: SystemStatus, notes: Sequence[str]) -> list[str]:
    """List the stores' own reasons why commits may be missing, also for a caller that has kept no notes."""
    extent = None if isinstance(whole.points, ThreefoldError) else whole.points.extent
    every = [*notes, *(extent.notes if extent else ())]
    return list(dict.fromkeys(each.reason or each for each in every if isinstance(each, Doubt)))


def _headline(status: ProtectionStatus, cause: str, since: str) -> str:
    """Say what users notice, the state, and its first cause."""
    first = status_words.headline(status)
    state = f"[{COLOURS[first.tone]}]{first.state}[/]"
    if since:
        state += f" since {since}"
    line = f"{details.title(status)}: {state}: {escape(status_words.assurance(status) + cause)}"

    alarm = first.alarm
    if not alarm and status.assessment.goes_on:
        alarm = "Work goes on unprotected"
    return Finished(f"[bold red]{alarm}.[/] {line}" if alarm else line)


def _cause(event: Event, assessment: Assessment) -> str:
    """Say what has happened, and that commits wait unless the headline's alarm does."""
    if spool := next((each for each in event.findings if each.kind == "spool"), None):
        return spool.plain.text
    has_alarm = assessment.nobody_can_save or assessment.goes_on
    if event.is_outage and not has_alarm and any(each.blocks_commits for each in event.findings):
        return WAIT + what_happened(event)
    return what_happened(event)


def _further_cause(cause: str, since: str = "") -> str:
    return Finished(escape(f"- {cause}, since {since}" if since else f"- {cause}"))


def _remedy(event: Event) -> str:
    return next((each.remedy for each in event.findings if each.remedy), "")


def _own_faults(event: Event) -> Iterator[Finding]:
    """Yield the findings of an event that its cause does not fully explain."""
    spools = any(each.kind == "spool" for each in event.findings)
    for each in event.consequences:
        waits_despite_spool = spools and each.kind == "commit-wait"
        is_other_agent = event.origin is Origin.AGENT and each.kind == event.cause.kind
        if event.origin is None or each.kind in ALWAYS_SHOWN or is_other_agent or waits_despite_spool:
            yield each


def _store_reasons(event: Event, status: ProtectionStatus) -> list[str]:
    """Say why the stores of an outage fail, where more is known than that they cannot be reached."""
    if event.origin is not Origin.STORES or event.cause.id == ERASED:
        return []
    failed = [each for each in status.stores if not each.counts and says_more(each.name, each.reason)]
    errors = (each.reason if each.name in each.reason else f"{each.name}: {each.reason}" for each in failed)
    return [f"  {escape(each)}" for each in errors]


def plain_way_out(assessment: Assessment) -> str:
    """Return the way out in a newcomer's words."""
    if assessment.goes_on_after_s is None:
        return assessment.way_out
    by_itself = f"work goes on unprotected when a save has waited for {exact_duration(assessment.goes_on_after_s)}"
    return Remedy.of_steps(by_itself, *steps_of(assessment.way_out)[1:])


def _way_out(assessment: Assessment) -> list[str]:
    """Say how work can go on. If it does so sooner than a person can type, the command for that is left out."""
    steps = steps_of(plain_way_out(assessment))
    if assessment.goes_on_after_s is not None and assessment.goes_on_after_s <= _TIME_TO_TYPE_S:
        steps = [steps[0], steps[-1]]
    return [details.way_out_line(each) for each in steps]


def _is_said(note: str, status: ProtectionStatus) -> bool:
    """Decide whether the causes or the sentence about the loss already have a note's content."""
    if isinstance(note, StoreAway):
        return any(each.name == note.store and not each.answers for each in status.stores)
    return isinstance(note, Doubt)


def _time_lines(outlook: RecoveryOutlook | None) -> list[str]:
    """Say how long a recovery would take, and what the estimate does not know."""
    if outlook is None:
        return []
    lines = list(map(escape, brief_sentences(outlook)))
    if outlook.log_too_long:
        lines += details.markup([StatusLine(Tone.WARNING, lead=long_log(outlook), hint="threefold snapshot")])
    return lines


def _snapshot_lines(whole: SystemStatus, *, with_routine: bool) -> list[StatusLine]:
    """Name the last snapshot, or what is wrong with the snapshots."""
    points = whole.points
    line = status_words.snapshot_line(points)
    pins = status_words.pin_lines(points)
    if isinstance(points, ThreefoldError):
        return [line]
    if not points.catalogue.summaries:
        return pins  # a cause and the sentence about the loss say so
    if line.tone is not Tone.GOOD:
        return [line, *pins]
    last = StatusLine(Tone.GOOD, sentence(f"last snapshot {moment(points.catalogue.summaries[-1].stopped)}"))
    return [last, *pins] if with_routine else pins
