"""Gives each worker whole files of slow tests, except the few files that would keep one worker busy for too long.

The tests of a file share servers, and one may continue what an earlier one has begun. The tests of a file that takes
more than `WHOLE_FILE_S` must each run alone, because several workers divide them.
"""

from __future__ import annotations

from collections import Counter

import pytest
from tools.suite.parts import WHOLE_FILE_S, file_of
from tools.suite.record import read_durations
from xdist.remote import Producer
from xdist.scheduler import LoadFileScheduling


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--split-long-files", action="store_true", help="let several workers share the longest files")


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> LoadFileScheduling | None:
    return _Scheduling(config, log) if config.getoption("split_long_files") else None


class _Scheduling(LoadFileScheduling):
    def __init__(self, config: pytest.Config, log: Producer) -> None:
        super().__init__(config, log)
        self._seconds: Counter[str] = Counter()
        for test, seconds in read_durations(config.rootpath / "tests/durations.tsv").items():
            self._seconds[file_of(test)] += seconds

    def _split_scope(self, nodeid: str) -> str:
        return nodeid if self._seconds[file_of(nodeid)] > WHOLE_FILE_S else file_of(nodeid)
