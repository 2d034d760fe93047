"""`threefold recover` in a folder whose database is complete: restores the files that an earlier run has left."""

from __future__ import annotations

from functools import partial

from threefold.cli.recover.brief import brief
from threefold.cli.recover.continuation import Continuation, check_continuation
from threefold.cli.recover.early_start import EarlyStart
from threefold.cli.recover.files import FilesOutcome, files_recovery
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.recover.report import files_report, without_markup
from threefold.cli.recover.result import earlier_run_lines
from threefold.cli.recover.superuser import reading_superuser
from threefold.features.drill.drill_identity import system_id
from threefold.recover.before.rolled_back import without_rolled_back
from threefold.recover.files.file_sets import FilesRequest
from threefold.recover.folder.marker import read_marker
from threefold.recover.folder.writing import disk_errors
from threefold.recover.machine.first_checks import sole_recovery
from threefold.settings.components import Components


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
    given: RecoverOptions, parts: Components, wanted: FilesRequest, continuation: Continuation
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
