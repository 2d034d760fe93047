"""Decides what `threefold up` does when the primary's folder is missing, or holds an interrupted recovery.

A new database would not help if the stores hold one: it would be another database system, which the log refuses. An
incompletely restored database must not be started. So `up` checks the stores first, and recovers the database if
--recover was given.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from enum import Enum
from pathlib import Path
from typing import Any

from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.postgres.binaries import major_of
from threefold.recover.folder.marker import MARKER_DRAFT, read_marker
from threefold.settings.home import Home

_WHEN_KNOWN = "start again when they do; until then no new database is created"


class FolderContents(Enum):
    """The contents of the primary's folder."""

    NOTHING = "nothing"
    UNFINISHED = "an unfinished recovery"
    DATABASE = "a database"


def check_primary_folder(folder: Path) -> FolderContents:
    """Check the folder. Raises Refused for other contents, which must not be used or overwritten; BadInput."""
    try:
        if read_marker(folder).is_unfinished:
            return FolderContents.UNFINISHED
        if major_of(folder) is not None:
            return FolderContents.DATABASE
        if folder.is_dir() and all(each.name == MARKER_DRAFT for each in folder.iterdir()):
            return FolderContents.NOTHING
        if not folder.is_symlink() and not folder.exists():
            return FolderContents.NOTHING
    except OSError as error:
        raise BadInput(
            f"{error.filename or folder} cannot be read: {error.strerror}", hint="check the folder and its permissions"
        ) from None
    raise Refused(
        f"{folder} is not empty, and holds no database",
        hint="empty it, or move it away, and start again; nothing was changed",
    )


def is_active(folder: Path, site: str, status: Mapping[str, Any]) -> bool:
    """Whether the database runs in the recovery site's ``folder``, so that the one in ``primary/`` is outdated.

    Raises Refused if that site is active without a complete database, Unavailable if it may be active.
    """
    if status["active_site"] is None and major_of(folder) is not None and not (folder / "standby.signal").exists():
        raise Unavailable(
            f"{folder} holds a primary, and the active site is unknown: {status['sites_trouble']}",
            hint="start again when two stores answer",
        )
    if status["active_site"] != site:
        return False
    if (found := check_primary_folder(folder)) is not FolderContents.DATABASE:
        raise Refused(
            f"the active site is {site}, and {folder} holds {found.value}",
            hint="start with --stores-only, and recover into that folder (docs/howto/recover-step-by-step.md)",
        )
    return True


def wants_recovery(
    found: FolderContents, folder: Path, status: Mapping[str, Any], *, site: str, requested: bool
) -> bool:
    """Whether to recover into ``folder``, which holds no complete database. ``status``: the output of `status --json`.

    Raises Refused if a recovery is needed but was not requested, if there is nothing to recover from, or if the system
    runs at another site. Raises Unavailable if the stores do not answer.
    """
    here = f"{folder} holds {found.value}"
    if status["trouble"]:
        raise Unavailable(f"{here}, and the stores cannot be read: {status['trouble']}", hint=_WHEN_KNOWN)
    if status["sites_trouble"]:
        raise Unavailable(f"{here}, and the active site is unknown: {status['sites_trouble']}", hint=_WHEN_KNOWN)
    # Each of these shows that a database existed. This is the first start only if all of them are empty.
    if not any(status[each] for each in ("log", "snapshots", "damaged", "leader")):
        return _first_start(found, folder, requested=requested)
    if status["active_site"] != site:
        raise Refused(
            f"{here}, and the system runs at site {status['active_site']}",
            hint=f"fail back to this site (docs/howto/fail-over.md#fail-back): "
            f"threefold standby --site {shlex.quote(site)} --rebuild, and then threefold failback",
        )
    if status["log"] is None or not status["snapshots"]:
        lack = "no log" if status["log"] is None else "no readable snapshot" if status["damaged"] else "no snapshot"
        raise Refused(
            f"{here}, and the stores hold an incomplete database, with {lack}: it cannot be recovered",
            hint="start with a new folder and new stores: threefold init DIR",
        )
    if not requested:
        raise Refused(
            f"{here}, and the stores hold the database",
            hint="recover it, up to the last change that was saved: "
            f"threefold up {shlex.quote(str(folder.parent))} --recover",
        )
    return True


def history_option() -> list[str]:
    """Return the option of `threefold recover` for the history that THREEFOLD_HISTORY names, if that is set."""
    number = os.environ.get("THREEFOLD_HISTORY")
    return [f"--history={number}"] if number else []


def with_history_steps(error: Refused, home: Home) -> Refused:
    """Say how `up` is told the history, in a refusal of `threefold recover` that asks for one."""
    if error.option != "--history":
        return error
    steps = ["choose the one with the real work, and put THREEFOLD_HISTORY=NUMBER before the same command:"]
    steps += error.hint.splitlines()[1:]
    if home.settings.files:
        steps.append("to get its files too, first move the application's present files away")
    return Refused(error.message, hint="\n".join(steps))


def _first_start(found: FolderContents, folder: Path, *, requested: bool) -> bool:
    """Return False: a new database is created. Raises Refused if a recovery was requested or had begun."""
    if found is FolderContents.UNFINISHED:
        hint = f"check that these are the right stores; to create a new database: rm -r {shlex.quote(str(folder))}"
    elif requested:
        hint = "check that these are the right stores; without --recover, a new database is created"
    else:
        return False
    raise Refused(f"the stores hold no database to recover into {folder}", hint=hint)
