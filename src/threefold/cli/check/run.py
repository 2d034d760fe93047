"""`threefold check`: runs all checks now, and prints each finding with its remedy.

By default it prints the faults and limits, each once, and with --verbose every check.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from rich.markup import escape

from threefold.cli.check.options import CheckOptions
from threefold.cli.shared import common
from threefold.cli.shared.output import Finished, remedy_for_user
from threefold.features.registered import FEATURES
from threefold.health.checks import store_files
from threefold.health.checks.on_request import Checked, run_all, verdict
from threefold.health.checks.subjects import ANSWERS, OF_A_SWITCH
from threefold.health.requirements.applications import NO_FILES
from threefold.health.rules.health_settings import setup_of
from threefold.health.rules.judgement import Setup
from threefold.kernel.errors import Refused
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait, gravest_first
from threefold.kernel.output.remedy import commands_of
from threefold.kernel.output.words import plural, together
from threefold.protect.applications.acceptance import quoted
from threefold.protect.components import open_parts
from threefold.protect.reports.stored_findings import finding_record
from threefold.protect.reports.suspected_attack import SUSPECTED_ATTACK

_WITH_FILES: Final = "Outside the database, only the paths in [[files]] are protected."
_LEVELS: Final = {Severity.OK: "fine", Severity.NOTE: "fine", Severity.CRITICAL: "failed"}  # any other: "warning"

_MARKS: Final = {
    Severity.OK: "[green]✓[/]",
    Severity.NOTE: "·",
    Severity.WARNING: "[yellow]![/]",
    Severity.UNKNOWN: "[yellow]?[/]",
    Severity.CRITICAL: "[bold red]✗[/]",
}
_NOT_TO_ACCEPT: Final = frozenset({"accept", "standby-absent", "log-unchecked", SUSPECTED_ATTACK})
_TO_ACCEPT: Final = "To accept a warning, add its id to `accept` in [system]:"
_PLAIN_SUBJECTS: Final = {
    "inotify": "watched folders",
    "guard": "max_wait",
    "scrub": "stored data",
    "C library collations": "sort order",
    "ICU collations": "sort order",
}


async def check(given: CheckOptions) -> None:
    output = given.output
    settings = common.settings(given.config, output, advises=False)  # the findings have them
    async with open_parts(settings, verb="check") as parts:
        with output.progress() as progress:
            progress.step("check", "checking the primary and the three stores", unit="objects")
            checked = await run_all(parts, FEATURES)

    findings = [_as_shown(each) for each in checked]
    passed = sum(each.severity is Severity.OK for each in findings)
    if not output.shows_details:
        findings = essential(findings, has_second_site="recovery" in settings.model_fields_set)
    failed = [each for each in findings if each.severity is Severity.CRITICAL]

    setup = setup_of(settings)
    scope = _WITH_FILES if settings.files else NO_FILES
    lines = [
        *finding_lines([_as_typed(each, setup) for each in findings]),
        *acceptance_lines(findings),
        escape(scope),
    ]
    if not failed:
        lines.append(_ready_line(findings, passed))
    output.report({"findings": [_as_json(each) for each in checked], "ready": not failed, "note": scope}, *lines)

    if failed:
        names = ", ".join(each.subject for each in failed)
        raise Refused(
            f"{verdict(checked)}; failed checks: {names}",
            hint="follow the instruction below each ✗, then run `threefold check` again",
        )


def _ready_line(findings: Sequence[Finding], passed: int) -> str:
    """Say that no check has failed. A store with unusable files works, but has to be repaired."""
    count = f"{plural(passed, 'check')} passed."
    next_step = "To see whether the protection runs: threefold status"
    if obstructed := [each.subject for each in findings if each.kind == store_files.KIND and each.is_fault]:
        return f"[yellow]Ready, but repair {escape(together(obstructed))}.[/] {count}\n{next_step}"
    return f"[green]Ready.[/] {count} {next_step}"


def _as_typed(finding: Finding, setup: Setup) -> Finding:
    """Name the command with which this user starts a server that commits wait for."""
    commands = commands_of(finding.remedy)
    if finding.kind != "standby-absent" or [each.verb for each in commands] not in (["protect"], ["files run"]):
        return finding
    return replace(finding, remedy=setup.for_user(commands[0]))


def _as_shown(checked: Checked) -> Finding:
    """Give a finding its label, and turn an accepted one into a note."""
    finding = replace(checked.finding, subject=checked.finding.subject or checked.finding.kind)
    if checked.accepted:
        return replace(finding.extended("accepted: "), severity=Severity.NOTE, remedy="")
    return finding


def _as_json(checked: Checked) -> dict[str, object]:
    shown = _as_shown(checked)
    return {
        "name": shown.subject,
        "level": _LEVELS.get(shown.severity, "warning"),
        "detail": shown.text,
        **finding_record(checked.finding),
        "required": checked.required,
        "accepted": checked.accepted,
    }


def essential(findings: Sequence[Finding], *, has_second_site: bool) -> list[Finding]:
    """Select the faults and limits, the gravest first, without those that only repeat a cause."""
    shown: list[Finding] = []
    for each in gravest_first(findings):
        has_passed = each.severity is Severity.OK and Trait.LIMIT not in each.traits
        is_unused = each.subject in OF_A_SWITCH and not has_second_site and each.severity is Severity.WARNING
        if not (has_passed or is_unused or _follows(each, shown)):
            shown.append(each)
    return [_in_plain_words(each) for each in shown]


def finding_lines(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield each finding, and below it the remedy. Neighbours with the same remedy share it."""
    remedies: set[str] = set()
    for finding, following in zip(findings, [*findings[1:], None], strict=False):
        text = finding.text.removeprefix(f"{finding.subject}: ")  # a status or an alert has no label
        yield Finished(f"{_MARKS[finding.severity]} [bold]{escape(finding.subject)}[/]: {escape(text)}")
        if not finding.remedy or (following and following.remedy == finding.remedy):
            continue
        is_repeated = "\n" in finding.remedy and finding.remedy in remedies  # a failed login fails several checks
        remedy = "as above" if is_repeated else textwrap.indent(remedy_for_user(finding.remedy), " " * 4).lstrip()
        remedies.add(finding.remedy)
        yield Finished(f"  [bold]→[/] {escape(remedy)}")


def acceptance_lines(findings: Sequence[Finding]) -> list[str]:
    """List the ids of the warnings that a person may want to keep."""
    warnings = (each for each in findings if each.severity is Severity.WARNING and each.kind not in _NOT_TO_ACCEPT)
    ids = [f"  {quoted(each)}" for each in dict.fromkeys(each.id for each in warnings)]
    return [Finished(escape(each)) for each in (_TO_ACCEPT, *ids)] if ids else []


def _follows(finding: Finding, shown: Sequence[Finding]) -> bool:
    """Decide whether a check has failed only because the primary, or two stores, cannot be reached."""
    failed = [each for each in shown if each.severity is Severity.CRITICAL]
    errors_of_primary = {each.plain.cause for each in failed if each.origin is Origin.DATABASE}
    if (finding.plain_failure or finding.plain.cause) in errors_of_primary:
        return True
    silent_stores = sum(each.subject.endswith(ANSWERS) for each in failed)
    return finding.kind.endswith("-unchecked") and silent_stores >= QUORUM


def _in_plain_words(finding: Finding) -> Finding:
    subject = _PLAIN_SUBJECTS.get(finding.subject, finding.subject.removesuffix(ANSWERS))
    return replace(finding.plain, subject=subject)
