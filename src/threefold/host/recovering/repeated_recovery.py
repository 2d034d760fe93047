"""Checks a folder whose database an earlier run has completed, before its remaining files are restored.

That database is never stopped or replaced here. If it is outdated, the user gets the command that replaces it.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from threefold.host.recovering.recovery_order import RecoveryOrder
from threefold.kernel.errors import Damaged, NotFound, Refused, Unavailable
from threefold.protect.components import Components
from threefold.recover.files.files_request import RecoveredSet
from threefold.recover.folder.marker import read_marker
from threefold.recover.plan.recovery_log import only_store, open_quorum_log
from threefold.recover.point.stored_histories import saved_choice
from threefold.recover.reuse.outdated import has_committed, has_gone_on, recovered_moment, writes_log


@dataclass(frozen=True, slots=True)
class RepeatedRecovery:
    """What a repeated recovery has found out about its database.

    ``problem`` is raised after the files. ``reuse_hint`` says how to replace the database, and is empty unless that is
    known to have committed nothing.
    """

    problem: Refused | None = None
    reuse_hint: str = ""

    def advice_to_replace(self, sets: Sequence[RecoveredSet] = ()) -> Refused | None:
        """Return the error that takes the place of the result if an unused recovery is outdated, or None."""
        if not self.reuse_hint:
            return None
        if not self.problem and (names := ", ".join(each.name for each in sets if each.superseded)):
            return Refused(f"the stores have got newer files of {names} since the earlier run", hint=self.reuse_hint)
        return self.problem


async def check_continuation(order: RecoveryOrder, parts: Components, warn: Callable[[str], None]) -> RepeatedRecovery:
    """Compare the folder's database with the log, and warn if it lacks commits."""
    folder = order.folder.absolute()
    stores = only_store(parts.stores, order.database.only)
    moment = recovered_moment(folder)
    history = saved_choice(folder)
    is_latest = order.is_latest and not (history and history.ends_at_fork)
    try:
        log = await open_quorum_log(stores, parts.keyring, parts.clock, lambda _: None)
        if writes_log(folder, log.extent):
            return RepeatedRecovery()
        if order.database.snapshot or (history and not history.is_newest):  # the user has chosen a part of the log
            log = await open_quorum_log(stores, parts.keyring, parts.clock, lambda _: None, part=moment.part)
        is_outdated = is_latest and await has_gone_on(log, moment)
    except (Damaged, NotFound, Unavailable) as error:  # the files may be readable
        unknown = f"cannot check that the database in {folder} still has the latest save: {error.message}"
        hint = "keep this database, and check the stores: threefold verify"
        return RepeatedRecovery(Refused(unknown, hint=hint) if is_latest else None)
    is_used = await asyncio.to_thread(has_committed, folder, log.extent.segment_size)
    hint = "" if is_used else reuse_hint(order.command_line, folder)
    if not is_outdated:
        return RepeatedRecovery(None, hint)
    lacks = f"the database in {folder} lacks the latest saves: the log has gone on since it was recovered"
    warn(lacks)
    if read_marker(folder).isolated and not order.database.production:
        return RepeatedRecovery()
    keep = "it may have saves of its own: keep it, and recover the latest state into a new folder"
    return RepeatedRecovery(Refused(lacks, hint=hint or keep), hint)


def reuse_hint(arguments: Sequence[str], folder: Path) -> str:
    """Say how to replace the database: by the command with these arguments and --reuse.

    --wal-dir is left out, because pg_wal stays where it is. So is --accept-loss, which was meant for another database.
    """
    names = [each.partition("=")[0] for each in arguments]
    kept = []
    for before, each in pairwise(["", *arguments]):
        is_wal_dir = before == "--wal-dir"
        is_dropped = each.partition("=")[0] in {"--wal-dir", "--accept-loss", "--reuse"}
        if not (is_wal_dir or is_dropped):
            kept.append(each)
    if "--into" not in names and "--datadir" not in names:
        kept += ["--into", str(folder)]
    command = shlex.join(["threefold", *kept, "--reuse"])
    return f"recover into a new folder; or stop PostgreSQL in {folder} if it runs, and then: {command}"
