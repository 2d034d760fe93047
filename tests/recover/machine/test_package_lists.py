"""A recovery reads apt's lists also on a new server that is reading them just now."""

from __future__ import annotations

import fcntl
import shutil
from pathlib import Path

import pytest

from threefold.host.recovering import packages


@pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")
def test_the_update_waits_for_the_lock_of_the_lists(tmp_path: Path, monkeypatch) -> None:
    lists, source = tmp_path / "lists", tmp_path / "source"
    for folder in (lists / "partial", source, tmp_path / "etc/apt.conf.d", tmp_path / "etc/sources.list.d"):
        folder.mkdir(parents=True)
    (source / "Packages").write_text("Package: postgresql-99\nVersion: 1\nArchitecture: all\n")
    (tmp_path / "etc/sources.list").write_text(f"deb [trusted=yes] file:{source} ./\n")
    own = f'Dir::State::Lists "{lists}"; Dir::Etc "{tmp_path}/etc"; Dir::Cache "{tmp_path}";\n'
    monkeypatch.setattr(packages, "_APT_SETTINGS", packages._APT_SETTINGS + own)

    with (lists / "lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        packages.update_lists(lambda note: lock.close() if note.startswith("waiting") else None)

    assert packages._is_listed("postgresql-99")
