"""The options and the help of `threefold records`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
    MetricsListen,
)

Since = Annotated[
    str | None,
    typer.Option(
        help="The start of the period: 10m (ago), 14:05, or a date and time. Default: an hour before its end.",
        metavar="TIME",
    ),
]
Until = Annotated[str | None, typer.Option(help="The end of the period. Default: now.", metavar="TIME")]
Table = Annotated[str | None, typer.Option(help="Only transactions that changed this table.", metavar="NAME")]
Limit = Annotated[int, typer.Option(help="The number of transactions to show.", metavar="N", min=1)]
_MOMENT = "a time ago (10m, 2h, 3d), a time of day, or a date and time"
_KEY = "The values of a composite key are separated by commas: 7,DE."
Apply = Annotated[bool, typer.Option("--apply", help="Write the changes. Without it, they are only shown.")]
RestoreFiles = Annotated[
    bool, typer.Option("--restore-files", help="With --apply, first restore the rows' files that are gone.")
]
Rows = Annotated[
    int | None, typer.Option(min=1, help="List up to this many rows for each table and outcome.", metavar="N")
]
TableName = Annotated[str, typer.Argument(help="The table, such as public.customers.", metavar="TABLE")]
Database = Annotated[
    str | None, typer.Option(help="The application's database. Default: the one in the settings.", metavar="NAME")
]
Role = Annotated[
    str | None,
    typer.Option(
        help="Log in with this database role, such as the application's. The password is read from PGPASSWORD or "
        "~/.pgpass, or asked for, and is not stored. Default: the role in the settings.",
        metavar="NAME",
    ),
]
ServerRole = Annotated[
    str | None,
    typer.Option(
        help="Log in with this database role, and the password in PGPASSWORD or ~/.pgpass. Default: the role in the "
        "settings.",
        metavar="NAME",
    ),
]


class RecordsOptions(KeyOptions):
    """The options of a command that works on one database."""

    database: Database = None
    role: Role = None


class ChangesOptions(RecordsOptions, work="changes:changes"):
    """List the transactions of the last hour, the newest first, each with the command that takes it back.

    If there are more than --limit, up to half of the places go to the largest ones. The counts come from the log in the
    stores, and the names of the tables from the live database. Nothing is changed.

    [bold]Example:[/] threefold records changes --since 15m --table customers
    """

    since: Since = None
    until: Until = None
    table: Table = None
    limit: Limit = 10


class UndoOptions(RecordsOptions, work="run:undo"):
    """Take back one transaction, and keep all newer work.

    Updated columns get their old values unless they were changed since, and deleted rows return. A row that cannot
    return is skipped and reported. The write is one transaction, which can itself be taken back.

    If the role in the settings cannot write the tables, the command asks for the application's login. Without a
    terminal, add --role.

    [bold]Examples:[/]

    threefold records undo 7421

    threefold records undo 7421 --table customers --key 17 --role shop --apply
    """

    transaction: Annotated[int, typer.Argument(help="Its id, from `threefold records changes`.", metavar="TRANSACTION")]
    table: Annotated[
        str | None, typer.Option(help="Only this table's rows, and those deleted with them.", metavar="NAME")
    ] = None
    key: Annotated[
        list[str] | None,
        typer.Option("--key", help=f"Only the row with this key. Can be repeated. {_KEY}", metavar="KEY"),
    ] = None
    at: Annotated[
        str | None, typer.Option(help="Its time, if a recovery has given its id to a second one.", metavar="TIME")
    ] = None
    remove_created: Annotated[
        bool, typer.Option("--remove-created", help="Also remove created rows that are unchanged and unreferenced.")
    ] = False
    restore_files: RestoreFiles = False
    apply: Apply = False
    rows: Rows = None


class FindOptions(RecordsOptions, work="run:find"):
    """Find the rows that contained a text at a past moment, with their keys.

    [bold]Example:[/]

    threefold records find "Ada Lovelace" --at 2h
    """

    text: Annotated[str, typer.Argument(help="Words that the row contained, in any case.", metavar="TEXT")]
    at: Annotated[str, typer.Option(help=f"When the row existed: {_MOMENT}.", metavar="TIME")]
    table: Annotated[str | None, typer.Option(help="Search only this table.", metavar="NAME")] = None
    limit: Annotated[int, typer.Option(min=1, max=10_000, help="The maximum number of rows.", metavar="N")] = 50


class HistoryOptions(RecordsOptions, work="run:history"):
    """List the versions of one row, each with the transaction that wrote it.

    [bold]Example:[/]

    threefold records history customers 17 --since 3d
    """

    table: TableName
    key: Annotated[str, typer.Argument(help=f"The row's key. {_KEY}", metavar="KEY")]
    since: Annotated[str, typer.Option(help=f"Where the history begins: {_MOMENT}.", metavar="TIME")] = "24h"


class RecordsRestoreOptions(RecordsOptions, work="run:restore"):
    """Restore records as they were at a moment, with the rows that referenced them.

    Unlike undo, it also sets back later edits of these rows, as far as its preview has shown them. It removes no row.

    [bold]Example:[/]

    threefold records restore customers 17 --to "yesterday 17:00"
    """

    table: TableName
    keys: Annotated[list[str], typer.Argument(help=f"The records' keys. {_KEY}", metavar="KEY...")]
    to: Annotated[str, typer.Option(help=f"The moment to restore: {_MOMENT}.", metavar="TIME")]
    confirm: Annotated[
        str | None, typer.Option(help="The preview's code, which --apply needs to overwrite values.", metavar="CODE")
    ] = None
    restore_files: RestoreFiles = False
    apply: Apply = False
    rows: Rows = None


class RecordsServeOptions(RecordsOptions, work="serve_records:serve"):
    """Serve pages that find a wrong change, preview its undo, and apply it.

    Prints an access link, which is valid until the command ends. Keep it secret: it permits reading and changing the
    database. The CRM uses the same process with a token. Where a log receives the output, use --api-only.

    [bold]Example:[/] threefold records serve --database shop
    """

    listen: Annotated[
        str | None,
        typer.Option(help="Listen at this loopback address instead of the configured one.", metavar="HOST:PORT"),
    ] = None
    database: Database = None
    role: ServerRole = None
    api_only: Annotated[
        bool, typer.Option("--api-only", help="Serve only the API for the CRM, and print no access link.")
    ] = False
    metrics_listen: MetricsListen = None


class WatchOptions(RecordsOptions, work="watch_changes:watch"):
    """Report each mass change to the log, to `threefold status` and by webhook or e-mail, with its undo command.

    By default, a mass change is a transaction that updates or deletes 1,000 rows, or 50 rows and 5 % of a table, or
    that truncates or drops a table. This process reads the stores, so commits do not wait for it. It runs until it
    receives SIGTERM or Ctrl-C, and continues at the same position after a restart.

    [bold]Example:[/] threefold records watch
    """

    database: Database = None
    role: ServerRole = None
    metrics_listen: MetricsListen = None
