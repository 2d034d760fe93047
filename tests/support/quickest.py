"""Limits `make test` to the test files that fit into its time, by the durations in tests/durations.tsv.

The limit does not apply if paths or ``--only`` name the tests. In CI, the other files take turns with the slow tests.
"""

from __future__ import annotations

import pytest
from tools.suite.parts import quickest
from tools.suite.record import read_durations


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quickest", action="store_true", help="leave out the slowest files, unless tests are named")


def _applies(config: pytest.Config) -> bool:
    return config.getoption("quickest") and not (config.getoption("file_or_dir") or config.getoption("only"))


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if _applies(config):
        chosen = quickest([item.nodeid for item in items], read_durations(config.rootpath / "tests/durations.tsv"))
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in chosen])
        items[:] = [item for item in items if item.nodeid in chosen]


def pytest_terminal_summary(config: pytest.Config, terminalreporter: pytest.TerminalReporter) -> None:
    if _applies(config):
        terminalreporter.write_line("hint: `make test PYTEST=tests` also runs the slowest files")
