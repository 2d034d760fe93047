"""Each invariant of ARCHITECTURE.md has a test that CI runs, that uses real servers, and that fails if it is broken."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.project.invariants import server_witness
from tests.project.invariants.deliberate_faults import FAULTS, Fault
from tests.support import ROOT
from tests.support.postgres.cluster import folder

_PYTEST = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-p", "no:xdist"]


def _section(title: str) -> str:
    return (ROOT / "ARCHITECTURE.md").read_text().split(f"# {title}\n")[1].split("\n#")[0]


def test_each_invariant_has_a_fault() -> None:
    invariants = {int(number) for number in re.findall(r"(?m)^(\d+)\. ", _section("Invariants"))}
    assert {fault.invariant for fault in FAULTS} == invariants


def test_each_fault_fits_the_source() -> None:
    for fault in FAULTS:
        for file, text in fault.faulty_files().items():
            if file.endswith(".py"):
                compile(text, f"{file} with the fault {fault}", "exec")


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS, ids=str)
def test_the_test_fails_with_the_fault(fault: Fault) -> None:
    home = folder("tf-fault-")
    options = ["-p", server_witness.__name__, "--tb=line", "--show-capture=no", f"--basetemp={home}/tmp"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    environment |= {"PYTHONPATH": str(home), "PYTHONDONTWRITEBYTECODE": "", "COLUMNS": "1000"}
    try:
        fault.write_source(home)
        with (home / "report").open("w") as file:  # a pipe would stay open as long as a process that was left behind
            subprocess.run([*_PYTEST, *options, fault.test], cwd=ROOT, env=environment, stdout=file, check=False)
        report = (home / "report").read_text()
    finally:
        shutil.rmtree(home, ignore_errors=True)
    assert re.search(rf"FAILED {re.escape(fault.test)}\s", report), report
    assert re.search(fault.fails_with, report), report
    assert server_witness.SEEN in report, "the test ran no server"
