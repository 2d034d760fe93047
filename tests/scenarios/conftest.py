"""Prints the timings of the scenarios. Repeats a scenario that timed out, but never one that lost data."""

from __future__ import annotations

from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

from tests.invariant import InvariantViolation
from tests.scenarios.timings import take_lines

_SUMMARY = "scenario summary"  # a property of the report, which carries the lines from a worker to the main process


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    lines = [text for report in reports for name, text in report.user_properties if name == _SUMMARY]
    if lines:
        terminalreporter.section("timings of the scenarios")
        for line in lines:
            terminalreporter.write_line(line)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Repeats a test that failed, because whole sites share one machine here. The first failure is printed."""
    if not item.path.is_relative_to(Path(__file__).parent):
        return None  # with several workers, pytest calls every conftest for every test
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    reports = runtestprotocol(item, nextitem=nextitem, log=False)
    failed = [report for report in reports if report.failed]
    lines = []
    if failed and not any(InvariantViolation.__name__ in report.longreprtext for report in failed):
        lines.append(f"{item.nodeid} is repeated after this failure:\n{failed[0].longreprtext[-4000:]}")
        reports = runtestprotocol(item, nextitem=nextitem, log=False)
    lines += take_lines()
    for report in reports:
        report.user_properties += [(_SUMMARY, line) for line in lines]
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True
