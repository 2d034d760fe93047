"""Decides how `threefold recover` goes on in a folder whose database is complete, and whose files are not."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from threefold.assembly.bootstrap.components import Components
from threefold.cli.recover.options import RecoverOptions
from threefold.engine.recover.folder.destination import read_marker
from threefold.engine.recover.plan.log import only_store, open_quorum_log
from threefold.engine.recover.plan.targets import Latest, parse_target
from threefold.engine.recover.point.kept_history import saved_choice
from threefold.engine.recover.reuse.outdated import (
    Advance,
    advance_since,
    begin_again,
    has_committed,
    recovered_moment,
    writes_log,
)
from threefold.kernel.errors import Damaged, NotFound, Refused, Unavailable
from threefold.postgres.binaries import major_of
from threefold.postgres.server.postmaster import postmaster_of
from threefold.postgres.server.process import Server

_HINT: Final = "for the latest commit, recover into a new folder; or stop this database, and add --reuse"


@dataclass(frozen=True, slots=True)
class Continuation:
    """The decision to keep the database, and to continue with its files.

    ``is_unused`` says that no new row can refer to a restored file. ``outdated`` is raised after the files.
    """

    is_unused: bool = False
    outdated: Refused | None = None


async def choose_continuation(given: RecoverOptions, parts: Components, folder: Path) -> Continuation | None:
    """Compare the folder with the log. Returns None if it was outdated, and is now ready to be recovered again."""
    try:
        advance, segment_size = await _read_advance(given, parts, folder)
    except (Damaged, NotFound, Unavailable) as error:  # the files may be readable
        unknown = f"cannot check that the database in {folder} still has the latest commit: {error.message}"
        is_latest = isinstance(parse_target(given.to), Latest)
        return Continuation(outdated=Refused(unknown, hint=_HINT) if is_latest else None)
    if advance is Advance.OWN:
        return Continuation()
    is_copy = bool((read_marker(folder) or {}).get("isolated")) and not given.production
    is_unused = not await asyncio.to_thread(has_committed, folder, segment_size)
    # A successor needs all WAL to continue the log.
    is_behind = advance is Advance.COMMITS or (advance is Advance.WAL and not is_copy)
    if is_behind and is_unused and _can_recover_again(given, folder):
        if await _stop_unused(given, parts, folder, segment_size):
            given.output.note(f"the log has gone on since the database in {folder} was recovered: recovering it again")
            begin_again(folder)
            return None
        is_unused = False
    if advance is not Advance.COMMITS:
        return Continuation(is_unused)
    lacks = f"the database in {folder} lacks the latest commits: the log has gone on since it was recovered"
    given.output.warn(lacks)
    return Continuation(is_unused, None if is_copy else Refused(lacks, hint=_HINT))


async def _read_advance(given: RecoverOptions, parts: Components, folder: Path) -> tuple[Advance, int]:
    """Return what the log has gained that the target asks for, and the size of its WAL segments."""
    stores = only_store(parts.stores, given.from_store)
    log = await open_quorum_log(stores, parts.keyring, parts.clock, lambda _: None)
    size = log.extent.segment_size
    if writes_log(folder, log.extent):
        return Advance.OWN, size
    if not isinstance(parse_target(given.to), Latest):
        return Advance.NOTHING, size
    history = saved_choice(folder)
    if given.snapshot or (history and not history.is_newest):  # the user has chosen a part of the log
        part = recovered_moment(folder).part
        log = await open_quorum_log(stores, parts.keyring, parts.clock, lambda _: None, part=part)
    return await advance_since(folder, log), size


def _can_recover_again(given: RecoverOptions, folder: Path) -> bool:
    """Decide whether the command has the options to leave the database as the first run did."""
    needs_reuse = (read_marker(folder) or {})["files"].get("reuse")
    return (given.reuse or not needs_reuse) and (given.start or not postmaster_of(folder))


async def _stop_unused(given: RecoverOptions, parts: Components, folder: Path, segment_size: int) -> bool:
    """Stop the server that the first run has started, and return whether it still has committed nothing."""
    if not postmaster_of(folder):
        return True
    await Server(parts.binaries(major_of(folder) or 0), folder, given.port).stop("fast", timeout=math.inf)
    if not await asyncio.to_thread(has_committed, folder, segment_size):
        return True
    given.output.warn(f"a client committed while PostgreSQL in {folder} was being stopped: its database is kept")
    return False
