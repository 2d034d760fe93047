"""A test that hangs fails by name, and the tests after it still run."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

HANGING = """
import asyncio, contextlib, threading, pytest

async def never_answers():
    await asyncio.Event().wait()

@contextlib.asynccontextmanager
async def server():
    yield
    await never_answers()

DONE = []

@pytest.mark.asyncio(loop_scope="module")
async def test_task():
    try:
        async with server():
            pass
    except asyncio.CancelledError:  # a `finally` would also run when the task is garbage collected
        DONE.append("cleanup")
        raise

@pytest.mark.asyncio(loop_scope="module")
async def test_thread():
    await asyncio.to_thread(threading.Event().wait)

async def test_cleanup_hangs_too():
    try:
        await never_answers()
    finally:
        await never_answers()

async def test_errors_are_ignored():
    async def spin():
        while True:
            pass
    await asyncio.gather(spin(), return_exceptions=True)

@pytest.fixture
def other():
    yield
    DONE.append("finalizer")

@pytest.fixture
def stuck(other):
    yield
    threading.Event().wait()

def test_teardown(stuck):
    pass

def test_after():
    assert DONE == ["cleanup", "finalizer"]
"""


@pytest.mark.slow
def test_hanging_tests_fail_with_the_place_where_they_wait(tmp_path: Path) -> None:
    (tmp_path / "test_hanging.py").write_text(HANGING)
    plugins = ("-p", "tests.support.time_limit", "-p", "pytest_asyncio.plugin", "-o", "asyncio_mode=auto")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "--time-limit", "1", "--tb", "short", "-rA"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    for name in ("test_task", "test_thread", "test_cleanup_hangs_too", "test_errors_are_ignored"):
        assert f"FAILED test_hanging.py::{name}" in done.stdout, done.stderr
    assert "ERROR test_hanging.py::test_teardown" in done.stdout
    assert "PASSED test_hanging.py::test_after" in done.stdout
    assert "not finished within 1 s" in done.stdout
    assert re.search(r"test_hanging.py:10 in server\n.*test_hanging.py:5 in never_answers", done.stdout)
    assert done.returncode == 1
