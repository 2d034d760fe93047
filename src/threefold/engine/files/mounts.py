"""The file systems at and below a path (proc_pid_mountinfo(5))."""

from __future__ import annotations

import os
import re
import select
from pathlib import Path
from typing import Final

_TABLE: Final = Path("/proc/self/mountinfo")
# Other hosts change these file systems without an event in this kernel.
_REMOTE: Final = re.compile(
    r"nfs.*|cifs|smb.*|ceph|9p|virtiofs|afs|lustre|gfs2|ocfs2|gpfs|beegfs|fuse(?!\.fuse-overlayfs$)(\..*)?"
)


def mounts_of(path: Path, table: bytes | None = None) -> dict[Path, tuple[bytes, str]]:
    """The mount that has the path, and those below it, each with its id and its type."""
    real, found = Path(os.path.realpath(path)), {}
    for line in (_TABLE.read_bytes() if table is None else table).splitlines():
        fields = line.split()
        place = Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda octal: bytes([int(octal[1], 8)]), fields[4])))
        found[place] = fields[0], line.partition(b" - ")[2].split()[0].decode()
    own = next((each for each in (real, *real.parents) if each in found), None)
    return {place: each for place, each in found.items() if place == own or place.is_relative_to(real)}


def remote_file_system(path: Path, table: bytes | None = None) -> str:
    """The type of a file system at or below this path on which changes cannot be watched; "" if there is none."""
    return next((kind for _, kind in mounts_of(path, table).values() if _REMOTE.fullmatch(kind)), "")


class MountWatch:
    """Notices a mount inside a watched folder, for which inotify has no event."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._table = _TABLE.open("rb")
        self._poll = select.poll()
        self._poll.register(self._table, select.POLLPRI)
        self._mounts = mounts_of(path)

    def changed(self) -> bool:
        """Whether the mounts differ from those at the last call."""
        if not self._poll.poll(0):
            return False
        before, self._mounts = self._mounts, mounts_of(self._path)
        return before != self._mounts

    def close(self) -> None:
        self._table.close()
