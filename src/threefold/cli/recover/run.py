"""`threefold recover`: restores the database and its files from the stores, and can start it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from rich.markup import escape

from threefold.assembly.bootstrap.components import Components, journal_of
from threefold.assembly.bootstrap.drill_identity import system_id
from threefold.cli.recover import managed
from threefold.cli.recover.admission import why_closed
from threefold.cli.recover.boot import Boot, check_place, present_boot, start_at_boot, start_of_copy
from threefold.cli.recover.bootstrap import private_server
from threefold.cli.recover.brief import brief
from threefold.cli.recover.continuation import Continuation, check_continuation
from threefold.cli.recover.early_start import EarlyStart, Report
from threefold.cli.recover.files import FilesOutcome, files_recovery, hold_sets
from threefold.cli.recover.histories import check_history, recover_chosen
from threefold.cli.recover.later import check_later, continuing_command
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.recover.protection_steps import protection_steps
from threefold.cli.recover.result import database_lines, details, earlier_run_lines, facts, loss_lines, successor_line
from threefold.cli.recover.superuser import reading_superuser
from threefold.cli.shared.terminal import Terminal
from threefold.engine.files.restoring.hold import on_lines
from threefold.engine.recover.files.file_sets import FilesRequest, Reuse, only_files_remain
from threefold.engine.recover.folder.marker import read_marker
from threefold.engine.recover.folder.writing import disk_errors
from threefold.engine.recover.machine.clusters import debian_clusters
from threefold.engine.recover.machine.first_checks import keep_used_database, sole_recovery
from threefold.engine.recover.plan.targets import Latest, parse_target
from threefold.engine.recover.point.kept_history import has_history
from threefold.engine.recover.request import RecoveryRequest, RecoveryResult, ServerOptions
from threefold.engine.recover.run import recover as recover_now
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.output.notes import Detail
from threefold.kernel.output.progress import Progress
from threefold.setup.from_stores.successor import has_source, is_recovered, point_at_recovered, replace_switch
from threefold.workflows.disaster.recovery import protected_server
from threefold.workflows.disaster.takeover_checks import refuse_during_switch, refuse_unless_lost

_UNCONFIRMED = (
    "an upload whose commit was still waiting at the end of the log can have a row without its file, or with an "
    "incomplete one; that commit was never confirmed by the stores"
)


def _check_only(given: RecoverOptions) -> None:
    if given.production or given.reuse or given.only_if_lost or given.datadir:
        raise BadInput(
            "cannot use --only with --production, --reuse, --only-if-lost or --datadir",
            hint="a server that replaces the old one needs all databases: remove --only",
        )
    if not given.start:
        raise BadInput(
            "cannot use --only without --start", hint="add --start: the other databases are dropped after the replay"
        )
    if not all(given.only or ()):
        raise BadInput("invalid --only: the name is empty", hint="name a database, for example --only shop")


def _check_exclusive_options(given: RecoverOptions) -> None:
    if given.only:
        _check_only(given)
    if given.files_later:
        check_later(given)
    if given.no_files and given.files_into:
        raise BadInput("--no-files and --files-into exclude each other", hint="remove one of them")
    if given.isolated and given.production:
        raise BadInput("--isolated and --production exclude each other", hint="remove one of them")
    if given.reuse and given.wal_dir:
        raise BadInput("--reuse and --wal-dir exclude each other", hint="remove --wal-dir: pg_wal stays where it is")
    if given.reuse and not (given.into or given.datadir):
        raise BadInput("--reuse requires --into", hint="name the stopped server's folder: --into DIR")
    if given.for_other_machine and (given.start or given.datadir):
        raise BadInput("--for-other-machine excludes --start and --datadir", hint="remove one of them")
    if given.open_anyway and not (given.start or given.datadir):
        raise BadInput("--open-anyway requires --start", hint="add --start: only that opens the database")
    if given.accept_loss and not given.reuse:
        raise BadInput(
            "--accept-loss requires --reuse", hint="remove it: a recovery into a new folder destroys nothing"
        )


async def recover(given: RecoverOptions) -> None:
    output = given.output
    target = parse_target(given.to)
    settings = given.settings
    folder, as_method = _folder(given), given.datadir is not None
    if given.setting and not (given.start or as_method):
        raise BadInput("--set requires --start", hint="add --start")
    if given.port != 5432 and not given.start:
        output.warn("--port applies only with --start: the folder keeps the old server's port")
    tablespace_folders = dict(_parse_tablespace(each) for each in given.tablespace or [])
    overrides = dict(_parse_setting(each) for each in given.setting or [])
    _check_exclusive_options(given)
    check_history(given)
    no_files = given.no_files or (bool(as_method or given.only) and not given.files_into)
    reuse = Reuse({each.name: each.exclude for each in settings.files}, settings.folder) if given.reuse else None
    wanted = FilesRequest(folder, given.files_into, given.production, reuse=reuse, owners=given.owners)
    wanted = replace(wanted, command=continuing_command(given, folder))
    wanted.check()
    keep_large_blocks()
    if settings.files and not no_files:
        keep_used_database(folder, str(target), SystemClock().now())
    if not no_files and only_files_remain(folder, target, reuse=given.reuse) and has_history(folder, given.history):
        await _continue_files(given, wanted)
        return
    reused = given.reuse and _has_database(folder)
    check_place(given, folder)
    async with (
        given.open("recover") as parts,
        files_recovery(parts, wanted, given.from_store, later=given.files_later) as recover_files,
        reading_superuser(parts, given.from_store) as superuser,
    ):
        if given.only_if_lost:
            await refuse_during_switch(parts, folder)
        with (
            sole_recovery(folder) as lock_folder,
            output.progress() as display,
            brief(display, output) as progress,
            EarlyStart(given, system_id(parts), display) as early,
            _server_options(given, parts, overrides) as start,
        ):
            request = RecoveryRequest(
                target=target,
                into=folder,
                only=given.from_store,
                snapshot=given.snapshot,
                tablespaces=tablespace_folders,
                wal_dir=given.wal_dir,
                reuse=given.reuse,
                accept_loss=given.accept_loss,
                lock_folder=lock_folder,
                start=start,
                find_binaries=parts.binaries,
                protected=protected_server(parts, follows_source=has_source(settings, given.config)),
                production=given.production,
                isolated=given.isolated or bool(given.only),
                databases=given.only or (),
                last_check=partial(refuse_unless_lost, parts, folder) if given.only_if_lost else None,
                files=not no_files,
                open_anyway=given.open_anyway,
                for_other_machine=given.for_other_machine,
            )
            if request.files:
                request = replace(request, before_successor=partial(hold_sets, settings, output.warn, folder))
            run = partial(recover_now, stores=parts.stores, keyring=parts.keyring, clock=parts.clock, progress=progress)
            recovery = await recover_chosen(run, request, given, display)
            if recovery.promoted and not given.only:
                parts.recorder.recovered(sum(recovery.seconds.values()), recovery.bytes_fetched)
            if recovery.server and not recovery.connections.isolated:
                await _point_settings_at(given, parts, folder, progress)
            boot = await start_at_boot(given, recovery, parts.clock, progress, reused=reused)
            report = partial(
                _report, given, recovery, superuser, boot=boot, is_latest=isinstance(target, Latest), reused=reused
            )
            files = FilesOutcome() if no_files else await recover_files(progress, partial(early.announce, report))
    if files.sets and isinstance(target, Latest):
        output.detail(_UNCONFIRMED)
    early.print_result(report, files)
    files.raise_failure()


def _report(
    given: RecoverOptions,
    recovery: RecoveryResult,
    superuser: Callable[[], str],
    files: FilesOutcome,
    *,
    boot: Boot | None,
    is_latest: bool,
    reused: bool,
) -> Report:
    settings, port = given.settings, given.port if given.start else None
    if files.sets:
        recovery = replace(recovery, seconds={**recovery.seconds, "files": files.seconds})
    if files.sets and is_latest:
        recovery = replace(recovery, notes=(*recovery.notes, _UNCONFIRMED))
    promote = f"The managed database's copy is read-only until: threefold source promote --port {port or 'PORT'}"
    has_other_rules = reused and boot and boot.unit and _has_rules_in_etc(recovery.into)
    closed = why_closed(recovery.into) if recovery.server and not has_other_rules else ""
    reload = f"kill -HUP $(head -1 {shlex.quote(str(recovery.into / 'postmaster.pid'))})"
    steps = [
        *([f"To admit clients, add a rule for them to pg_hba.conf, and reload:  {escape(reload)}"] if closed else []),
        *(boot.steps() if boot else []),
        *([] if recovery.connections.isolated else _successor_steps(given, recovery, files, superuser())),
        *managed.next_steps(recovery, settings, as_method=given.datadir is not None),
        *([promote] if has_source(settings, given.config) else []),
    ]
    if boot and boot.by == "systemd":  # the protection has to start at boot, too
        steps = [f"{each} --service" if re.search(r"--admin \S+$", each) else each for each in steps]
    return (
        {
            **facts(recovery),
            "admits_no_client": closed or None,
            "files": files.facts(),
            "boot": boot and boot.facts(),
            "next_steps": _plain(steps),
        },
        [
            *(details(recovery) if given.output.shows_details else []),
            "",
            *database_lines(recovery, port, closed=closed),
            *(boot.statements() if boot else start_of_copy(given, recovery)),
            *_index_lines(recovery),
            *(files.lines() or ["Files outside the database, such as attachments and keys, are not recovered."]),
            *loss_lines(recovery.verdict),
            *([] if recovery.connections.isolated else ["", successor_line(recovery, is_named=is_recovered(settings))]),
            *map(on_lines, steps),
        ],
    )


def _has_rules_in_etc(folder: Path) -> bool:
    """Decide whether a cluster of Debian runs this folder with the pg_hba.conf in /etc/postgresql."""
    return any(each.has_folder(folder) and not each.reads_data_folder for each in debian_clusters())


def _index_lines(recovery: RecoveryResult) -> list[str]:
    """List the rebuilt indexes and their faults."""
    if recovery.indexes is None:
        return []
    lines, rebuilt = [escape(each) for each in recovery.indexes.outcome()], len(recovery.indexes.rebuilt)
    return [*(f"{each}." for each in lines[:rebuilt]), *(f"[yellow]Warning:[/] {each}" for each in lines[rebuilt:])]


async def _point_settings_at(given: RecoverOptions, parts: Components, folder: Path, progress: Progress) -> None:
    dsn = point_at_recovered(given.settings, given.config, folder)
    if not dsn:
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
    """Whether the folder has a database that --reuse replaces, or has begun to replace."""
    with suppress(OSError):  # the recovery reports it
        marker = read_marker(folder)
        if marker.is_unfinished:
            return marker.reused is not None
        return (folder / "PG_VERSION").exists()
    return False


def _successor_steps(given: RecoverOptions, recovery: RecoveryResult, files: FilesOutcome, superuser: str) -> list[str]:
    if recovery.manager or not recovery.server:
        return files.next_steps(given.settings, superuser, managed=bool(recovery.manager))
    return protection_steps(given.settings, given.config, files, superuser)


def _plain(lines: list[str]) -> list[str]:
    return [Terminal().render_str(line).plain for line in lines]


def _folder(given: RecoverOptions) -> Path:
    if given.datadir is not None:
        if given.into or given.start or given.port != 5432:
            raise BadInput("--datadir excludes --into, --start and --port", hint="remove them from Patroni's method")
        return given.datadir
    settings = given.settings
    folder = given.into or (settings.path(settings.recovery.data_dir) if settings.recovery.data_dir else None)
    if folder is None:
        raise BadInput("no target directory", hint="add --into DIR, or set [recovery] data_dir in threefold.toml")
    return folder


def _server_options(
    given: RecoverOptions, parts: Components, overrides: dict[str, str]
) -> AbstractContextManager[ServerOptions | None]:
    if given.datadir is not None:
        return private_server(parts.binaries, overrides)
    return nullcontext(ServerOptions(parts.binaries, given.port, settings=overrides) if given.start else None)


async def _continue_files(given: RecoverOptions, wanted: FilesRequest) -> None:
    """Finish the files of an earlier run. Raises Refused afterwards if that recovery may be outdated."""
    folder = wanted.data_dir.absolute()
    async with given.open("recover") as parts:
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
        report = partial(_files_report, given, folder, earlier, superuser)
        with (
            given.output.progress() as display,
            brief(display, given.output) as progress,
            EarlyStart(given, system_id(parts), display) as early,
        ):
            progress.note(f"{folder} contains a recovery whose files are unfinished: continuing with them")
            announce = (lambda _: None) if continuation.advice_to_replace() else partial(early.announce, report)
            files = await recover_files(progress, announce)
    if advice := continuation.advice_to_replace(files.sets):
        for line in _plain(files.lines()):
            given.output.note(line)
        if files.error:
            given.output.warn(f"the files are not recovered: {files.error.message}")
        raise advice
    early.print_result(report, files)
    return files


def _files_report(
    given: RecoverOptions, folder: Path, earlier: list[str], superuser: Callable[[], str], files: FilesOutcome
) -> Report:
    boot = present_boot(given, folder) if given.production else None
    steps = [*boot.steps(), *protection_steps(given.settings, given.config, files, superuser())] if boot else []
    return (
        {
            "into": folder,
            "files_only": True,
            "files": files.facts(),
            "boot": boot and boot.facts(),
            "next_steps": _plain(steps),
        },
        [
            f"[bold]{folder}[/] contains the database of the earlier run. It was neither changed nor started.",
            *(boot.statements() if boot else []),
            *files.lines(),
            *earlier,
            *["Skip what you have done since the earlier run; `threefold status` shows the protection."] * bool(steps),
            *map(on_lines, steps),
        ],
    )


def _parse_tablespace(text: str) -> tuple[int, Path]:
    oid, _, folder = text.partition("=")
    if not oid.isdecimal() or not folder:
        raise BadInput(
            f"invalid tablespace {text!r}: it must be OID=DIR", hint="for example --tablespace 16390=/srv/fast"
        )
    return int(oid), Path(folder)


def _parse_setting(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise BadInput(f"invalid setting {text!r}: it must be NAME=VALUE", hint="for example --set ssl=off")
    return name, value
