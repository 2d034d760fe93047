"""Checks that a command imports only what it needs, because each hundred modules delay its start by 0.2 seconds.

If a test fails, `python -X importtime -c "import MODULE"` shows the chain. Usually a small function is taken from a
module that assembles something large: move that function.
"""

import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.support import ROOT
from threefold.cli.main import _VERBS, commands_of

WORK = sorted({options.work.partition(":")[0] for verb in _VERBS for options in commands_of(verb).values()})
# Modules that assemble something large, and the only commands that may import them at their start.
USERS = {
    "threefold.features.failover.site_agent": {"failback.run", "failover.run", "standby.run"},
    "threefold.protect.leader.draas_server": {"protect.run"},
    "threefold.recover.recovery": {"drill.run", "recover.run"},
    "threefold.features.undo.records_service": {"records.changes", "records.run", "records.serve_records"},
    "threefold.features.drill.drill_runner": {"drill.run"},
    "threefold.host.up.stack": {"demo.run"},
    "threefold_crm.wiring.crm_wiring": {"crm.run"},
}


def _file_of(module: str) -> Path | None:
    path = ROOT.joinpath("src", *module.split("."))
    return next((each for each in (path.with_suffix(".py"), path / "__init__.py") if each.exists()), None)


@cache
def _imported_by(module: str) -> set[str]:
    """Return the module's package, and those of our modules that it imports outside functions."""
    source = _file_of(module).read_text()
    names = {module.rpartition(".")[0] or module, *re.findall(r"^import (threefold\S*)", source, re.MULTILINE)}
    for origin, members in re.findall(r"^from (threefold\S*) import (\([^)]*\)|.*)", source, re.MULTILINE):
        names |= {origin, *(f"{origin}.{member}" for member in re.findall(r"\w+", members))}
    return set(filter(_file_of, names))


def loaded_with(module: str) -> set[str]:
    loaded, new = set(), {module}
    while new:
        loaded |= new
        new = set().union(*map(_imported_by, new)) - loaded
    return loaded


def short(work: str) -> str:
    return ".".join(work.split(".")[-2:])


@pytest.mark.parametrize("module", USERS)
def test_a_large_part_is_imported_only_by_the_commands_that_run_it(module: str) -> None:
    assert {short(work) for work in WORK if module in loaded_with(work)} == USERS[module]


@pytest.mark.parametrize(
    ("program", "libraries"),
    [
        *(  # the printer comes with the pickled state
            (each, "psycopg|pydantic|obstore|cryptography|typer|uvloop")
            for each in ("up.resident_up", "up.log_printer")
        ),
        ("console.asleep", "asyncio|rich|typer|psutil"),
        *(
            (each, "rich|prometheus_client|starlette")
            for each in ("protect.run", "files.agent", "records.watch_changes")
        ),
    ],
)
def test_a_resident_program_loads_no_library_that_it_can_do_without(program: str, libraries: str) -> None:
    statement = re.compile(rf"^(from|import) ({libraries})\b", re.MULTILINE)
    modules = loaded_with(f"threefold.cli.{program}")
    assert [each for each in modules if statement.search(_file_of(each).read_text())] == []


def test_the_watcher_learns_the_tables_of_the_crm_without_its_web_framework() -> None:
    program = (
        "import sys; from threefold.features.crm_plugin import installed_crm; "
        "installed_crm().internal_tables(); assert 'starlette' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
