"""The file systems at and below a path (proc_pid_mountinfo(5)), and whether one of them is a container's volume.

The owners in a volume are numbers of the container's image. The host's names for these numbers are unrelated, so such
files keep their numbers on another machine. No function about volumes raises an error: without /proc, only the path is
judged.
"""

from __future__ import annotations

import os
import re
import select
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from threefold.kernel.installation import in_image, systemd_runs

_TABLE: Final = Path("/proc/self/mountinfo")
# Other hosts change these file systems without an event in this kernel.
_REMOTE: Final = re.compile(
    r"nfs.*|cifs|smb.*|ceph|9p|virtiofs|afs|lustre|gfs2|ocfs2|gpfs|beegfs|fuse(?!\.fuse-overlayfs$)(\..*)?"
)


# Docker, Podman and nerdctl; then the kubelet, and the provisioner of k3s.
_VOLUME_PATH: Final = re.compile(
    r"/volumes/(?:[^/]+/){1,2}_data(?:/|$)|/pods/[^/]+/volume(?:s|-subpaths)/|/storage/pvc-[0-9a-f-]{36}"
)
_CONTAINER_MARKS: Final = (Path("/.dockerenv"), Path("/run/.containerenv"), Path("/run/secrets/kubernetes.io"))
_SANDBOX_ROOTS: Final = {"squashfs", "tmpfs"}  # snaps and similar sandboxes use the host's accounts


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


def is_volume_path(path: str) -> bool:
    """Return whether a container engine keeps its volumes at this path. Pure."""
    return _VOLUME_PATH.search(path) is not None


def is_volume(path: Path) -> bool:
    """Decide whether a path is a container's volume, whose owners have to keep their numbers.

    It judges by the path, and by what this process and the running containers have mounted. Blocks.
    """
    real, own = Path(os.path.realpath(path)), own_mounts()
    mount = mount_with(real, own)
    if is_volume_path(str(real)) or in_image():  # our image has no account of the application
        return True
    if mount is None:
        return False
    if mount.place != Path("/") and mount.source != Path("/") and _runs_in_container():
        return True
    return any(is_shared(real, own, other) for other in _other_namespaces(mount.device))


def ends_with_container(path: Path) -> bool:
    """Decide whether files at this path are lost with this process's container, as they are in none of its volumes."""
    mount = mount_with(Path(os.path.realpath(path)), own_mounts())
    if mount is None or mount.place != Path("/"):
        return False
    return in_image() or ("overlay" in mount.kind and _runs_in_container())


def is_shared(path: Path, own: Sequence[Mount], other: Sequence[Mount]) -> bool:
    """Decide whether the mounts ``other`` are a container's, and let it write the path or a part of it. Pure.

    ``own`` has the mounts of this process.
    """
    mount, own_root, other_root = mount_with(path, own), mount_with(Path("/"), own), mount_with(Path("/"), other)
    if mount is None or own_root is None or other_root is None or other_root.kind in _SANDBOX_ROOTS:
        return False
    if other_root.device == own_root.device and own_root.source.is_relative_to(other_root.source):
        return False  # a service with private mounts, or the machine around this process
    source = mount.source / path.relative_to(mount.place)
    whole_machine = {(own_root.device, own_root.source), (other_root.device, other_root.source)}
    writable = (each for each in other if each.writable and (each.device, each.source) not in whole_machine)
    return any(
        each.device == mount.device
        and not each.place.is_relative_to("/dev")
        and (source.is_relative_to(each.source) or each.source.is_relative_to(source))
        for each in writable
    )


def _runs_in_container() -> bool:
    """Return whether this process runs in a container without systemd.

    A container with systemd has the accounts of its applications.
    """
    return any(map(os.path.exists, _CONTAINER_MARKS)) and not systemd_runs()


def _other_namespaces(device: bytes) -> Iterator[list[Mount]]:
    """Yield for each mount namespace with a visible process its root mount and its mounts of ``device``."""
    seen = set()
    relevant = re.compile(rb"^\d+ \d+ (?:%b |\S+ \S+ / ).*" % device, re.MULTILINE)
    with suppress(OSError):
        for process in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - pathlib takes longer than the reads
            with suppress(OSError), open(f"/proc/{process}/mountinfo", "rb", buffering=256) as file:  # noqa: PTH123
                if (first := file.readline()) not in seen:  # the id of a mount identifies its namespace
                    seen.add(first)
                    yield parse_mounts(b"\n".join(relevant.findall(first + file.read())))
