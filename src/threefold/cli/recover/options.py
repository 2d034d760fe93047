"""The options and the help of `threefold recover`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    AsOfOptions,
    OwnerMatch,
    Verbose,
)
from threefold.kernel.file_versions import FileVersions

_WITH_FILE = "With a recovery file"


class RecoverOptions(AsOfOptions, work="run:recover"):
    """Restore the database from the stores, and the application's files for the same moment.

    [bold]After a disaster[/], name your recovery file, as root on a new machine. The command shows its plan, and asks
    once. It then installs PostgreSQL, recovers the database and the files, protects them again, and starts the
    services. A file *.recovery in the current folder is found without its name. After an attack, it also
    proposes a time, leads through the change of the stores' keys, and protects with new keys.

    [bold]With settings and --into[/], it only restores the database and the files, and changes nothing in the stores.

    Needs two of the three stores, or one with --from. To continue an interrupted
    recovery, run the same command again. Exit code 1 if the database is recovered, but not all files.

    While the protected server still works, the result is an isolated copy: its logical subscriptions, scheduled jobs
    and archiving are disabled, and listed.

    After a clone or a rollback of the machine, the stores can have several histories. The command then asks which one
    to recover. Without a terminal, it lists them and ends with exit code 3.

    If this machine sorts text differently than the old server, --start rebuilds the affected indexes before a client
    can connect.

    With --datadir, it is a method for Patroni's bootstrap: it replays the log, promotes PostgreSQL and stops it. Files
    are then restored only with --files-into.

    [bold]Examples:[/]

    sudo threefold recover crm.recovery

    threefold recover --into /srv/crm --start

    threefold recover --to 2026-11-22T10:15:00Z --into /srv/before-the-mistake --start --port 5433

    threefold recover --to 2026-11-22T10:15:00Z --into /srv/crm --reuse --production
    """

    recovery_file: Annotated[
        Path | None,
        typer.Argument(
            help="The recovery file, which `threefold init` or `threefold keys sheet` has written.",
            metavar="[FILE]",
            show_default=False,
            is_eager=True,  # the callback of --config reads it
        ),
    ] = None
    yes: Annotated[
        bool, typer.Option("--yes", help="Agree to the plan without a question.", rich_help_panel=_WITH_FILE)
    ] = False
    take_over: Annotated[
        bool,
        typer.Option(
            "--take-over",
            help="Replace production even if it is alive. Its newer changes are not brought here.",
            rich_help_panel=_WITH_FILE,
        ),
    ] = False
    attack: Annotated[
        bool | None,
        typer.Option(
            "--attack/--no-attack",
            help="Whether an attacker had the old server, so that all keys are replaced. Default: the stores and the "
            "data decide.",
            show_default=False,
            rich_help_panel=_WITH_FILE,
        ),
    ] = None
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the plan, and change nothing.", rich_help_panel=_WITH_FILE)
    ] = False
    folder: Annotated[
        Path | None,
        typer.Option(
            help="A new folder for Threefold's settings. Default: dr.", metavar="DIR", rich_help_panel=_WITH_FILE
        ),
    ] = None
    store: Annotated[
        list[str] | None,
        typer.Option(
            help="A store that the file lacks, or has with an old address or key, as for `threefold init`. Can be "
            "repeated.",
            metavar="URL",
            rich_help_panel=_WITH_FILE,
        ),
    ] = None
    into: Annotated[
        Path | None,
        typer.Option(
            help="A new or empty folder for the database. Default with a recovery file: /var/lib/postgresql/NAME.",
            metavar="DIR",
        ),
    ] = None
    to: Annotated[
        str | None,
        typer.Option(
            help="Recover to: latest, a time with its zone, an LSN, name:RESTORE_POINT, pin:NAME, or immediate (the "
            "earliest point after the snapshot). Default: latest; after ransomware, the moment before the damage.",
            metavar="TARGET",
        ),
    ] = None
    file_versions: Annotated[
        FileVersions | None,
        typer.Option(
            help="After ransomware. good: each file in its last good version, also if that is newer than --to. "
            "unclear: also a later version whose content cannot tell. stored: as they were, even if encrypted.",
        ),
    ] = None
    reuse: Annotated[
        bool,
        typer.Option(
            "--reuse",
            help="Replace the stopped server's database in DIR, and fetch only what differs. With --production, the "
            "application's files too. Other files that differ are moved to DIR.replaced.",
        ),
    ] = False
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="With --reuse: destroy saves in DIR that the stores lack.")
    ] = False
    only: Annotated[
        list[str] | None,
        typer.Option(
            help="With --start: recover only this database, postgres, template0 and template1, as an isolated copy. "
            "Files are restored only with --files-into. Can be repeated.",
            metavar="DATABASE",
        ),
    ] = None
    files_into: Annotated[
        Path | None,
        typer.Option(
            help="Write each set of files as DIR/NAME. Default: the database's folder with .files appended; with "
            "--production, each set's original path if it is absent or empty.",
            metavar="DIR",
        ),
    ] = None
    owners: Annotated[
        OwnerMatch | None,
        typer.Option(
            help="Give the files their owners by name or by number. Default: by number for a container's volume, "
            "otherwise by name."
        ),
    ] = None
    no_files: Annotated[bool, typer.Option("--no-files", help="Recover only the database.")] = False
    files_later: Annotated[
        bool,
        typer.Option(
            "--files-later",
            help="With --start and --production: restore the database, keys and small sets, say that the application "
            "can start, and then restore the large sets, newest files first.",
        ),
    ] = False
    from_store: Annotated[str | None, typer.Option("--from", help="Read this store only.", metavar="STORE")] = None
    snapshot: Annotated[str | None, typer.Option(help="Start from this snapshot instead of the best one.")] = None
    history: Annotated[
        int | None,
        typer.Option(
            help="If the stores have several undecided histories: recover this one. Without it, they are listed.",
            metavar="NUMBER",
            min=1,
        ),
    ] = None
    start: Annotated[bool, typer.Option("--start", help="Start PostgreSQL and promote it.")] = False
    port: Annotated[
        int | None,
        typer.Option(help="The port of the recovered server. Default: 5432; with a recovery file, the old server's."),
    ] = None
    production: Annotated[
        bool,
        typer.Option(
            "--production",
            help="Replace the old server, even if it still answers: keep its subscriptions, scheduled jobs and "
            "archiving enabled. With --start, root also lets systemd run it, now and after each reboot.",
        ),
    ] = False
    no_service: Annotated[
        bool, typer.Option("--no-service", help="With --production: do not hand the server over to systemd.")
    ] = False
    only_if_lost: Annotated[
        bool,
        typer.Option(
            "--only-if-lost",
            help="Refuse if a switch is under way, or if the old server works when the replay is complete.",
        ),
    ] = False
    isolated: Annotated[
        bool, typer.Option("--isolated", help="Create an isolated copy, even if the old server does not answer.")
    ] = False
    open_anyway: Annotated[
        bool,
        typer.Option(
            "--open-anyway",
            help="Open the database even if this machine lacks one of its extensions or a part of the primary's "
            "build, such as lz4, or if duplicates prevent the rebuild of an index. Each fault is listed.",
        ),
    ] = False
    for_other_machine: Annotated[
        bool,
        typer.Option(
            "--for-other-machine",
            help="Without --start: another installation will run the folder, such as the old server's container "
            "image. This machine's PostgreSQL is neither checked nor used.",
        ),
    ] = False
    tablespace: Annotated[
        list[str] | None,
        typer.Option(
            help="Put the tablespace with this OID, of the snapshot or the log, in another folder. Can be repeated.",
            metavar="OID=DIR",
        ),
    ] = None
    wal_dir: Annotated[
        Path | None,
        typer.Option(help="Put the WAL in this new or empty folder, and make pg_wal a link to it.", metavar="DIR"),
    ] = None
    setting: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            help="With --start: override one of the primary's PostgreSQL settings. Can be repeated.",
            metavar="NAME=VALUE",
        ),
    ] = None
    datadir: Annotated[
        Path | None, typer.Option(help="Set by Patroni: the folder of the new cluster's first node.", metavar="DIR")
    ] = None
    scope: Annotated[str, typer.Option(help="Set by Patroni, and not used.", metavar="NAME")] = ""
    verbose: Verbose = False

    advises = False

    @property
    def target_text(self) -> str:
        """The value of --to, or that of an ordinary recovery."""
        return "latest" if self.to is None else self.to
