"""The modules that a released build starts by name still run, because pip replaces the files under its units."""

from __future__ import annotations

from importlib.metadata import EntryPoint
from importlib.util import find_spec
from pathlib import Path

import pytest

# The workers for files are left out: their parent does the work itself if they do not start.
STARTED_BY_NAME = {
    "threefold.__main__": "ExecStart of the units, and the line for cron of `drill schedule`",
    "threefold.service.backoff": "ExecStopPost of the units",
    "threefold.service.local_store": "ExecStart of the unit of a local store",
    "threefold.cli.guard.children": "a running guard, to record the commits that it confirms",
    "threefold.console.jobs.runner": "a running console, for each job",
    "threefold.operations.monitoring.phone_sender": "a running process, for an alert to a phone",
}


@pytest.mark.parametrize("module", STARTED_BY_NAME)
def test_a_module_that_a_release_starts_is_still_a_program(module: str) -> None:
    found = find_spec(module)
    assert found, f"it is started by {STARTED_BY_NAME[module]}"
    assert module.endswith("__main__") or 'if __name__ == "__main__"' in Path(str(found.origin)).read_text()


def test_the_command_that_pip_has_installed_still_finds_its_function() -> None:
    assert callable(EntryPoint("threefold", "threefold.cli.main:run", "console_scripts").load())
