"""A new secret file is complete or absent, and never replaces another file."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from threefold.kernel.disk import secret_file
from threefold.kernel.errors import Refused

# The kernel kills the process when it has written ten bytes.
_KILLED_WRITER = """
import pathlib, resource, signal, sys
from threefold.kernel.disk import secret_file
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_FSIZE, (10, 10))
secret_file.write_new(pathlib.Path(sys.argv[1]), "a secret of many bytes")
"""


@pytest.fixture(params=["with hard links", "like FAT"])
def key(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    if request.param == "like FAT":
        monkeypatch.setattr(os, "link", refuse)
    return tmp_path / "keys" / "key"


def test_a_killed_writer_can_try_again(tmp_path: Path) -> None:
    path = tmp_path / "key"
    assert subprocess.run([sys.executable, "-c", _KILLED_WRITER, path], check=False).returncode == -signal.SIGXFSZ
    assert not path.exists()
    secret_file.write_new(path, "whole")
    assert secret_file.read(path) == b"whole"


def test_a_file_is_written_once(key: Path) -> None:
    secret_file.write_new(key, "first")
    with pytest.raises(Refused, match="already exists"):
        secret_file.write_new(key, "second")
    assert secret_file.read(key) == b"first"
    assert list(key.parent.iterdir()) == [key]


def test_a_file_that_appears_during_the_write_is_kept(key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: key.write_text("theirs"))
    with pytest.raises(Refused, match="already exists"):
        secret_file.write_new(key, "ours")
    assert key.read_text() == "theirs"
    assert list(key.parent.iterdir()) == [key]
