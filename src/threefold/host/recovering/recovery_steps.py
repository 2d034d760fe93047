"""Takes the steps of `threefold recover`: restores the database and its files from the stores, and can start it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol

from threefold.host.init.from_stores.successor import (
    has_source,
    mark_recovered,
    point_at_recovered,
    replace_settings,
    replace_switch,
)
from threefold.host.recovering.files_step import FilesOutcome, files_recovery, hold_sets
from threefold.host.recovering.patroni_bootstrap import private_server
from threefold.host.recovering.recovery_order import RecoveryOrder
from threefold.host.recovering.repeated_recovery import RepeatedRecovery, check_continuation
from threefold.host.recovering.start_at_boot import Boot, check_place, present_boot, run_earlier_server, start_at_boot
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.output.notes import Detail, Lack, Omission
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.components import Components, journal_of
from threefold.recover.attack.later_erasures import save_later_erasures
from threefold.recover.before.first_questions import protected_server
from threefold.recover.before.rolled_back import without_rolled_back
from threefold.recover.before.takeover_checks import refuse_during_switch, refuse_unless_lost
from threefold.recover.files.files_losses import damage_doubts, losses_of
from threefold.recover.files.files_request import only_files_remain
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import Marker, editing_marker, read_marker
from threefold.recover.folder.running_mark import present, system_id
from threefold.recover.machine.first_checks import keep_used_database, sole_recovery
from threefold.recover.plan.log_histories import HistoryChoice, WantedHistory
from threefold.recover.plan.recovery_log import only_store
from threefold.recover.point.history_question import UndecidedHistories
from threefold.recover.point.stored_histories import has_history, interrupted_choice
from threefold.recover.point.verdict import Verdict
from threefold.recover.recording_progress import RecordingProgress
from threefold.recover.recovery import recover as recover_now
from threefold.recover.request import RecoveryRequest, RecoveryResult, StartOptions
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import load
from threefold.settings.sections.toml_tables import with_key
from threefold.settings.stored_settings import read_newest


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryOutcome:
    """What a run has achieved so far.

    ``database`` is the folder's marker if an earlier run has recovered it. ``boot`` is None if the server does not take
    the old one's place.
    """

    database: RecoveryResult | Marker
    boot: Boot | None
    files: FilesOutcome
    verdict: Verdict  # on the database and the files together
    superuser: str  # for the command that protects the database again
    reused: bool = False  # it has replaced a database


class RecoveryDialogue(Protocol):
    """What the steps need from the verb."""

    def warn(self, text: str) -> None:
        """Show a warning."""

    def progress(self) -> AbstractContextManager[Progress]:
        """Show the progress of the work within the block."""

    async def choose_history(self, question: UndecidedHistories) -> HistoryChoice:
        """Ask which history is to be restored. Raises ``question`` if no person can answer."""

    def announce(self, outcome: RecoveryOutcome) -> None:
        """Say whether the application can start, although files follow."""

    def report(self, outcome: RecoveryOutcome) -> None:
        """Show the result, with the user's next steps."""

    def report_files(self, files: FilesOutcome) -> None:
        """Name the restored files, without inviting the user to work with the database."""


async def take_recovery_steps(
    order: RecoveryOrder, opening: AbstractAsyncContextManager[Components], dialogue: RecoveryDialogue
) -> None:
    """Recover the database and its files, or only the files if an earlier run has completed the database."""
    keep_large_blocks()
    if order.database.files and order.settings.files:
        keep_used_database(order.folder, str(order.database.target), SystemClock().now())
    if _continues_with_files(order):
        await _continue_files(order, opening, dialogue)
    else:
        await _recover_all(order, opening, dialogue)


def _judged(order: RecoveryOrder, of_database: Verdict, files: FilesOutcome, notes: Sequence[str]) -> Verdict:
    """Complete the database's verdict with the files, the ``notes`` of their restore, and what the order leaves out."""
    known = [*notes, *damage_doubts(files.sets, is_latest=order.is_latest)]
    for found in files.sets:
        known += losses_of(found)
    if files.error:
        known.append(Lack("the files are not recovered"))
    if order.database.databases:
        known.append(Omission("the other databases are left out"))
    elif order.settings.files and not order.database.files:
        known.append(Omission("the files are left out"))
    if order.is_latest and (as_of := order.settings.system.as_of):
        known.append(
            Omission(f"the stores were read as they were at {iso_milliseconds(as_of)}, so later work is left out")
        )
    return of_database.knowing(known)


def _keep_verdict(folder: Path, verdict: Verdict) -> None:
    """Save the last word on a finished recovery, which a repeated command prints again."""
    with disk_errors(folder):
        if read_marker(folder).files is None:  # otherwise the next run judges the files anew
            with editing_marker(folder) as marker:
                marker.verdict = verdict.saved()


def _continues_with_files(order: RecoveryOrder) -> bool:
    """Decide whether the folder has the wanted database already, so that only its files are left."""
    wanted = order.database
    if not wanted.files:
        return False
    has_database = only_files_remain(wanted.into, wanted.target, reuse=wanted.reuse, stores_as_of=wanted.stores_as_of)
    return has_database and has_history(wanted.into, order.history)


async def _recover_all(
    order: RecoveryOrder, opening: AbstractAsyncContextManager[Components], dialogue: RecoveryDialogue
) -> None:
    """Recover the database, make its server start at boot, restore the files, and report the result."""
    folder = order.folder
    only = order.database.only
    reused = order.database.reuse and _has_database(folder)
    check_place(order, dialogue.warn)

    # The sets of files and the superuser's name are read in the background, while the database is recovered.
    async with (
        opening as opened,
        without_rolled_back(opened, only, is_latest=order.is_latest) as (parts, store_notes),
        _reading_superuser(parts, only) as superuser,
        files_recovery(parts, order.files, only, superuser, later=order.files_later) as recover_files,
    ):
        if order.only_if_lost:
            await refuse_during_switch(parts, folder)
        with (
            sole_recovery(folder) as lock_folder,
            dialogue.progress() as progress,
            _marked_as_running(parts, dialogue) as announce,
            _server_options(order, parts) as start,
        ):
            # The database.
            request = replace(order.database, start=start, lock_folder=lock_folder, notes=store_notes)
            recovery = await _recover_database(order, request, parts, dialogue, progress)
            if recovery.promoted and not order.database.databases:
                parts.recorder.recovered(sum(recovery.seconds.values()), recovery.bytes_fetched)

            await _keep_later_erasures(parts, dialogue.warn)

            # Its server takes the old one's place, unless it is an isolated copy.
            if not recovery.connections.isolated:
                _record_as_of(order, dialogue.warn)
            if recovery.server and not recovery.connections.isolated:
                await _point_settings_at(order, parts, progress)
            boot = await start_at_boot(order, recovery, parts.clock, progress, reused=reused)
            recorded = RecordingProgress(progress, parts.clock)

            def outcome(files: FilesOutcome) -> RecoveryOutcome:
                verdict = _judged(order, recovery.verdict, files, recorded.notes)
                return RecoveryOutcome(
                    database=recovery, boot=boot, files=files, verdict=verdict, superuser=superuser(), reused=reused
                )

            # The files. With --files-later, the outcome is announced as soon as the application can start.
            files = FilesOutcome()
            if order.database.files:
                files = await recover_files(recorded, lambda so_far: announce(outcome(so_far)))
                _keep_verdict(folder, outcome(files).verdict)

    dialogue.report(outcome(files))
    files.raise_failure()  # only now, so that the user learns that the database is recovered


async def _recover_database(
    order: RecoveryOrder, request: RecoveryRequest, parts: Components, dialogue: RecoveryDialogue, progress: Progress
) -> RecoveryResult:
    """Recover the history that the order, an interrupted recovery or the person at the terminal names.

    The recovery begins again after an answer, because the log may have gone on while the person thought.
    """
    request = replace(
        request,
        find_binaries=parts.binaries,
        protected=protected_server(parts, follows_source=has_source(order.settings, order.config)),
        last_check=partial(refuse_unless_lost, parts, order.folder) if order.only_if_lost else None,
    )
    if request.files:
        request = replace(request, before_successor=partial(hold_sets, order.settings, dialogue.warn, order.folder))

    answer = interrupted_choice(order.folder)
    while True:
        chosen = replace(request, history=WantedHistory(order.history, answer))
        try:
            return await recover_now(
                chosen, stores=parts.stores, keyring=parts.keyring, clock=parts.clock, progress=progress
            )
        except UndecidedHistories as question:
            answer = await dialogue.choose_history(question)


async def _continue_files(
    order: RecoveryOrder, opening: AbstractAsyncContextManager[Components], dialogue: RecoveryDialogue
) -> None:
    """Finish the files of an earlier run. Raises Refused afterwards if that recovery may be outdated."""
    folder = order.folder.absolute()
    async with (
        opening as opened,
        without_rolled_back(opened, order.database.only, is_latest=False) as (parts, store_notes),
    ):
        for note in store_notes:
            dialogue.warn(note)
        with sole_recovery(folder):
            with disk_errors(folder):
                continuation = await check_continuation(order, parts, dialogue.warn)
            if order.resumes_server and not continuation.problem:
                await _resume_server(order, parts, dialogue)
            files = await _restore_remaining(order, parts, continuation, dialogue)
    files.raise_failure()
    if continuation.problem:
        raise continuation.problem


async def resume_finished(
    order: RecoveryOrder,
    opening: AbstractAsyncContextManager[Components],
    dialogue: RecoveryDialogue,
    superuser: str,
    *,
    checks: bool,
) -> None:
    """Let the server of a finished recovery work, and report it. With ``checks``, raise Refused if it is outdated."""
    folder = order.folder.absolute()
    async with opening as parts:
        if checks and (problem := (await check_continuation(order, parts, lambda _: None)).problem):
            raise problem
        await _resume_server(order, parts, dialogue)
    boot = present_boot(order, folder)
    marker = read_marker(folder)
    verdict = Verdict.of_earlier_run(marker.verdict)
    dialogue.report(
        RecoveryOutcome(database=marker, boot=boot, files=FilesOutcome(), verdict=verdict, superuser=superuser)
    )


async def _resume_server(order: RecoveryOrder, parts: Components, dialogue: RecoveryDialogue) -> None:
    """Take the steps between the database and its files again, because an earlier run may have ended before them."""
    with dialogue.progress() as progress:
        await run_earlier_server(order, parts, progress.note)
        await _point_settings_at(order, parts, progress)


async def _restore_remaining(
    order: RecoveryOrder, parts: Components, continuation: RepeatedRecovery, dialogue: RecoveryDialogue
) -> FilesOutcome:
    """Restore the files that an earlier run has left, and report the result.

    For an unused and outdated recovery, this raises Refused instead: the result would invite the user to work with it.
    """
    folder = order.folder.absolute()
    only = order.database.only
    earlier = read_marker(folder)
    async with (
        _reading_superuser(parts, only) as superuser,
        files_recovery(parts, order.files, only, superuser, later=order.files_later) as recover_files,
    ):

        def outcome(files: FilesOutcome) -> RecoveryOutcome:
            boot = present_boot(order, folder) if order.database.production else None
            verdict = _judged(order, Verdict.of_earlier_run(earlier.verdict), files, recorded.notes)
            return RecoveryOutcome(database=earlier, boot=boot, files=files, verdict=verdict, superuser=superuser())

        with dialogue.progress() as progress, _marked_as_running(parts, dialogue) as announce:
            recorded = RecordingProgress(progress, parts.clock)

            def on_start(so_far: FilesOutcome) -> None:
                if not continuation.advice_to_replace():
                    announce(outcome(so_far))

            progress.note(f"{folder} contains a recovery whose files are unfinished: continuing with them")
            files = await recover_files(recorded, on_start)
            _keep_verdict(folder, outcome(files).verdict)

    if advice := continuation.advice_to_replace(files.sets):
        dialogue.report_files(files)
        raise advice
    dialogue.report(outcome(files))
    return files


@contextmanager
def _marked_as_running(parts: Components, dialogue: RecoveryDialogue) -> Iterator[Callable[[RecoveryOutcome], None]]:
    """Show the mark of a running recovery, and yield the function that removes it early and announces an outcome.

    While the mark is present, a drill on this machine gives way, and `threefold up` waits.
    """
    with ExitStack() as mark:
        mark.enter_context(present("recover", system_id(parts)))

        def announce(outcome: RecoveryOutcome) -> None:
            mark.close()
            dialogue.announce(outcome)

        yield announce


@asynccontextmanager
async def _reading_superuser(parts: Components, only: str | None) -> AsyncIterator[Callable[[], str]]:
    """Ask each store in the background, and yield a function that returns the name without waiting."""
    name = "postgres"

    async def ask(store: str) -> None:
        nonlocal name
        with suppress(ThreefoldError):
            found = await read_newest(only_store(parts.stores, store), parts.keyring, parts.settings.system.name)
            if found.settings and found.settings.superuser:
                name = found.settings.superuser

    stores = only_store(parts.stores, only) if deployment_of(parts.settings).up_protects_existing_database else {}
    tasks = [asyncio.create_task(ask(each)) for each in stores]
    try:
        yield lambda: name
    finally:
        await cancel_and_wait(*tasks)


def _server_options(order: RecoveryOrder, parts: Components) -> AbstractContextManager[StartOptions | None]:
    """Return the context that yields how PostgreSQL is started, or None if it is not."""
    if order.for_patroni:
        return private_server(parts.binaries, order.overrides)
    if order.start:
        return nullcontext(StartOptions(parts.binaries, order.port, settings=order.overrides))
    return nullcontext(None)


async def _keep_later_erasures(parts: Components, warn: Callable[[str], None]) -> None:
    """Tell the CRM whom to hide after a recovery as of a time before an attack."""
    if as_of := parts.settings.system.as_of:
        with disk_errors(parts.settings.folder):
            if unread := await save_later_erasures(parts, as_of):
                warn(f"cannot read {plural(unread, 'erasure')} of the CRM's ledger; erase those people again")


def _record_as_of(order: RecoveryOrder, warn: Callable[[str], None]) -> None:
    """Write the time of --as-of into the settings, so that `up` does not go on with their keys. Raises BadInput."""
    as_of = order.settings.system.as_of
    if not order.has_as_of_option or as_of is None:
        return
    recorded = load(order.config).system.as_of
    text = order.config.read_text(encoding="utf-8")
    replace_settings(order.config, with_key(text, "system", "as_of", iso_milliseconds(as_of)))
    if recorded is None or as_of < recorded:
        warn(
            f"{order.config} can have settings from after that time, which `init --after-attack` takes over. Check "
            "them, or make a folder with `threefold init DIR --from-stores --as-of`"
        )


async def _point_settings_at(order: RecoveryOrder, parts: Components, progress: Progress) -> None:
    """Make the settings name the recovered server, and the last fail-over that it replaces."""
    dsn = point_at_recovered(order.settings, order.config, order.folder)
    if not dsn:
        if deployment_of(order.settings).up_has_started:
            mark_recovered(order.settings)
        return
    progress.note(Detail(f"[system] dsn now names the recovered server: {dsn}"))
    if order.database.only:
        return  # the journal of switches needs two stores
    journal = journal_of(parts)
    try:
        active = (await journal.read()).active(journal.primary_site)
        replace_switch(order.settings, order.config, active.made_active, active.site)
    except ThreefoldError as error:
        progress.note(f"the settings may not know the last fail-over: {error.message}")


def _has_database(folder: Path) -> bool:
    """Decide whether the folder has a database that --reuse replaces, or has begun to replace."""
    with suppress(OSError):  # the recovery reports it
        marker = read_marker(folder)
        if marker.is_unfinished:
            return marker.reused is not None
        return (folder / "PG_VERSION").exists()
    return False
