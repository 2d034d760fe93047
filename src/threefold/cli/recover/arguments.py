"""Checks and parses the options of `threefold recover`, before anything is read from the stores."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Final

from threefold.cli.recover.options import RecoverOptions
from threefold.host.recovering.recovery_order import RecoveryOrder
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.recover.files.files_request import FilesRequest, Reuse
from threefold.recover.plan.targets import parse_target
from threefold.recover.request import RecoveryRequest
from threefold.settings.sections.sections import Settings

_DEFAULT_PORT: Final = 5432


def order_of(given: RecoverOptions) -> RecoveryOrder:
    """Parse the options, and check that they fit together. Raises BadInput."""
    target = parse_target(given.target_text)
    settings = given.settings
    folder = _folder(given)
    for_patroni = given.datadir is not None
    if given.setting and not (given.start or for_patroni):
        raise BadInput("--set requires --start", hint="add --start")
    if given.port not in {None, _DEFAULT_PORT} and not given.start:
        given.output.warn("--port applies only with --start: the folder keeps the old server's port")
    tablespaces = dict(_parse_tablespace(each) for each in given.tablespace or [])
    overrides = dict(_parse_setting(each) for each in given.setting or [])
    _check_exclusive_options(given)
    if given.history and given.snapshot:
        raise BadInput("cannot use --history with --snapshot", hint="remove one: a snapshot is of one history")
    files = _files_request(given, settings, folder)
    files.check()

    as_of = settings.system.as_of
    database = RecoveryRequest(
        target=target,
        into=folder,
        only=given.from_store,
        snapshot=given.snapshot,
        tablespaces=tablespaces,
        wal_dir=given.wal_dir,
        reuse=given.reuse,
        accept_loss=given.accept_loss,
        accepted=settings.system.accept,
        production=given.production,
        isolated=given.isolated or bool(given.only),
        databases=given.only or (),
        stores_as_of=iso_milliseconds(as_of) if as_of else "",
        files=_wants_files(given),
        open_anyway=given.open_anyway,
        for_other_machine=given.for_other_machine,
    )
    return RecoveryOrder(
        settings=settings,
        config=given.config,
        command_line=sys.argv[1:],
        database=database,
        history=given.history,
        only_if_lost=given.only_if_lost,
        has_as_of_option=given.as_of is not None,
        files=files,
        files_later=given.files_later,
        start=given.start,
        port=_DEFAULT_PORT if given.port is None else given.port,
        overrides=overrides,
        for_patroni=for_patroni,
        no_service=given.no_service,
    )


def _wants_files(given: RecoverOptions) -> bool:
    """Decide whether the application's files are recovered. Patroni's method and --only need --files-into for that."""
    if given.no_files:
        return False
    if given.datadir is not None or given.only:
        return given.files_into is not None
    return True


def _files_request(given: RecoverOptions, settings: Settings, folder: Path) -> FilesRequest:
    """Say where and how the files are restored that belong to the database in ``folder``."""
    reuse = None
    if given.reuse:
        reuse = Reuse({each.name: each.exclude for each in settings.files}, settings.folder)
    return FilesRequest(
        folder,
        given.files_into,
        given.production,
        reuse=reuse,
        owners=given.owners,
        command=continuing_command(given, folder),
        versions=given.file_versions,
    )


def _folder(given: RecoverOptions) -> Path:
    """Return the database's folder: the one that Patroni or the user names, or else the one in the settings."""
    if given.datadir is not None:
        if given.into or given.start or given.port not in {None, _DEFAULT_PORT}:
            raise BadInput("--datadir excludes --into, --start and --port", hint="remove them from Patroni's method")
        return given.datadir
    if given.into:
        return given.into
    settings = given.settings
    if not settings.recovery.data_dir:
        raise BadInput("no target directory", hint="add --into DIR, or set [recovery] data_dir in threefold.toml")
    return settings.path(settings.recovery.data_dir)


def _check_exclusive_options(given: RecoverOptions) -> None:
    """Raise BadInput for options that exclude each other, or that require another one."""
    if given.only:
        _check_only(given)
    if given.files_later:
        _check_later(given)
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


def _check_only(given: RecoverOptions) -> None:
    """Check that the other options allow --only. Raises BadInput."""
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


def _check_later(given: RecoverOptions) -> None:
    """Check that the other options allow --files-later. Raises BadInput."""
    if given.no_files or given.files_into:
        raise BadInput(
            "cannot use --files-later with --no-files or --files-into",
            hint="remove one of them: the application finds its files only at their original paths",
        )
    if not (given.start and given.production):
        raise BadInput(
            "cannot use --files-later without --start and --production",
            hint="add them: the application needs a running database that replaces the old one",
        )


def continuing_command(given: RecoverOptions, folder: Path) -> str:
    """The command that continues the files of this recovery. It has no option that could replace the database."""
    options = ["--config", str(given.config.absolute()), "--into", str(folder.absolute()), "--production"]
    chosen = {
        "--to": "" if given.target_text == "latest" else given.target_text,
        "--from": given.from_store,
        "--owners": given.owners,
    }
    chosen["--snapshot"] = given.snapshot  # it chooses the part of the log that the database is compared with
    chosen["--passphrase-file"] = str(given.passphrase_file.absolute()) if given.passphrase_file else ""
    for name, value in chosen.items():
        if value:
            options += [name, str(value)]
    for file in given.share_file or ():
        options += ["--share-file", str(file.absolute())]
    return shlex.join(["threefold", "recover", *options])


def _parse_tablespace(text: str) -> tuple[int, Path]:
    """Parse the OID=DIR of --tablespace. Raises BadInput."""
    oid, _, folder = text.partition("=")
    if not oid.isdecimal() or not folder:
        raise BadInput(
            f"invalid tablespace {text!r}: it must be OID=DIR", hint="for example --tablespace 16390=/srv/fast"
        )
    return int(oid), Path(folder)


def _parse_setting(text: str) -> tuple[str, str]:
    """Parse the NAME=VALUE of --set. Raises BadInput."""
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise BadInput(f"invalid setting {text!r}: it must be NAME=VALUE", hint="for example --set ssl=off")
    return name, value
