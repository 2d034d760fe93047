"""Restores a prepared folder before each round, and copies only the files that the last round changed.

Filling and snapshotting a database of 5 GB takes minutes, but a round of `bench.failover` changes only a few files of
the standby, the stores and the primary.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path


def restore_prepared(prepared: Path, home: Path) -> None:
    """Make ``home`` equal to ``prepared``. Files with the same size and modification time (ns) are treated as equal."""
    _remove_what_is_new(prepared, home)
    for source, folders, files in os.walk(prepared):
        target = home / Path(source).relative_to(prepared)
        if not target.exists():
            target.mkdir()
            _copy_metadata(Path(source), target)
        for name in folders:
            if (Path(source) / name).is_symlink():
                _copy(Path(source) / name, target / name)
        for name in files:
            if not _same(Path(source) / name, target / name):
                _copy(Path(source) / name, target / name)


def _remove_what_is_new(prepared: Path, home: Path) -> None:
    for there, folders, files in os.walk(home):
        was = prepared / Path(there).relative_to(home)
        for name in files:
            if not os.path.lexists(was / name):
                (Path(there) / name).unlink()
        for name in list(folders):
            if not os.path.lexists(was / name):
                folders.remove(name)
                shutil.rmtree(Path(there) / name)


def _same(one: Path, other: Path) -> bool:
    if one.is_symlink() or not os.path.lexists(other):
        return False
    a, b = one.lstat(), other.lstat()
    return a.st_size == b.st_size and a.st_mtime_ns == b.st_mtime_ns


def _copy(source: Path, target: Path) -> None:
    if os.path.lexists(target):
        target.unlink()
    shutil.copy2(source, target, follow_symlinks=False)
    _copy_metadata(source, target)


def _copy_metadata(source: Path, target: Path) -> None:
    """Copy the metadata and the owner: PostgreSQL's folders belong to the user that runs it."""
    shutil.copystat(source, target, follow_symlinks=False)
    at = source.lstat()
    os.chown(target, at.st_uid, at.st_gid, follow_symlinks=False)
