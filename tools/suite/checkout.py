"""Asks git and pytest about the checkout, and runs tests in it."""

from __future__ import annotations

import hashlib
import os
import secrets
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

import psutil
from tools.suite.parts import CONTAINERS, Kind

ROOT = Path(__file__).parents[2]


def _git(*arguments: str) -> str:
    """Returns git's output, or nothing outside a repository."""
    command = ["git", "-c", "safe.directory=*", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, errors="replace", check=False).stdout


def commit() -> str:
    return _git("rev-parse", "--verify", "--quiet", "HEAD").strip() or "0"


def commit_times() -> list[int]:
    """Returns when each commit of this branch was made, oldest first, in seconds since 1970."""
    return list(map(int, _git("log", "--first-parent", "--reverse", "--no-show-signature", "--format=%ct").split()))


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


def _succeeds(command: Sequence[str], within_s: float | None) -> bool:
    """Runs a command. After ``within_s``, it kills the command with all its processes, and raises TimeoutError."""
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            return process.wait(within_s) == 0
        except KeyboardInterrupt:
            process.wait()  # it has received the signal too, and stops its servers
            raise
        except subprocess.TimeoutExpired:
            top = psutil.Process(process.pid)
            for each in [top, *top.children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            raise TimeoutError from None


def prepare(kind: Kind, within_s: float | None = None) -> bool:
    """Installs the packages that these tests need, and builds their images. Returns whether that has worked.

    Raises TimeoutError if the images take longer than ``within_s``. apt is never interrupted.
    """
    if kind != CONTAINERS:
        return _succeeds([".ci/install"], None)
    build = [sys.executable, "-m", "tests.support.containers.images"]
    return _succeeds([".ci/install", "containers"], None) and _succeeds(build, within_s)


def run_tests(kind: Kind, lines: Sequence[str], record: Path, *options: str, within_s: float | None = None) -> bool:
    """Runs the tests of a list (tests/support/selection.py) under CI's rules. Returns whether they have passed."""
    with NamedTemporaryFile("w") as file:
        file.write("".join(f"{line}\n" for line in lines))
        file.flush()
        command = [".ci/tests", kind.target, f"--only={file.name}", f"--record={record.relative_to(ROOT)}"]
        try:
            return _succeeds([*command, *options], within_s)
        except TimeoutError:
            print("\nerror: the tests were stopped, because they take far longer than recorded")
            return False
