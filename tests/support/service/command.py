"""Runs the whole command line, with separate stdout and stderr."""

from __future__ import annotations

import json
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.forked import Forked
from tests.support.processes import HANG_S


@dataclass(frozen=True)
class Done:
    code: int
    stdout: str
    stderr: str

    @property
    def result(self) -> dict[str, Any]:
        assert self.code == 0, self
        return json.loads(self.stdout.splitlines()[-1])


def python(*arguments: str | Path, **environment: str) -> Done:
    with tempfile.TemporaryDirectory() as folder:
        stdout, stderr = Path(folder, "out"), Path(folder, "err")
        process = Forked(arguments, stdout=stdout, stderr=stderr, environment=environment)
        try:
            return Done(process.wait(HANG_S), stdout.read_text(), stderr.read_text())
        finally:
            process.kill()


def threefold(*arguments: str | Path, **environment: str) -> Done:
    return python("-m", "threefold", *arguments, **environment)


def write_secret(path: Path, text: str) -> Path:
    path.touch(mode=0o600)
    path.write_text(text)
    return path


def write_certificate(folder: Path) -> None:
    """Writes s1.pem and s1.key, self-signed for 127.0.0.1."""
    options = "-x509 -newkey rsa:2048 -nodes -subj /CN=s1 -out s1.pem -keyout s1.key"
    options += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run(["openssl", "req", *options.split()], cwd=folder, capture_output=True, check=True)
