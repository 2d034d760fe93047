"""Asks git and pytest about the checkout, and runs tests in it."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import NamedTemporaryFile

from tools.suite.parts import CONTAINERS, Kind

ROOT = Path(__file__).parents[2]


def _git(*arguments: str) -> str:
    """Returns git's output, or nothing outside a repository."""
    command = ["git", "-c", "safe.directory=*", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, errors="replace", check=False).stdout


def commit() -> str:
    return _git("rev-parse", "--verify", "--quiet", "HEAD").strip() or "0"


def state_of_code() -> str:
    """Returns a name for the commit together with the changes that are not committed."""
    new = (ROOT / name for name in _git("ls-files", "-z", "--others", "--exclude-standard").split("\0") if name)
    changes = _git("diff", "--binary", "HEAD") + "".join(f"{path} {path.lstat().st_mtime_ns}\n" for path in new)
    return commit()[:8] + (f"+{hashlib.sha256(changes.encode()).hexdigest()[:8]}" if changes else "")


def collect() -> dict[str, list[str]]:
    """Returns every test with those of its marks that decide its part."""
    with NamedTemporaryFile("r") as file:
        command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", "--ci", f"--list-to={file.name}"]
        compiling = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}  # the workers then find the tests compiled
        done = subprocess.run(command, cwd=ROOT, env=compiling, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{done.stdout[-4000:]}{done.stderr}error: the tests cannot be collected")
        return {test: marks.split() for test, _, marks in (line.rpartition("\t") for line in file)}


def prepare(kind: Kind) -> bool:
    """Installs the packages that these tests need, and builds their images. Returns whether that has worked."""
    steps = [[".ci/install"]]
    if kind == CONTAINERS:
        steps = [[".ci/install", "containers"], [sys.executable, "-m", "tests.support.containers.images"]]
    return all(subprocess.run(step, cwd=ROOT, check=False).returncode == 0 for step in steps)


def run_tests(kind: Kind, lines: Sequence[str], record: Path, *options: str) -> bool:
    """Runs the tests of a list (tests/support/selection.py) under CI's rules. Returns whether they have passed."""
    with NamedTemporaryFile("w") as file:
        file.write("".join(f"{line}\n" for line in lines))
        file.flush()
        marks = ["-m", "extra"] if kind.extra else []
        command = [".ci/tests", kind.target, *marks, f"--only={file.name}", f"--record={record.relative_to(ROOT)}"]
        return subprocess.run([*command, *options], cwd=ROOT, check=False).returncode == 0
