"""Proposes and checks the folder into which the console recovers a production database.

The folder is never one of Threefold's own, except the data folder of a database that `threefold up` runs. A console can
run as root, so it also refuses the operating system's folders and hidden ones, from which other programs read settings.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.features.console.visit import Visit
from threefold.host.init.own_folders import own_parent
from threefold.host.init.service_state import production_dir, service_state_dir
from threefold.kernel.errors import BadInput
from threefold.postgres.binaries import account
from threefold.recover.folder.destination import existing_parent
from threefold.recover.folder.lasting_place import parent_among, temporary_parent
from threefold.recover.folder.marker import read_marker
from threefold.recover.machine.first_checks import inaccessible_parent
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.sections import Settings, Site

_SYSTEM_FOLDERS: Final = ("/bin", "/boot", "/etc", "/lib", "/lib64", "/proc", "/sbin", "/sys", "/usr", "/var/spool")
_DEBIAN: Final = Path("/var/lib/postgresql")
_ANOTHER: Final = "name another folder"


def choose_folder(visit: Visit, site: Site, typed: str, action: str) -> Path:
    """The folder that the operator has typed, or else a proposal. Raises BadInput."""
    if typed := typed.strip():
        folder = _parse(typed)
        _check(visit, site, folder)
        return folder
    for folder in (*_unfinished(visit, action), *_proposals(visit.system.settings, site)):
        with suppress(BadInput):
            _check(visit, site, folder)
            return folder
    raise BadInput("the console found no folder for production outside Threefold's own", hint=_how_to_allow())


def folder_warnings(settings: Settings, site: Site, folder: Path) -> Iterator[str]:
    if _is_run_by_up(settings, site, folder):
        return
    if ownership_of(settings).owns_primary and site.data_dir:
        yield f"`threefold up` runs only the database in `{site.data_dir}`, and will not start this one"
    if parent := temporary_parent(folder):
        yield f"the system can empty `{parent}`: production needs a lasting folder"


def _parse(text: str) -> Path:
    folder = Path(text)
    if not folder.is_absolute() or not text.isprintable() or any(part.startswith(".") for part in folder.parts):
        raise BadInput(
            f"invalid folder {text!r}",
            hint=f"give its whole path, without hidden folders and `..`, such as `{_DEBIAN}/production`",
        )
    return folder


def _unfinished(visit: Visit, action: str) -> Iterator[Path]:
    """The folders of earlier jobs that the same action continues."""
    for job in visit.console.jobs.of_system(visit.system_name):
        with suppress(OSError):
            if job.action == action and read_marker(Path(job.facts["into"])).is_unfinished:
                yield Path(job.facts["into"])


def _proposals(settings: Settings, site: Site) -> Iterator[Path]:
    name = settings.system.name
    yield from (each.absolute() for each in (site.data_dir, settings.sites()[1].data_dir) if each)
    beside = settings.folder.absolute().parent / f"{name}-database"
    if state := service_state_dir():
        yield production_dir(state) / name
    elif not temporary_parent(settings.folder):  # a trial in a temporary folder stays there
        yield from [_DEBIAN / name] * _DEBIAN.is_dir()
        yield from (Path("/srv", beside.name), Path(os.path.expanduser("~"), beside.name))  # noqa: PTH111 - never raises
    yield beside


def _check(visit: Visit, site: Site, folder: Path) -> None:
    settings = visit.system.settings
    if _is_run_by_up(settings, site, folder):
        return
    if parent := own_parent(settings, folder, visit.console.folder):
        raise BadInput(
            f"`{folder}` is in Threefold's own folder `{parent}`",
            hint=f"{_ANOTHER}: removing Threefold must not delete the database",
        )
    if parent := parent_among(folder, map(Path, _SYSTEM_FOLDERS)):
        raise BadInput(f"`{folder}` is in the operating system's folder `{parent}`", hint=_ANOTHER)
    try:
        above, closed = existing_parent(folder.parent), inaccessible_parent(account(), folder)
        read_marker(folder)
    except OSError as error:
        raise BadInput(f"cannot use `{folder}`: {error.strerror}", hint=_ANOTHER) from None
    if not (above.is_dir() and os.access(above, os.W_OK | os.X_OK)):  # the server's log is next to its folder
        raise BadInput(f"the console cannot write to `{above}`", hint=_how_to_allow())
    if closed:
        raise BadInput(
            f"PostgreSQL's user has no access to `{closed}`", hint=f"{_ANOTHER}, or run `chmod o+x {closed}`"
        )


def _is_run_by_up(settings: Settings, site: Site, folder: Path) -> bool:
    is_sites = site.data_dir is not None and os.path.realpath(folder) == os.path.realpath(site.data_dir)
    return is_sites and ownership_of(settings).owns_primary


def _how_to_allow() -> str:
    if state := service_state_dir():
        return (
            f"name a folder in `{production_dir(state)}`, or add another one to `ReadWritePaths=` of the console's unit"
        )
    return (
        "name a folder that the console's user can create. If the console is a service, "
        "`threefold service install` prepares one"
    )
