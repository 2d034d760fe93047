"""Whether this machine can carry out a switch to a site that has no agent, as `threefold failover --here` does."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

from threefold.kernel.disk.file_lock import is_locked
from threefold.kernel.installation import in_image, job_may_write
from threefold.protect.components import agent_lock
from threefold.recover.folder.destination import existing_parent
from threefold.recover.folder.marker import read_marker
from threefold.settings.sections.sections import Site


def why_no_primary_here() -> str:
    """Return why this process must not start a primary, or "" if it may.

    It must not if it has a container of its own.
    """
    return "a database in this container would end with it" if in_image() else ""


def why_not_here(site: Site, *, promoting: bool = False) -> str:
    """Return why this machine cannot run the database of ``site``, or "" if it can. May wait for DNS.

    ``promoting`` says that the switch has completed its copy, which has to be here.
    """
    folder = site.data_dir
    if obstacle := why_no_primary_here():
        return obstacle
    if folder is None:
        return f"the data folder of site {site.name} is not configured"
    if not _is_own_address(site.listen.rpartition(":")[0].strip("[]")):
        return f"the address of {site.name}, `{site.listen}`, does not belong to this machine"
    try:
        if not job_may_write(parent := existing_parent(folder.parent)):
            return f"`{parent}` cannot be written, and a switch keeps its lock and its log next to the data folder"
        if promoting:
            return "" if (folder / "PG_VERSION").exists() else f"the standby of {site.name} is on another machine"
        return "" if _is_empty_or_standby(folder) else f"the folder `{folder}` is neither empty nor a standby"
    except OSError as error:
        return f"cannot read `{folder}`: {error.strerror}"


def is_carried_out_here(site: Site) -> bool:
    """Whether an agent or a command on this machine manages the site's data folder."""
    return site.data_dir is not None and is_locked(agent_lock(site.data_dir))


def _is_empty_or_standby(folder: Path) -> bool:
    marker = read_marker(folder)
    if marker.standby:
        return marker.is_unfinished or (folder / "standby.signal").exists()
    return not folder.exists() or not any(folder.iterdir())


def _is_own_address(host: str) -> bool:
    if host in {"", "*"}:
        return True
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return True
    return False
