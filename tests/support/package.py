"""Builds the packages of this source once for each test process. The stages stay in a cache for the next run."""

from __future__ import annotations

import atexit
import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from tools.package.formats import write_debian
from tools.package.stages import Stages

from tests.support import ROOT
from tests.support.certificates import system_environment
from tests.support.service.clean_root import CACHE
from tests.support.signed_release import sign_with_new_key

NEWER = "99.0.0"
_LOCK = ROOT / "requirements.lock"


@cache
def packages() -> Path:
    """A folder with the result of `make package` in dist/, the archive's files in unpacked/, and a .deb of `NEWER`.

    Its wheels/ has the locked libraries for the tests' Python, from which pip installs without a network.
    THREEFOLD_TEST_PACKAGES names a folder that stays. If it exists, it is used as it is.
    """
    if kept := os.environ.get("THREEFOLD_TEST_PACKAGES"):
        folder = Path(kept)
    else:
        folder = Path(tempfile.mkdtemp(prefix="tf-packages-", dir="/var/tmp"))
        atexit.register(shutil.rmtree, folder)
    if not (folder / "dist").exists():
        _build(folder)
    return folder


def released_package(commit: str) -> Path:
    """Return the Debian package of a released commit, which its own `make package` builds once for the cache."""
    folder = CACHE / f"released-{commit}"
    if not any(folder.glob("*.deb")):
        with tempfile.TemporaryDirectory(dir="/var/tmp") as source:
            archive = subprocess.check_output(["git", "-c", "safe.directory=*", "archive", commit], cwd=ROOT)
            subprocess.run(["tar", "-x"], input=archive, cwd=source, check=True)
            command = ["make", "package", f"PYTHON={sys.executable}", f"ARGS=--fast --into {source}/dist"]
            subprocess.run(command, cwd=source, env=system_environment(), check=True)
            shutil.rmtree(folder, ignore_errors=True)
            shutil.move(f"{source}/dist", folder)
    return next(folder.glob("*.deb"))


def repository(pattern: str) -> str:
    """Sign the files of `packages` that match, with a new key. Returns the name of their new folder in `packages`."""
    folder = Path(tempfile.mkdtemp(prefix="repository-", dir=packages()))
    folder.chmod(0o755)
    for file in packages().glob(pattern):
        (folder / file.name).hardlink_to(file)
    sign_with_new_key(folder)
    return folder.name


def _make_wheels(folder: Path) -> None:
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-build-isolation", "--no-deps", "-r", _LOCK]
    subprocess.run(command, cwd=folder, env=system_environment(), check=True)


def _build(folder: Path) -> None:
    CACHE.mkdir(parents=True, exist_ok=True)
    options = f"ARGS=--fast --cache {CACHE}/package --into {folder}/dist"
    with (CACHE / "package.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        command = ["make", "package", f"PYTHON={sys._base_executable}", options]
        subprocess.run(command, cwd=ROOT, env=system_environment(), check=True)
        shutil.copytree(
            Stages(CACHE)._stage("wheels", sys.version + _LOCK.read_text(), _make_wheels), folder / "wheels"
        )
    folder.chmod(0o755)
    script = f"""
    mkdir unpacked; tar -xf dist/*.tar.gz -C unpacked --strip-components 1; cp -al unpacked newer; cd newer
    sed -i 's/.*/{NEWER}/' THREEFOLD_VERSION libraries/threefold/kernel/version.txt
    """
    subprocess.run(["sh", "-ec", script], cwd=folder, check=True)
    write_debian(folder / "newer", NEWER, fast=True)
