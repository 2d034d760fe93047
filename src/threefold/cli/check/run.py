"""`threefold check`: runs all checks now, and prints each finding with its remedy."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from rich.markup import escape

from threefold.cli.check import view
from threefold.cli.check.options import CheckOptions
from threefold.cli.shared import common
from threefold.features.registered import FEATURES
from threefold.health.checks import store_files
from threefold.health.checks.on_request import Checked, run_all, verdict
from threefold.health.requirements.applications import NO_FILES
from threefold.health.rules.health_settings import setup_of
from threefold.health.rules.judgement import Setup
from threefold.kernel.errors import Refused
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import commands_of
from threefold.kernel.output.words import plural, together
from threefold.protect.components import open_parts
from threefold.protect.reports.stored_findings import finding_record

_WITH_FILES: Final = "Outside the database, only the paths in [[files]] are protected."
_LEVELS: Final = {Severity.OK: "fine", Severity.NOTE: "fine", Severity.CRITICAL: "failed"}  # any other: "warning"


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
        findings = view.essential(findings, has_second_site="recovery" in settings.model_fields_set)
    failed = [each for each in findings if each.severity is Severity.CRITICAL]

    setup = setup_of(settings)
    scope = _WITH_FILES if settings.files else NO_FILES
    lines = [
        *view.finding_lines([_as_typed(each, setup) for each in findings]),
        *view.acceptance_lines(findings),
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
