"""`threefold recover` in a folder whose database is complete: restores the files that an earlier run has left.

That database is never stopped or replaced here. If it is outdated, the user gets the command that replaces it.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path

from threefold.cli.recover.brief import brief
from threefold.cli.recover.final_report import earlier_run_lines, files_report, without_markup
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.recover.protection_steps import reading_superuser
from threefold.cli.recover.recovered_files import EarlyStart, FilesOutcome, files_recovery
from threefold.kernel.errors import Damaged, NotFound, Refused, Unavailable
from threefold.protect.components import Components
from threefold.recover.before.rolled_back import without_rolled_back
from threefold.recover.files.files_request import FilesRequest, RecoveredSet
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import read_marker
from threefold.recover.folder.system_id import system_id
from threefold.recover.machine.first_checks import sole_recovery
from threefold.recover.plan.recovery_log import only_store, open_quorum_log
from threefold.recover.plan.targets import Latest, parse_target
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


async def check_continuation(given: RecoverOptions, parts: Components, folder: Path) -> RepeatedRecovery:
    """Compare the folder's database with the log, and warn if it lacks commits."""
    stores = only_store(parts.stores, given.from_store)
    moment = recovered_moment(folder)
    history = saved_choice(folder)
    is_latest = isinstance(parse_target(given.to), Latest) and not (history and history.ends_at_fork)
    try:
        log = await open_quorum_log(stores, parts.keyring, parts.clock, lambda _: None)
        if writes_log(folder, log.extent):
            return RepeatedRecovery()
        if given.snapshot or (history and not history.is_newest):  # the user has chosen a part of the log
            log = await open_quorum_log(stores, parts.keyring, parts.clock, lambda _: None, part=moment.part)
        is_outdated = is_latest and await has_gone_on(log, moment)
    except (Damaged, NotFound, Unavailable) as error:  # the files may be readable
        unknown = f"cannot check that the database in {folder} still has the latest commit: {error.message}"
        hint = "keep this database, and check the stores: threefold verify"
        return RepeatedRecovery(Refused(unknown, hint=hint) if is_latest else None)
    is_used = await asyncio.to_thread(has_committed, folder, log.extent.segment_size)
    hint = "" if is_used else reuse_hint(sys.argv[1:], folder)
    if not is_outdated:
        return RepeatedRecovery(None, hint)
    lacks = f"the database in {folder} lacks the latest commits: the log has gone on since it was recovered"
    given.output.warn(lacks)
    if read_marker(folder).isolated and not given.production:
        return RepeatedRecovery()
    keep = "it may have commits of its own: keep it, and recover the latest state into a new folder"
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


async def continue_files(given: RecoverOptions, wanted: FilesRequest) -> None:
    """Finish the files of an earlier run. Raises Refused afterwards if that recovery may be outdated."""
    folder = wanted.data_dir.absolute()
    async with (
        given.open("recover") as opened,
        without_rolled_back(opened, given.from_store, is_latest=False) as (parts, store_notes),
    ):
        for note in store_notes:
            given.output.warn(note)
        with sole_recovery(folder):
            with disk_errors(folder):
                continuation = await check_continuation(given, parts, folder)
            files = await _restore_remaining(given, parts, wanted, continuation)
    files.raise_failure()
    if continuation.problem:
        raise continuation.problem


async def _restore_remaining(
    given: RecoverOptions, parts: Components, wanted: FilesRequest, continuation: RepeatedRecovery
) -> FilesOutcome:
    """Restore the files that an earlier run has left, and print the result.

    For an unused and outdated recovery, this raises Refused instead: the result would invite the user to work with it.
    """
    folder = wanted.data_dir.absolute()
    earlier = earlier_run_lines(read_marker(folder))
    async with (
        files_recovery(parts, wanted, given.from_store, later=given.files_later) as recover_files,
        reading_superuser(parts, given.from_store) as superuser,
    ):
        report = partial(files_report, given, folder, earlier, superuser)
        with (
            given.output.progress() as display,
            brief(display, given.output) as progress,
            EarlyStart(given, system_id(parts), display) as early,
        ):
            progress.note(f"{folder} contains a recovery whose files are unfinished: continuing with them")
            announce = (lambda _: None) if continuation.advice_to_replace() else partial(early.announce, report)
            files = await recover_files(progress, announce)
    if advice := continuation.advice_to_replace(files.sets):
        for line in without_markup(files.lines()):
            given.output.note(line)
        if files.error:
            given.output.warn(f"the files are not recovered: {files.error.message}")
        raise advice
    early.print_result(report, files)
    return files
