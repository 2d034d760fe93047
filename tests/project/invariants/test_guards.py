"""Each invariant of ARCHITECTURE.md has a test that CI runs, that uses real servers, and that fails if it is broken."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from tests.project.invariants.deliberate_faults import FAULTS, Fault
from tests.support import ROOT
from tests.support.postgres.cluster import folder
from tests.support.waiting import delay_thread

_PYTEST = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-p", "no:xdist"]


def _section(title: str) -> str:
    return (ROOT / "ARCHITECTURE.md").read_text().split(f"# {title}\n")[1].split("\n#")[0]


def test_each_invariant_has_a_fault() -> None:
    invariants = {int(number) for number in re.findall(r"(?m)^(\d+)\. ", _section("Invariants"))}
    assert {fault.invariant for fault in FAULTS} == invariants


def test_the_table_names_the_test_of_each_fault() -> None:
    rows = [line for line in _section("Their tests").splitlines() if re.match(r"\| \d", line)]
    expected = [f"| {each.invariant} | {each.name} | `{each.test.removeprefix('tests/')}` |" for each in FAULTS]
    assert rows == expected, "hint: the table in ARCHITECTURE.md needs these rows:\n" + "\n".join(expected)


def test_each_fault_fits_the_source() -> None:
    for fault in FAULTS:
        for file, text in fault.faulty_files().items():
            if file.endswith(".py"):
                compile(text, f"{file} with the fault {fault}", "exec")


@pytest.mark.long
def test_every_ci_run_includes_the_tests() -> None:
    tests = {fault.test for fault in FAULTS}
    command = [*_PYTEST, "--collect-only", "-m", "not (extra or soak)", *{test.partition("::")[0] for test in tests}]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert tests - set(listed.splitlines()) == set()


def _has_a_server(process: psutil.Process) -> bool:
    """Whether a process below this one accepts TCP connections."""
    with suppress(psutil.Error):
        for child in process.children(recursive=True):
            with suppress(psutil.Error):
                if any(each.status == psutil.CONN_LISTEN for each in child.net_connections("tcp")):
                    return True
    return False


@pytest.mark.extra
@pytest.mark.parametrize("fault", FAULTS, ids=str)
def test_the_test_fails_with_the_fault(fault: Fault) -> None:
    home = folder("tf-fault-")
    try:
        fault.write_source(home)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
        with (home / "report").open("w") as file:
            run = psutil.Popen(
                [*_PYTEST, "--tb=line", "--show-capture=no", f"--basetemp={home}/tmp", fault.test],
                cwd=ROOT,
                env=environment | {"PYTHONPATH": str(home), "COLUMNS": "1000"},
                stdout=file,
                stderr=subprocess.STDOUT,
            )
        real_server = False
        while run.poll() is None:
            real_server = real_server or _has_a_server(run)
            delay_thread(0.1)
        report = (home / "report").read_text()
    finally:
        shutil.rmtree(home, ignore_errors=True)
    assert f"FAILED {fault.test}" in report, report
    assert re.search(fault.fails_with, report), report
    assert real_server, "the test started no server"
