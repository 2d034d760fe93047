"""Installs Odoo for the tests, once and when a test first needs it.

Debian 12 has no Odoo. So Debian unstable's package is unpacked into a folder, with the scripts and fonts to which its
links lead. The Python libraries come from PyPI.
"""

from __future__ import annotations

import fcntl
import hashlib
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.debian_unstable import CACHE, CannotInstall, run, unpack

_PACKAGES = """odoo-19 libjs-jquery libjs-jquery-form libjs-underscore fonts-font-awesome fonts-inconsolata
    fonts-montserrat fonts-ocr-b fonts-roboto-unhinted"""
_LIBRARIES = Path(__file__).with_name("odoo_requirements.txt")
# Root runs Odoo as another user, who cannot enter root's home folder.
_PYTHON = "/usr/bin/python3"
_CACHE = CACHE / "odoo"


def odoo_python() -> Path:
    """Returns the interpreter that can import Odoo. Skips the test if Odoo cannot be installed."""
    home = _CACHE / hashlib.sha256(_PACKAGES.encode() + _LIBRARIES.read_bytes()).hexdigest()[:12]
    complete = home / "installed"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with Path(f"{home}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not complete.exists():
            shutil.rmtree(home, ignore_errors=True)
            try:
                _install_libraries(home)
                unpack(_PACKAGES.split(), home)
            except CannotInstall as error:
                pytest.skip(f"Odoo could not be installed: {error}")
            complete.touch()
    return home / "venv/bin/python"


def _install_libraries(home: Path) -> None:
    run(_PYTHON, "-m", "venv", "--without-pip", home / "venv")
    pip = [sys.executable, "-m", "pip", "--python", str(home / "venv/bin/python")]
    run(*pip, "install", "--quiet", "--no-deps", "--requirement", _LIBRARIES)
    (libraries,) = home.glob("venv/lib/python*/site-packages")
    (libraries / "odoo.pth").write_text(f"{home}/usr/lib/python3/dist-packages\n")
