"""CI repeats only a named time-out, and once; a test that is skipped for a missing program fails the run."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.ci_rules import only_timed_out
from tests.support.invariant import InvariantViolation
from tests.support.time_limit import TimeLimitExceeded
from tests.support.waiting import Failed, TimedOut, until

pytestmark = pytest.mark.slow

PLUGINS = "-p xdist -p tests.support.selection -p tests.support.ci_rules"
MAKEFILE = f"JOBS ?= 0\ntest:\n\t@{sys.executable} -m pytest -q {PLUGINS} -n $(JOBS) $(PYTEST)\n"
# `fails` raises its error in the first runs only, so a repetition hides it.
HEAD = """
import pathlib, pytest
from tests.support.waiting import TimedOut

def fails(error, name, times=1):
    with pathlib.Path("runs").open("a+") as runs:
        runs.write(name)
        runs.seek(0)
        if runs.read().count(name) <= times:
            raise error
"""
SLOW = "def test_slow(): fails(TimedOut(), 's')\n"


def run_ci(folder: Path, tests: str, *options: str, file: str = "test_it.py", jobs: int = 0) -> tuple[bool, str, str]:
    """Whether the run passes, the names that `fails` was called with, and the output."""
    (folder / "Makefile").write_text(MAKEFILE)
    (folder / "runs").touch()
    (folder / file).write_text(HEAD + tests)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PYTEST"))}
    environment |= {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "JOBS": str(jobs)}
    done = subprocess.run(
        [ROOT / ".ci/tests", "test", *options], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    return done.returncode == 0, (folder / "runs").read_text(), done.stdout + done.stderr


@pytest.mark.parametrize(("selection", "runs"), [("", "q"), ("test_it.py", "s"), ("--only=list", "s")])
def test_make_test_leaves_out_a_slow_file_unless_it_is_named(tmp_path: Path, selection: str, runs: str) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/durations.tsv").write_text("9999\ttest_it.py::test_slow\n")
    (tmp_path / "list").write_text("test_it.py::test_slow\n")
    (tmp_path / "test_new.py").write_text(HEAD + "def test_quick(): fails(None, 'q', 0)\n")
    slow, options = "def test_slow(): fails(None, 's', 0)\n", "-p tests.support.quickest --quickest"
    assert run_ci(tmp_path, slow, options, selection, jobs=1)[:2] == (True, runs)


@pytest.mark.parametrize(("order", "runs"), [("first last", "sfl"), ("last first", "slsf")])
def test_an_earlier_slow_test_gets_new_servers_after_a_later_one(tmp_path: Path, order: str, runs: str) -> None:
    tests = (
        "pytestmark = pytest.mark.slow\n"
        "@pytest.fixture(scope='module')\ndef servers(): fails(None, 's', 0)\n"
        "def test_first(servers): fails(None, 'f', 0)\n"
        "def test_last(servers): fails(None, 'l', 0)\n"
    )
    (tmp_path / "list").write_text("".join(f"test_it.py::test_{name}\n" for name in order.split()))
    assert run_ci(tmp_path, tests, "--only=list")[:2] == (True, runs)


def test_a_missing_program_skips_and_only_the_minimal_debian_accepts_that(tmp_path: Path) -> None:
    tests = "from tests.support.storage.products import Missing\ndef test_it(): raise Missing('x is not installed')\n"
    assert run_ci(tmp_path, tests, "--any-skips")[0]
    passed, _, output = run_ci(tmp_path, tests)
    assert (passed, "skipped: x is not installed" in output) == (False, True)


def test_only_the_test_that_timed_out_is_repeated(tmp_path: Path) -> None:
    others = (
        "def test_fine(): fails(None, 'f', 0)\n"
        "def test_kernel(): pytest.skip('needs seccomp')\n"
        "@pytest.mark.xfail\ndef test_known(): assert False\n"
    )
    assert run_ci(tmp_path, SLOW + others, jobs=1)[:2] == (True, "sfs")


@pytest.mark.parametrize(
    ("tests", "file", "runs"),
    [
        ("def test_slow(): fails(TimedOut(), 's', 2)", "test_it.py", "ss"),
        (SLOW + "def test_row(): fails(AssertionError('TimedOut'), 'a')", "test_it.py", "sa"),
        (SLOW, "test_torture.py", "s"),
    ],
    ids=["a second time-out", "another error", "a torture test"],
)
def test_other_failures_end_the_run(tmp_path: Path, tests: str, file: str, runs: str) -> None:
    assert run_ci(tmp_path, tests, file=file)[:2] == (False, runs)


def test_a_missing_program_fails_the_run(tmp_path: Path) -> None:
    tests = (
        "def test_download(): pytest.skip('azurite could not be installed')\n"
        "@pytest.mark.skipif(True, reason='needs Prometheus')\ndef test_program(): pass\n"
    )
    passed, _, output = run_ci(tmp_path, tests)
    assert not passed
    assert "skipped: azurite could not be installed" in output
    assert "skipped: needs Prometheus" in output


def test_a_module_that_lacks_a_package_fails_the_run(tmp_path: Path) -> None:
    (tmp_path / "test_other.py").write_text("def test_fine(): pass")
    passed, _, output = run_ci(tmp_path, "pytest.importorskip('not_installed')")
    assert not passed
    assert "skipped: could not import" in output


def test_no_skip_is_accepted_in_a_run_of_all_tests(tmp_path: Path) -> None:
    passed, _, output = run_ci(tmp_path, "def test_kernel(): pytest.skip('needs seccomp')", "--no-skips")
    assert not passed
    assert "skipped: needs seccomp" in output


def test_only_the_listed_tests_that_start_in_time_run_and_only_those_that_pass_are_recorded(tmp_path: Path) -> None:
    tests = "".join(f"def test_{name}(): fails(None, '{name}', 0)\n" for name in "abc") + (
        "@pytest.fixture\ndef dirty():\n    yield\n    assert False\ndef test_d(dirty): pass\n"
    )
    (tmp_path / "test_unlisted.py").write_text("raise SystemExit('was imported')")
    (tmp_path / "list").write_text("test_it.py::test_a\ntest_it.py::test_b\t1\ntest_it.py::test_d\n")
    assert run_ci(tmp_path, tests, "--only=list", "--record=passed", jobs=1)[:2] == (False, "a")
    assert [line.split("\t")[1] for line in (tmp_path / "passed").read_text().splitlines()] == ["test_it.py::test_a"]


def test_the_listed_tests_run_in_the_order_of_the_list(tmp_path: Path) -> None:
    tests = "".join(f"def test_{name}(): fails(None, '{name}', 0)\n" for name in "abc")
    (tmp_path / "list").write_text("".join(f"test_it.py::test_{name}\tinf\n" for name in "cab"))
    assert run_ci(tmp_path, tests, "--only=list", jobs=1)[:2] == (True, "cab")


def test_a_test_that_hangs_at_the_end_of_the_run_fails_with_a_report(tmp_path: Path) -> None:
    hangs = "import threading, tests.support.time_limit as limit\nlimit._CLEANUP_S = 1\n"
    hangs += "@pytest.mark.slow\ndef test_it(): threading.Event().wait()\n"
    passed, _, output = run_ci(tmp_path, hangs, "-p tests.support.time_limit --stop-at=0")
    assert not passed
    assert "not finished within 1 s" in output


@pytest.mark.parametrize("other", ["def test_slow(): pass", SLOW], ids=["passes", "is repeated"])
def test_a_listed_test_that_does_not_exist_fails_the_run(tmp_path: Path, other: str) -> None:
    (tmp_path / "list").write_text("test_it.py::test_slow\ntest_it.py::test_gone\n")
    passed, _, output = run_ci(tmp_path, other, "--only=list")
    assert not passed
    assert "did not run:\ntest_it.py::test_gone" in output


async def test_a_wait_for_data_is_no_named_time_out() -> None:
    with pytest.raises(Failed) as missing_row:
        await until(lambda: False, "row", 0)
    cleanup = TimedOut()
    cleanup.__context__ = InvariantViolation("a commit is lost")
    group = ExceptionGroup("", [TimedOut(), AssertionError()])
    assert not any(map(only_timed_out, [missing_row.value, cleanup, group, TimeoutError(), TimeLimitExceeded()]))
    assert only_timed_out(ExceptionGroup("", [TimedOut()]))


def test_the_tests_of_a_group_run_in_one_worker(tmp_path: Path) -> None:
    """The scenarios rely on this to run one switch at a time. Some pairs of pytest and xdist ignore the groups."""
    grouped = (
        "@pytest.mark.xdist_group('one')\n@pytest.mark.parametrize('number', range(4))\n"
        "def test_it(number, worker_id): fails(None, worker_id[-1], 0)\n"
    )
    passed, workers, output = run_ci(tmp_path, grouped, "--dist=loadgroup", jobs=2)
    assert passed, output
    assert workers in {"0000", "1111"}
