"""A packaged Threefold knows its kind, and names paths that survive an upgrade."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from threefold.kernel import installation
from threefold.kernel.installation import InstallationKind, installation_kind, lasting_path, lasting_python


def _run_from(folder: Path, monkeypatch) -> None:
    folder.mkdir(parents=True)
    (folder / "THREEFOLD_VERSION").touch()
    monkeypatch.setattr(sys, "prefix", str(folder / "runtime"))


def test_a_virtual_environment_keeps_its_python() -> None:
    assert installation_kind() is InstallationKind.PIP
    assert lasting_python() == Path(sys.executable)


def test_an_installed_package_names_its_link(tmp_path: Path, monkeypatch) -> None:
    _run_from(tmp_path / "versions/1", monkeypatch)
    assert installation_kind() is InstallationKind.ARCHIVE
    assert lasting_python() == tmp_path / "current/bin/python"
    assert lasting_path(Path("/usr/bin/postgres")) == Path("/usr/bin/postgres")
    monkeypatch.setattr(installation, "DEBIAN_HOME", tmp_path)
    assert installation_kind() is InstallationKind.DEBIAN


def test_an_unpacked_archive_names_its_own_folder(tmp_path: Path, monkeypatch) -> None:
    _run_from(tmp_path / "unpacked", monkeypatch)
    assert lasting_python() == tmp_path / "unpacked/bin/python"


def test_the_child_of_an_isolated_python_ignores_the_current_folder(tmp_path: Path) -> None:
    (tmp_path / "this.py").write_text("raise SystemExit(9)")
    code = "from threefold.kernel.process.child_process import *; sys.exit(start_child(python_command('this')).wait())"
    subprocess.run([sys.executable, "-I", "-c", code], cwd=tmp_path, check=True)
