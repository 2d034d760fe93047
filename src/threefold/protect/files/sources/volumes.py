"""Decides whether a path is a container's volume. The owners in a volume are numbers of the container's image.

The host's names for these numbers are unrelated, so such files keep their numbers on another machine. No function
raises an error: without /proc, only the path is judged.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.installation import in_image, systemd_runs
from threefold.protect.files.sources.mounts import Mount, mount_with, own_mounts, parse_mounts

# Docker, Podman and nerdctl; then the kubelet, and the provisioner of k3s.
_VOLUME_PATH: Final = re.compile(
    r"/volumes/(?:[^/]+/){1,2}_data(?:/|$)|/pods/[^/]+/volume(?:s|-subpaths)/|/storage/pvc-[0-9a-f-]{36}"
)
_CONTAINER_MARKS: Final = (Path("/.dockerenv"), Path("/run/.containerenv"), Path("/run/secrets/kubernetes.io"))
_SANDBOX_ROOTS: Final = {"squashfs", "tmpfs"}  # snaps and similar sandboxes use the host's accounts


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
