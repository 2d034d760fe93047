"""The file systems at and below a path (proc_pid_mountinfo(5))."""

from __future__ import annotations

import os
import re
import select
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

_TABLE: Final = Path("/proc/self/mountinfo")
# Other hosts change these file systems without an event in this kernel.
_REMOTE: Final = re.compile(
    r"nfs.*|cifs|smb.*|ceph|9p|virtiofs|afs|lustre|gfs2|ocfs2|gpfs|beegfs|fuse(?!\.fuse-overlayfs$)(\..*)?"
)


class Mount(NamedTuple):
    """One line of the mount table: the folder or file ``source`` of the ``device`` appears at ``place``."""

    id: bytes
    device: bytes
    source: Path
    place: Path
    writable: bool
    kind: str


def parse_mounts(table: bytes) -> list[Mount]:
    """Parse the content of a ``/proc/PID/mountinfo`` file into its mounts."""

    def path(field: bytes) -> Path:
        """Decode a path of the mount table, in which characters such as a space are written as octal escapes."""
        return Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda octal: bytes([int(octal[1], 8)]), field)))

    lines = ((line.split(), line.partition(b" - ")[2].split()[0].decode()) for line in table.splitlines())
    return [Mount(at[0], at[2], path(at[3]), path(at[4]), at[5].startswith(b"rw"), kind) for at, kind in lines]


def own_mounts() -> list[Mount]:
    """Return the mounts that this process sees, or none on a system without the table."""
    try:
        return parse_mounts(_TABLE.read_bytes())
    except OSError:
        return []


def mount_with(real: Path, mounts: Iterable[Mount]) -> Mount | None:
    """Return the innermost of the ``mounts`` that contains the path ``real``, which must have no links."""
    found = {each.place: each for each in mounts}
    return next((found[each] for each in (real, *real.parents) if each in found), None)


def is_mount_point(path: Path) -> bool:
    """Return whether a folder or a file is mounted at this path, so that it cannot be renamed. Links are followed."""
    real = Path(os.path.realpath(path))
    return any(each.place == real for each in own_mounts())


def mounted_within(path: Path) -> list[Path]:
    """Return the places at or below this path where something is mounted. Links are followed."""
    real = Path(os.path.realpath(path))
    return [each.place for each in own_mounts() if each.place.is_relative_to(real)]


def mounts_of(path: Path, table: bytes | None = None) -> list[Mount]:
    """Return the mount that contains the path, and the uppermost one at each place below it.

    ``table`` is the content of a mount table to use instead of this process's.
    """
    real, mounts = Path(os.path.realpath(path)), own_mounts() if table is None else parse_mounts(table)
    own = mount_with(real, mounts)
    return list({each.place: each for each in mounts if each is own or each.place.is_relative_to(real)}.values())


def remote_file_system(path: Path, table: bytes | None = None) -> str:
    """Return the type of a file system at or below this path on which changes cannot be watched, or "" for none."""
    return next((each.kind for each in mounts_of(path, table) if _REMOTE.fullmatch(each.kind)), "")


class MountWatch:
    """Notices a mount at, above or inside the folders that ``paths`` returns. inotify has no event for that."""

    def __init__(self, paths: Callable[[], Iterable[Path]]) -> None:
        """Open the kernel's table of mounts, and remember the current mounts to compare later ones with."""
        self._paths = paths
        self._table = _TABLE.open("rb")
        self._poll = select.poll()
        self._poll.register(self._table, select.POLLPRI)
        self._mounts = self._read()

    def changed(self) -> bool:
        """Return whether the mounts of the watched folders differ from those at the last call."""
        if not self._poll.poll(0):
            return False
        before, self._mounts = self._mounts, self._read()
        return before != self._mounts

    def close(self) -> None:
        """Close the kernel's table of mounts, which ends the watch."""
        self._table.close()

    def _read(self) -> list[list[Mount]]:
        """Return the present mounts of each watched folder."""
        return [mounts_of(each) for each in self._paths()]
