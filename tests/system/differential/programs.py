"""PostgreSQL's programs for each major version. Those that the machine lacks come from conda-forge, once."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

from tests.support.certificates import system_environment
from tests.support.storage.products import Missing
from threefold.kernel.errors import NotFound
from threefold.postgres.binaries import find_binaries


def programs(major: int) -> Path:
    """The bin folder. Raises Missing."""
    try:
        return find_binaries(major).bin_dir
    except NotFound as error:
        if shutil.which("micromamba") is None:
            raise Missing(f"{error}; with micromamba the test installs them from conda-forge") from None
    return _installed(major) / "bin"


def _installed(major: int) -> Path:
    """The programs contain their path, so they are installed in place. Root's home is closed to PostgreSQL's user."""
    caches = (
        Path("/var/cache") if os.geteuid() == 0 else Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    )
    home = caches / "threefold-tests" / f"postgresql-{major}"
    home.parent.mkdir(parents=True, exist_ok=True)
    with home.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # test workers start concurrently
        if not (home / "complete").exists():
            shutil.rmtree(home, ignore_errors=True)
            command = ["micromamba", "create", "-y", "-q", "-p", home, "-c", "conda-forge", f"postgresql={major}"]
            done = subprocess.run(
                command, capture_output=True, text=True, env=system_environment(), timeout=900, check=False
            )
            if done.returncode != 0:
                raise Missing(f"PostgreSQL {major} could not be installed: {done.stderr[-300:]}")
            (home / "complete").touch()
    return home
