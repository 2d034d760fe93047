"""Runs the command line in a process, as a user does."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import forked


def threefold(*arguments: str, cwd: Path | None = None, **environment: str) -> subprocess.CompletedProcess[str]:
    clean = {name: value for name, value in os.environ.items() if not name.startswith("THREEFOLD_")}
    return forked.run(
        [sys.executable, "-m", "threefold", *arguments],
        cwd=cwd,
        timeout=570,  # before the limit of the test, whose report lacks the output
        env={**clean, **environment},
    )


def last_line(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


@pytest.fixture
def place() -> Iterator[Path]:
    """A folder that PostgreSQL's user can access, unlike pytest's own."""
    folder = Path(tempfile.mkdtemp(prefix="threefold-commands-", dir="/tmp"))
    folder.chmod(0o755)
    yield folder
    shutil.rmtree(folder)
