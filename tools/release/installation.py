"""Installs the wheel into a new virtual environment, and uses it outside the checkout."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tomllib
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.ports import free_port
from tools.release.packages import PIP, ROOT, require, run

# Finds a dependency that only the tests' environment has.
_IMPORT_ALL = """
import importlib, pkgutil, threefold, threefold_crm
for package in (threefold, threefold_crm):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
import httpx
"""
_READERS = "from threefold.postgres.wal.readers import COMPILED; print(COMPILED)"


class Installation:
    """``home``: an empty folder that PostgreSQL's user can read."""

    def __init__(self, home: Path) -> None:
        self._home, self._bin = home, home / "venv/bin"
        self._env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "THREEFOLD_"))}
        run(sys.executable, "-m", "venv", "--without-pip", home / "venv")

    def run(self, program: str, *arguments: str, **env: str) -> str:
        return run(self._bin / program, *arguments, cwd=self._home, env=self._env | env)

    def install(self, *arguments: str | Path) -> None:
        """Installs only the declared dependencies, in the versions of the lock."""
        pins = self._home / "pins.txt"
        pins.write_text("\n".join(re.findall(r"(?m)^\S+==\S+", (ROOT / "requirements.lock").read_text())))
        pip = (*PIP, "--python", self._bin / "python")
        run(*pip, "install", "--constraint", pins, *arguments, cwd=self._home, env=self._env)

    def check_program(self, version: str) -> None:
        shown = self.run("threefold", "--version")
        require(shown == f"threefold {version}", f"--version shows {shown}")
        self.run("python", "-c", _IMPORT_ALL)
        self.run("python", "-m", "threefold.service.backoff", RUNTIME_DIRECTORY=str(self._home))
        require((self._home / "backoff").exists(), "the units' threefold.service.backoff does nothing")

    def check_readers(self) -> None:
        """Removes the compiled module."""
        require(self.run("python", "-c", _READERS) == "True", "the WAL readers are not compiled: install a C compiler")
        for compiled in self._home.glob("venv/lib/*/site-packages/threefold/**/*.so"):
            compiled.unlink()
        require(self.run("python", "-c", _READERS) == "False", "the WAL readers do not run as Python")

    def check_crm(self) -> None:
        """`up` applies the migrations. A page needs the templates, and names static files."""
        self.run("threefold", "init", "crm", "--port", str(free_port(10)), "--json")
        url = tomllib.loads((self._home / "crm/threefold.toml").read_text())["crm"]["public_url"]
        command = [str(self._bin / "threefold"), "up", "crm", "--json"]
        with subprocess.Popen(command, cwd=self._home, env=self._env, stdout=subprocess.PIPE, text=True) as up:
            try:
                lines = map(json.loads, up.stdout or ())
                outcome = next((line for line in lines if line["type"] in {"result", "error"}), {"type": "no result"})
                require(outcome["type"] == "result", f"threefold up failed: {outcome}")
                static = set(re.findall(r'"(/static/[^"]+)"', _get(url, "/signin").decode()))
                require(static and all(_get(url, path) for path in static), "the page has no static files")
            finally:
                up.terminate()
                up.communicate()


def _get(url: str, path: str) -> bytes:
    connection = HTTPConnection(urlsplit(url).netloc, timeout=60)
    connection.request("GET", path, headers={"Connection": "close"})
    with connection.getresponse() as response:
        require(response.status == 200, f"the CRM answers {path} with {response.status}")
        return response.read()
