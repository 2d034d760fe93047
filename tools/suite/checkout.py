"""Asks git and pytest about the checkout, and runs tests in it."""

from __future__ import annotations

import hashlib
import math
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

import psutil
from tests.project.invariants.deliberate_faults import FAULTS
from tools.suite.history import Commit
from tools.suite.parts import Case, Kind, divide, file_of, needs_images, only_in_soak
from tools.suite.record import read_durations

ROOT = Path(__file__).parents[2]
DURATIONS = ROOT / "tests/durations.tsv"
# Every run also checks the table of the invariants, and that ten runs have room for all tests.
_ALWAYS_IF_QUICK = "tests/project/invariants/test_guards.py"
_ALWAYS = "tests/project/test_suite.py::test_ten_runs_have_room_for_all_tests_of_this_checkout"
KILL_AFTER_S = 3 * 60  # the time that stopped tests have for their reports


def _git(*arguments: str) -> str:
    """Returns git's output, or nothing outside a repository."""
    command = ["git", "-c", "safe.directory=*", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, errors="replace", check=False).stdout


def commit() -> str:
    return _git("rev-parse", "--verify", "--quiet", "HEAD").strip() or "0"


def commits() -> list[Commit]:
    """Returns the commits of this branch, oldest first."""
    log = _git("log", "--first-parent", "--reverse", "--no-show-signature", "--format=%H %ct %s")
    rows = (line.split(" ", 2) for line in log.split("\n") if line)
    return [Commit(name, int(committed), subject) for name, committed, subject in rows]


def common_ancestor(reference: str) -> str:
    """Returns the newest commit that this branch shares with ``reference``, or nothing if git does not know that."""
    return _git("merge-base", "--end-of-options", "HEAD", reference).strip()


def changed_lines(base: str) -> dict[str, int]:
    """Returns how many lines of each file were added or removed since a commit. A binary file counts as one."""
    rows = (row.split("\t", 2) for row in _git("diff", "--numstat", "--no-renames", "-z", base).split("\0") if row)
    return {path: 1 if added == "-" else int(added) + int(removed) for added, removed, path in rows}


def files() -> list[str]:
    """Returns the files that git does not ignore, also new ones."""
    names = _git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    return [name for name in names if name and os.path.lexists(ROOT / name)]


def state_of_code() -> str:
    """Returns a name for the commit and its uncommitted changes. Without git, the name is new, so nothing resumes."""
    if commit() == "0":
        return f"unknown-{secrets.token_hex(4)}"
    new = (ROOT / name for name in _git("ls-files", "-z", "--others", "--exclude-standard").split("\0") if name)
    changes = _git("diff", "--binary", "HEAD") + "".join(f"{path} {path.lstat().st_mtime_ns}\n" for path in new)
    return commit()[:8] + (f"+{hashlib.sha256(changes.encode()).hexdigest()[:8]}" if changes else "")


def has_changed(code: str) -> bool:
    return not code.startswith("unknown-") and state_of_code() != code


def collect() -> dict[str, list[str]]:
    """Returns every test with those of its marks that decide its part."""
    with NamedTemporaryFile("r") as file:
        command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", "--ci", f"--list-to={file.name}"]
        compiling = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}  # the workers then find the tests compiled
        done = subprocess.run(command, cwd=ROOT, env=compiling, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{done.stdout[-4000:]}{done.stderr}error: the tests cannot be collected")
        return {test: marks.split() for test, _, marks in (line.rpartition("\t") for line in file)}


def parts() -> list[list[Case]]:
    """Collects the tests, and returns the parts 0 to 10."""
    marks = collect()
    if never := only_in_soak(marks):
        sys.exit("\n".join(["error: only `make soak` runs these functions:", *never, "hint: leave one case unmarked"]))
    table_tests = [test for test, its in marks.items() if file_of(test) == _ALWAYS_IF_QUICK and not its]
    return divide(marks, read_durations(DURATIONS), [_ALWAYS, *table_tests, *(fault.test for fault in FAULTS)])


def succeeds(command: Sequence[str], kill_at: float = math.inf) -> bool:
    """Runs a command. At ``kill_at``, in seconds since 1970, it kills the command with all its processes."""
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            return process.wait(None if kill_at == math.inf else kill_at - time.time()) == 0
        except KeyboardInterrupt:
            process.wait()  # it has received the signal too, and stops its servers
            raise
        except subprocess.TimeoutExpired:
            top = psutil.Process(process.pid)
            for each in [top, *top.children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            print(f"\nerror: `{' '.join(command[:3])}` was killed, because it takes far longer than expected")
            return False


def prepare(cases: Sequence[Case], stop_at: float = math.inf) -> bool:
    """Installs the packages that these tests need, and builds their images. apt is never interrupted."""
    if not needs_images(cases):
        return succeeds([".ci/install"])
    build = [sys.executable, "-m", "tests.support.containers.images"]
    return succeeds([".ci/install", "containers"]) and succeeds(build, stop_at)


def run_tests(kind: Kind, lines: Sequence[str], record: Path, *options: str, stop_at: float) -> bool:
    """Runs the tests of a list (tests/support/selection.py) under CI's rules. Returns whether they have passed."""
    with NamedTemporaryFile("w") as file:
        file.write("".join(f"{line}\n" for line in lines))
        file.flush()
        selection = [f"--only={file.name}", f"--record={record.relative_to(ROOT)}", f"--stop-at={stop_at:.0f}"]
        return succeeds([".ci/tests", kind.target, *selection, *options], stop_at + KILL_AFTER_S)
