"""Options with which tools/suite lists the tests, runs some of them, and learns which have passed.

The list of ``--only`` has one test in each line, in the order in which they are to run. After a tab, a line can have
the latest time at which that test may start, in seconds since 1970. A test whose time is over is skipped. A listed test
that is not found fails the run.
"""

from __future__ import annotations

import time
from collections import defaultdict
from pathlib import Path

import pytest

TOO_LATE = "no time is left for this test"
_MARKS = ("slow", "scenarios", "podman", "soak")  # they decide the part of a test


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--list-to", type=Path, metavar="FILE", help="write the collected tests with their marks")
    parser.addoption("--only", type=Path, metavar="FILE", help="run only the tests of this list")
    parser.addoption("--record", type=Path, metavar="FILE", help="append each test that passes, with its duration")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("only"):
        config.pluginmanager.register(_Only(config, path.read_text().splitlines()))
    if (path := config.getoption("record")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Recorder(path))


def pytest_collection_finish(session: pytest.Session) -> None:
    if path := session.config.getoption("list_to"):
        marks = {item.nodeid: " ".join(filter(item.get_closest_marker, _MARKS)) for item in session.items}
        path.write_text("".join(f"{name}\t{its}\n" for name, its in marks.items()))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Ends the servers that a file's tests share, if the worker goes on with an earlier test of that file.

    The tests of a long file reach a worker in any order, and the last test of a file may damage its servers.
    """
    goes_back = nextitem is not None and nextitem.path == item.path and nextitem.location[1] < item.location[1]
    if goes_back and item.get_closest_marker("slow"):
        item.session._setupstate.teardown_exact(item.getparent(pytest.Module).parent)


def _has_passed(report: pytest.TestReport) -> bool:
    return report.when == "call" and (report.passed or (report.skipped and hasattr(report, "wasxfail")))


class _Only:
    def __init__(self, config: pytest.Config, lines: list[str]) -> None:
        self._config = config
        rows = (line.partition("\t") for line in lines)
        self._latest_starts = {name: float(latest or "inf") for name, _, latest in rows}
        self._files = {config.rootpath / name.partition("::")[0] for name in self._latest_starts}
        self._to_run = set(self._latest_starts)

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Saves each worker the import of the other files."""
        return True if collection_path.match("test_*.py") and collection_path not in self._files else None

    @pytest.hookimpl(trylast=True)  # after the other plugins that sort
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        found = {item.nodeid: item for item in items}
        items[:] = [found[name] for name in self._latest_starts if name in found]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if time.time() > self._latest_starts[item.nodeid]:
            pytest.skip(TOO_LATE)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._to_run.discard(report.nodeid)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Uses another exit code than a failed test does, so that ci_rules.py repeats nothing."""
        finished = session.exitstatus in {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED}
        if self._to_run and finished and not hasattr(self._config, "workerinput"):
            print("\nthese listed tests did not run:", *sorted(self._to_run), sep="\n")
            session.exitstatus = pytest.ExitCode.USAGE_ERROR


class _Recorder:
    """Writes each test as soon as it has passed, so that an interrupted run can be resumed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports[report.nodeid].append(report)
        if report.when == "teardown":
            phases = self._reports.pop(report.nodeid)
            if any(map(_has_passed, phases)) and not any(each.failed for each in phases):
                with self._path.open("a") as file:
                    file.write(f"{sum(each.duration for each in phases):.3f}\t{report.nodeid}\n")
