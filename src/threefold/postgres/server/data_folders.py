"""The tablespace links of a data folder, and the data folders that are in use on this machine."""

from __future__ import annotations

import stat
from contextlib import suppress
from pathlib import Path

import psutil


def set_writable(data_dir: Path, *, writable: bool) -> None:
    """Allow or forbid changes of the tablespace links in a data folder, by the permissions of ``pg_tblspc``."""
    with suppress(FileNotFoundError):
        folder = data_dir / "pg_tblspc"
        mode = stat.S_IMODE(folder.stat().st_mode)
        folder.chmod(mode | stat.S_IWUSR if writable else mode & ~0o222)


def links(data_dir: Path) -> dict[int, Path]:
    """Return the folder that each tablespace link in ``pg_tblspc`` points to, by the tablespace's OID."""
    found = (data_dir / "pg_tblspc").glob("*")
    return {
        int(link.name): link.parent / link.readlink() for link in found if link.is_symlink() and link.name.isdigit()
    }


def running_folders() -> set[Path]:
    """Return the data folders of the PostgreSQL servers that run on this machine.

    A server's data folder is its working directory. Only root sees those of other users.
    """
    processes = (each.info for each in psutil.process_iter(["name", "cwd"]))
    return {Path(each["cwd"]) for each in processes if each["name"] in {"postgres", "postmaster"} and each["cwd"]}
