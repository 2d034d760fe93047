"""The text output of `threefold check`: by default the faults and limits, each once, and with --verbose every check."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from rich.markup import escape

from threefold.cli.shared.output import Finished, remedy_for_user
from threefold.health.checks.subjects import OF_A_SWITCH
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.finding import Finding, Origin, Severity, Trait, gravest_first
from threefold.protect.applications.acceptance import quoted

_MARKS: Final = {
    Severity.OK: "[green]✓[/]",
    Severity.NOTE: "·",
    Severity.WARNING: "[yellow]![/]",
    Severity.UNKNOWN: "[yellow]?[/]",
    Severity.CRITICAL: "[bold red]✗[/]",
}
_NOT_TO_ACCEPT: Final = frozenset({"accept", "standby-absent", "log-unchecked"})
_TO_ACCEPT: Final = "To accept a warning, add its id to `accept` in [system]:"
_PLAIN_SUBJECTS: Final = {
    "inotify": "watched folders",
    "guard": "max_wait",
    "scrub": "stored data",
    "C library collations": "sort order",
    "ICU collations": "sort order",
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
    silent_stores = sum(each.subject.endswith(": answers") for each in failed)
    return finding.kind.endswith("-unchecked") and silent_stores >= QUORUM


def _in_plain_words(finding: Finding) -> Finding:
    subject = _PLAIN_SUBJECTS.get(finding.subject, finding.subject.removesuffix(": answers"))
    return replace(finding.plain, subject=subject)
