"""Prints the timings of the scenarios."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from tests.system.scenarios.timings import take_lines

_SUMMARY = "scenario summary"  # a property of the report, which carries the lines from a worker to the main process


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    lines = [text for report in reports for name, text in report.user_properties if name == _SUMMARY]
    if lines:
        terminalreporter.section("timings of the scenarios")
        for line in lines:
            terminalreporter.write_line(line)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.when == "call":
        report.user_properties += [(_SUMMARY, line) for line in take_lines()]
    return report
