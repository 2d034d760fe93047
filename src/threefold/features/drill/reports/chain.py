"""Checks that reports form one chain. Pure.

Each report names the newest reports that its machine knew, by their hashes, and has the next number. A signed report is
never rewritten. So the chain forks if two machines write at the same time, or one cannot reach the stores. The next
report then names both ends, and from then on neither can be removed unnoticed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from threefold.features.drill.reports.report_summary import ReportSummary, chain_ends, in_order, number_of
from threefold.features.drill.reports.signed_files import Examined


@dataclass(frozen=True, slots=True)
class Problem:
    """A defect that the verification has found in a drill report or in the chain of reports.

    ``kind`` is changed, missing, reordered, foreign, damaged, or unknown if the stores did not answer.
    """

    report: str
    kind: str
    text: str


def authentic(reports: Mapping[str, Examined]) -> list[ReportSummary]:
    """The summaries of the reports whose report.json is authentic, in order."""
    return in_order({each.summary for each in reports.values() if each.summary})


def own_problems(reports: Mapping[str, Examined]) -> Iterator[Problem]:
    """The problems that show without the other reports. ``reports``: by the names of their folders."""
    for folder, report in reports.items():
        if report.problem:
            yield Problem(folder, report.kind, report.problem)
        if report.summary and number_of(folder) is not None and folder != report.summary.name:
            yield Problem(folder, "reordered", f"the folder contains report {report.summary.name}")


def link_problems(reports: Mapping[str, Examined]) -> Iterator[Problem]:
    """Missing and replaced predecessors, and signatures with a key that an earlier report had already replaced."""
    by_name = {each.summary.name: each.summary for each in reports.values() if each.summary}
    numbers = {number_of(name) for name in (*reports, *by_name)}
    for report in reports.values():
        if (summary := report.summary) is None:
            continue
        for link in summary.previous:
            numbers.add(number_of(link.name))
            before = by_name.get(link.name)
            if before is None:
                if link.name not in reports:
                    yield Problem(link.name, "missing", f"report {summary.number} names it as its predecessor")
            elif before.sha256 != link.sha256:
                yield Problem(link.name, "changed", f"report {summary.number} names another hash for it")
            elif before.key not in report.keys:
                yield Problem(summary.name, "foreign", f"its key had been replaced before report {before.number}")
    yield from _gaps(numbers, max((each.number for each in by_name.values()), default=0))


def _gaps(numbers: set[int | None], newest: int) -> Iterator[Problem]:
    before = 0
    for number in sorted(each for each in numbers if each and each <= newest):
        if number > before + 1:
            name = f"{before + 1:04}" + (f" to {number - 1:04}" if number > before + 2 else "")
            yield Problem(name, "missing", f"the numbers continue with {number}")
        before = number


def expectation_problems(summaries: Sequence[ReportSummary], expected: int | str) -> Iterator[Problem]:
    """Yield a problem if the report that the user expects is missing.

    ``expected`` is the number of the newest report, or the beginning of its hash.
    """
    newest = max((each.number for each in summaries), default=0)
    if isinstance(expected, int):
        if newest < expected:
            name = (f"{newest + 1:04} to " if expected > newest + 1 else "") + f"{expected:04}"
            yield Problem(name, "missing", f"it is expected, but the reports end with number {newest}")
    elif not any(is_expected(each, expected) for each in summaries):
        yield Problem(expected[:16], "missing", "no report has the expected hash")


def is_expected(summary: ReportSummary, expected: int | str) -> bool:
    return summary.number == expected if isinstance(expected, int) else summary.sha256.startswith(expected)


def fork_warning(summaries: Sequence[ReportSummary]) -> str:
    """Return a warning if the chain has forked, so that several reports lack a successor; otherwise "".

    The chain must have no missing reports.
    """
    ends = chain_ends(summaries)
    if len(ends) < 2:
        return ""
    names = " and ".join(f"{each.name} (on {each.machine})" if each.machine else each.name for each in ends)
    return f"the chain has forked: {names} were written independently; the next report will name each of them"
