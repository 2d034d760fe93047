"""`threefold recover`: restores the database and its files from the stores, and can start it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from threefold.cli.recover.arguments import Arguments, parse_arguments
from threefold.cli.recover.brief import brief
from threefold.cli.recover.final_report import UNCONFIRMED_UPLOADS, recovery_report
from threefold.cli.recover.history_prompt import recover_chosen
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.recover.protection_steps import reading_superuser
from threefold.cli.recover.recovered_files import EarlyStart, FilesOutcome, files_recovery, hold_sets
from threefold.host.init.from_stores.successor import (
    has_source,
    mark_recovered,
    point_at_recovered,
    replace_settings,
    replace_switch,
)
from threefold.host.recovering.patroni_bootstrap import private_server
from threefold.host.recovering.repeated_recovery import continue_files
from threefold.host.recovering.start_at_boot import check_place, start_at_boot
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.output.notes import Detail
from threefold.kernel.output.progress import Progress
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.protect.components import Components, journal_of
from threefold.recover.before.first_questions import protected_server
from threefold.recover.before.rolled_back import without_rolled_back
from threefold.recover.before.takeover_checks import refuse_during_switch, refuse_unless_lost
from threefold.recover.files.files_request import only_files_remain
from threefold.recover.folder.marker import read_marker
from threefold.recover.folder.system_id import system_id
from threefold.recover.machine.first_checks import keep_used_database, sole_recovery
from threefold.recover.plan.targets import Latest
from threefold.recover.point.stored_histories import has_history
from threefold.recover.recovery import recover as recover_now
from threefold.recover.request import RecoveryRequest, StartOptions
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.sections import load
from threefold.settings.sections.toml_tables import with_key


async def recover(given: RecoverOptions) -> None:
    """Recover the database and its files, or only the files if an earlier run has completed the database."""
    arguments = parse_arguments(given)
    keep_large_blocks()
    if arguments.with_files and given.settings.files:
        keep_used_database(arguments.folder, str(arguments.target), SystemClock().now())
    if _continues_with_files(given, arguments):
        await continue_files(given, arguments.files)
    else:
        await _recover_all(given, arguments)


def _continues_with_files(given: RecoverOptions, arguments: Arguments) -> bool:
    """Decide whether the folder has the wanted database already, so that only its files are left."""
    if not arguments.with_files:
        return False
    folder = arguments.folder
    has_database = only_files_remain(folder, arguments.target, reuse=given.reuse, stores_as_of=_stores_as_of(given))
    return has_database and has_history(folder, given.history)


def _stores_as_of(given: RecoverOptions) -> str:
    as_of = given.settings.system.as_of
    return iso_milliseconds(as_of) if as_of else ""


async def _recover_all(given: RecoverOptions, arguments: Arguments) -> None:
    """Recover the database, make its server start at boot, restore the files, and print the result."""
    folder = arguments.folder
    is_latest = isinstance(arguments.target, Latest)
    reused = given.reuse and _has_database(folder)
    check_place(given, folder)

    # The sets of files and the superuser's name are read in the background, while the database is recovered.
    async with (
        given.open("recover") as opened,
        without_rolled_back(opened, given.from_store, is_latest=is_latest) as (parts, store_notes),
        files_recovery(parts, arguments.files, given.from_store, later=given.files_later) as recover_files,
        reading_superuser(parts, given.from_store) as superuser,
    ):
        if given.only_if_lost:
            await refuse_during_switch(parts, folder)
        with (
            sole_recovery(folder) as lock_folder,
            given.output.progress() as display,
            brief(display, given.output) as progress,
            EarlyStart(given, system_id(parts), display) as early,
            _server_options(given, parts, arguments.overrides) as start,
        ):
            # The database.
            request = replace(_request(given, arguments, parts, start, lock_folder), notes=store_notes)
            run = partial(recover_now, stores=parts.stores, keyring=parts.keyring, clock=parts.clock, progress=progress)
            recovery = await recover_chosen(run, request, given, display)
            if recovery.promoted and not given.only:
                parts.recorder.recovered(sum(recovery.seconds.values()), recovery.bytes_fetched)

            # Its server takes the old one's place, unless it is an isolated copy.
            if not recovery.connections.isolated:
                _record_as_of(given)
            if recovery.server and not recovery.connections.isolated:
                await _point_settings_at(given, parts, folder, progress)
            boot = await start_at_boot(given, recovery, parts.clock, progress, reused=reused)

            # The files. With --files-later, the report is printed as soon as the application can start.
            report = partial(recovery_report, given, recovery, superuser, boot=boot, is_latest=is_latest, reused=reused)
            files = FilesOutcome()
            if arguments.with_files:
                files = await recover_files(progress, partial(early.announce, report))

    if files.sets and is_latest:
        given.output.detail(UNCONFIRMED_UPLOADS)
    early.print_result(report, files)
    files.raise_failure()  # only now, so that the user learns that the database is recovered


def _request(
    given: RecoverOptions,
    arguments: Arguments,
    parts: Components,
    start: StartOptions | None,
    lock_folder: Callable[[], None],
) -> RecoveryRequest:
    """Translate the options into the request for the engine."""
    folder = arguments.folder
    request = RecoveryRequest(
        target=arguments.target,
        into=folder,
        only=given.from_store,
        snapshot=given.snapshot,
        tablespaces=arguments.tablespaces,
        wal_dir=given.wal_dir,
        reuse=given.reuse,
        accept_loss=given.accept_loss,
        lock_folder=lock_folder,
        start=start,
        find_binaries=parts.binaries,
        protected=protected_server(parts, follows_source=has_source(given.settings, given.config)),
        production=given.production,
        isolated=given.isolated or bool(given.only),
        databases=given.only or (),
        last_check=partial(refuse_unless_lost, parts, folder) if given.only_if_lost else None,
        stores_as_of=_stores_as_of(given),
        files=arguments.with_files,
        open_anyway=given.open_anyway,
        for_other_machine=given.for_other_machine,
    )
    if not arguments.with_files:
        return request
    return replace(request, before_successor=partial(hold_sets, given.settings, given.output.warn, folder))


def _server_options(
    given: RecoverOptions, parts: Components, overrides: dict[str, str]
) -> AbstractContextManager[StartOptions | None]:
    """Return the context that yields how PostgreSQL is started, or None if it is not."""
    if given.datadir is not None:
        return private_server(parts.binaries, overrides)
    if given.start:
        return nullcontext(StartOptions(parts.binaries, given.port, settings=overrides))
    return nullcontext(None)


def _record_as_of(given: RecoverOptions) -> None:
    """Write the time of --as-of into the settings, so that `up` does not go on with their keys. Raises BadInput."""
    as_of = given.settings.system.as_of
    if given.as_of is None or as_of is None:
        return
    recorded = load(given.config).system.as_of
    text = given.config.read_text(encoding="utf-8")
    replace_settings(given.config, with_key(text, "system", "as_of", iso_milliseconds(as_of)))
    if recorded is None or as_of < recorded:
        given.output.warn(
            f"{given.config} can have settings from after that time, which `init --after-attack` takes over. Check "
            "them, or make a folder with `threefold init DIR --from-stores --as-of`"
        )


async def _point_settings_at(given: RecoverOptions, parts: Components, folder: Path, progress: Progress) -> None:
    """Make the settings name the recovered server, and the last fail-over that it replaces."""
    dsn = point_at_recovered(given.settings, given.config, folder)
    if not dsn:
        if deployment_of(given.settings).up_has_started:
            mark_recovered(given.settings)
        return
    progress.note(Detail(f"[system] dsn now names the recovered server: {dsn}"))
    if given.from_store:
        return  # the journal of switches needs two stores
    journal = journal_of(parts)
    try:
        active = (await journal.read()).active(journal.primary_site)
        replace_switch(given.settings, given.config, active.made_active, active.site)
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
