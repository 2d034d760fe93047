"""Installs Odoo for the tests, once and when a test first needs it.

Debian 12 has no Odoo. So Debian unstable's package is unpacked into a folder, with the scripts and fonts to which its
links lead. They come from the mirror that apt already uses; the system's sources and packages stay as they are. The
Python libraries come from PyPI.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.certificates import system_environment

_PACKAGES = """odoo-19 libjs-jquery libjs-jquery-form libjs-underscore fonts-font-awesome fonts-inconsolata
    fonts-montserrat fonts-ocr-b fonts-roboto-unhinted"""
_LIBRARIES = Path(__file__).with_name("odoo_requirements.txt")
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
# Root runs Odoo as another user, who cannot enter root's home folder.
_PYTHON = "/usr/bin/python3"
_CACHE = (Path("/var/cache") if os.geteuid() == 0 else Path.home() / ".cache") / "threefold-tests" / "odoo"


def odoo_python() -> Path:
    """Returns the interpreter that can import Odoo. Skips the test if Odoo cannot be installed."""
    home = _CACHE / hashlib.sha256(_PACKAGES.encode() + _LIBRARIES.read_bytes()).hexdigest()[:12]
    complete = home / "installed"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with Path(f"{home}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not complete.exists():
            shutil.rmtree(home, ignore_errors=True)
            _install_libraries(home)
            _unpack_packages(home)
            complete.touch()
    return home / "venv/bin/python"


def _install_libraries(home: Path) -> None:
    _run(_PYTHON, "-m", "venv", "--without-pip", home / "venv")
    pip = [sys.executable, "-m", "pip", "--python", str(home / "venv/bin/python")]
    _run(*pip, "install", "--quiet", "--no-deps", "--requirement", _LIBRARIES)
    (libraries,) = home.glob("venv/lib/python*/site-packages")
    (libraries / "odoo.pth").write_text(f"{home}/usr/lib/python3/dist-packages\n")


def _unpack_packages(home: Path) -> None:
    with tempfile.TemporaryDirectory(dir=_CACHE) as name:
        folder = Path(name)
        apt = _apt_for_unstable(folder)
        _run(*apt, "update", "--error-on=any")
        _run(*apt, "download", *_PACKAGES.split(), cwd=folder)
        for package in folder.glob("*.deb"):
            _run("dpkg-deb", "--extract", package, home)


def _apt_for_unstable(folder: Path) -> list[str]:
    """Returns an apt-get command that knows only Debian unstable, and keeps all of its state in the folder."""
    mirrors = _run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    if not mirrors:
        pytest.skip("Odoo could not be installed: apt knows no mirror of Debian; run `apt-get update`")
    (folder / "sources.list").write_text(f"deb [signed-by={_KEYRING}] {mirrors[0]} unstable main\n")
    (folder / "lists/partial").mkdir(parents=True)
    (folder / "status").touch()
    options = {
        "Dir::Etc::SourceList": folder / "sources.list",
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": folder / "lists",
        "Dir::State::Status": folder / "status",
        "Dir::Cache": folder,
        "Acquire::Languages": "none",
        "Acquire::Retries": 3,
    }
    return ["apt-get", *(f"--option={name}={value}" for name, value in options.items())]


def _run(*command: str | Path, cwd: Path | None = None) -> str:
    if shutil.which(command[0]) is None:
        pytest.skip(f"needs {command[0]}, to install Odoo")
    done = subprocess.run(command, cwd=cwd, env=system_environment(), capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"Odoo could not be installed: {done.stderr[-500:]}")
    return done.stdout
