"""The rules of ``--ci``, which .ci/run passes: a run cannot pass by repeating a loss, or by skipping its tests.

A skip fails, unless its reason is in `_NOT_INSTALLABLE`. With ``--no-skips``, which `make test-all` adds, those fail
too. With ``--any-skips`` none does: CI runs the tests that a minimal Debian has skipped again, on its own machine. The
failed tests are written to the file of ``--repeatable`` only if each of them failed by `TimedOut` alone.
"""

from __future__ import annotations

import re
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.processes import TimedOut
from tests.support.selection import TOO_LATE

_MAX_REPEATED = 8
# After a kill or a simulated fault, a server that does not come up may have lost its data.
_NEVER_REPEATED = re.compile(r"torture|kill|crash|power_failure|chaos|/(simulation|property|differential)/")
# What no installation can provide: features of the kernel, privileges, and what a developer supplies.
_NOT_INSTALLABLE = (
    r"(needs|running units needs|network namespaces need|only) root(?! and debootstrap)",
    r"needs (seccomp|Landlock|abstract sockets)",
    r"this machine has no IPv6",
    r"(mounts|cannot mount) a tmpfs|a small file system needs the right to mount",
    r"the links between the namespaces need /dev/net/tun|cannot create a network namespace",
    r"reads /proc/self/fd|O_DIRECT is Linux's",
    r"the file system has a page cache only|what the page cache holds cannot be dropped",
    r"this checkout lacks commit",
    r"processes are not forked here",
    TOO_LATE,
)
_TIMED_OUT = "timed out"  # a property of the report, which a worker passes to the main process


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--ci", action="store_true", help="fail a test that is skipped for a missing program")
    parser.addoption("--repeatable", type=Path, metavar="FILE", help="list the failed tests if all only timed out")
    parser.addoption("--no-skips", action="store_true", help="with --ci: fail every test that is skipped")
    parser.addoption("--any-skips", action="store_true", help="with --ci: fail no test that is skipped")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Rules(config))


def only_timed_out(error: BaseException) -> bool:
    """False also for a time-out in the cleanup after another error."""
    earlier = [each for each in (error.__cause__, error.__context__) if each is not None]
    if isinstance(error, BaseExceptionGroup):
        return all(map(only_timed_out, [*error.exceptions, *earlier]))
    return isinstance(error, TimedOut) and all(map(only_timed_out, earlier))


class _Rules:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._failed: dict[str, bool] = {}  # whether it may be repeated

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        report = yield
        self._judge_skip(report)
        return report

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        self._judge_skip(report)
        if call.excinfo is not None and only_timed_out(call.excinfo.value):
            report.user_properties.append((_TIMED_OUT, True))
        return report

    def _judge_skip(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        is_strict = self._config.getoption("ci") and not self._config.getoption("any_skips")
        if is_strict and report.skipped and not hasattr(report, "wasxfail"):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            if self._config.getoption("no_skips"):
                hint = "this run accepts no skip; CONTRIBUTING.md says what the machine needs"
            elif not any(re.match(each, reason) for each in _NOT_INSTALLABLE):
                hint = "install it in .ci/install; if no package has it, add the reason to tests/support/ci_rules.py"
            else:
                return
            report.outcome = "failed"
            report.longrepr = f"skipped: {reason}\nhint: {hint}"

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._failed[report.nodeid] = False

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        name = report.nodeid
        if report.failed:
            timed_out = _TIMED_OUT in dict(report.user_properties)
            allowed = timed_out and not _NEVER_REPEATED.search(name.partition("[")[0])
            self._failed[name] = self._failed.get(name, True) and allowed

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(self._config, "workerinput"):
            return
        file = self._config.getoption("repeatable")
        repeatable = len(self._failed) <= _MAX_REPEATED and all(self._failed.values())
        if file and repeatable and session.exitstatus == pytest.ExitCode.TESTS_FAILED:
            file.write_text("".join(f"{name}\n" for name in self._failed))
