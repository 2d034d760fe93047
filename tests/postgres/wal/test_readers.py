"""The compiled WAL readers are used only with the source that they were built from."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support import ROOT

HAS_COMPILER = shutil.which("cc") and Path(sysconfig.get_path("include"), "Python.h").exists()


@pytest.mark.slow
@pytest.mark.skipif(not HAS_COMPILER, reason="needs a C compiler and Python's headers")
def test_edited_source_replaces_the_compiled_module(tmp_path) -> None:
    package = tmp_path / "src/threefold"
    for name in ("kernel", "postgres"):
        shutil.copytree(ROOT / "src/threefold" / name, package / name)
    (package / "__init__.py").touch()
    shutil.copy(ROOT / "hatch_build.py", tmp_path)

    def python(*arguments: str, **more: str) -> str:
        environment = {**os.environ, "PYTHONPATH": str(package.parent), **more}
        done = subprocess.run(
            [sys.executable, *arguments], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    show = "from threefold.postgres.wal.readers import EventReader; print(EventReader.__module__)"
    assert python("hatch_build.py") == ""
    assert "_wal_readers_" in python("-c", show)
    with (package / "postgres/wal/splitter.py").open("a") as source:
        source.write("# edited\n")
    assert python("-c", show) == "threefold.postgres.wal.heap\n"
    assert python("hatch_build.py", CC="false").endswith("they run as Python\n")
    assert not list(package.glob("postgres/wal/_wal_readers_*"))
