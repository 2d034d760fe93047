"""`threefold records`: finds a wrong change, and takes it back."""

from __future__ import annotations

import getpass
import os
import socket
from dataclasses import asdict
from typing import Annotated

import typer

from threefold.cli.records import view as records_view
from threefold.cli.records.changes import changes
from threefold.cli.records.common import Database, ask, command_options, local_moment
from threefold.cli.records.serve import serve
from threefold.cli.records.watch import watch
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.engine.undo.results import Author, RestoreRequest, UndoRequest
from threefold.kernel.malloc import return_all_buffers
from threefold.kernel.time_text import iso

_MOMENT = "a time ago (10m, 2h, 3d), a time of day, or a date and time"
_KEY = "The values of a composite key are separated by commas: 7,DE."

app = typer.Typer(no_args_is_help=True)
Apply = Annotated[bool, typer.Option("--apply", help="Write the changes. Without it, they are only shown.")]
Rows = Annotated[
    int | None, typer.Option(min=1, help="List up to this many rows for each table and outcome.", metavar="N")
]
TableName = Annotated[str, typer.Argument(help="The table, such as public.customers.", metavar="TABLE")]

app.command()(changes)


@app.command()
@opens_the_stores
def undo(
    given: KeyOptions,
    transaction: Annotated[
        int, typer.Argument(help="Its id, from `threefold records changes`.", metavar="TRANSACTION")
    ],
    table: Annotated[
        str | None, typer.Option(help="Only this table's rows, and those deleted with them.", metavar="NAME")
    ] = None,
    key: Annotated[
        list[str] | None,
        typer.Option("--key", help=f"Only the row with this key. Can be repeated. {_KEY}", metavar="KEY"),
    ] = None,
    remove_created: Annotated[
        bool, typer.Option("--remove-created", help="Also remove created rows that are unchanged and unreferenced.")
    ] = False,
    apply: Apply = False,
    rows: Rows = None,
    database: Database = None,
) -> None:
    """Take back one transaction, and keep all newer work.

    Updated columns get their old values unless they were changed since, and deleted rows return. A row that cannot
    return is skipped and reported. The write is one transaction, which can itself be taken back.

    [bold]Examples:[/]

    threefold records undo 7421

    threefold records undo 7421 --table customers --key 17 --apply
    """
    request = UndoRequest(transaction, table, tuple(key or ()), remove_created, apply, rows)
    return_all_buffers()
    report = ask(given, database, lambda records, progress: records.undo(progress, request, _author()))
    words = ["undo", str(transaction), *(["--table", table] if table else [])]
    words += [word for each in request.keys for word in ("--key", each)] + ["--remove-created"] * remove_created
    lines = records_view.write_report(report, words, command_options(given, database), rows)
    given.output.result(asdict(report), *lines)


@app.command()
@opens_the_stores
def find(
    given: KeyOptions,
    text: Annotated[str, typer.Argument(help="Words that the row contained, in any case.", metavar="TEXT")],
    at: Annotated[str, typer.Option(help=f"When the row existed: {_MOMENT}.", metavar="TIME")],
    table: Annotated[str | None, typer.Option(help="Search only this table.", metavar="NAME")] = None,
    limit: Annotated[int, typer.Option(min=1, max=10_000, help="The maximum number of rows.", metavar="N")] = 50,
    database: Database = None,
) -> None:
    """Find the rows that contained a text at a past moment, with their keys.

    [bold]Example:[/]

    threefold records find "Ada Lovelace" --at 2h
    """
    moment = local_moment(at)
    found = ask(given, database, lambda records, progress: records.find(progress, text, moment, table, limit))
    given.output.result(asdict(found), *records_view.search_result(found, command_options(given, database)))


@app.command()
@opens_the_stores
def history(
    given: KeyOptions,
    table: TableName,
    key: Annotated[str, typer.Argument(help=f"The row's key. {_KEY}", metavar="KEY")],
    since: Annotated[str, typer.Option(help=f"Where the history begins: {_MOMENT}.", metavar="TIME")] = "24h",
    database: Database = None,
) -> None:
    """List the versions of one row, each with the transaction that wrote it.

    [bold]Example:[/]

    threefold records history customers 17 --since 3d
    """
    moment = local_moment(since)
    found = ask(given, database, lambda records, progress: records.history(progress, table, key, moment))
    given.output.result(asdict(found), *records_view.row_history(found, command_options(given, database)))


@app.command()
@opens_the_stores
def restore(
    given: KeyOptions,
    table: TableName,
    keys: Annotated[list[str], typer.Argument(help=f"The records' keys. {_KEY}", metavar="KEY...")],
    to: Annotated[str, typer.Option(help=f"The moment to restore: {_MOMENT}.", metavar="TIME")],
    apply: Apply = False,
    rows: Rows = None,
    database: Database = None,
) -> None:
    """Restore records as they were at a moment, with the rows that referenced them.

    Unlike undo, it also sets back later edits of these rows. It removes no row.

    [bold]Example:[/]

    threefold records restore customers 17 --to "yesterday 17:00"
    """
    request = RestoreRequest(table, tuple(keys), local_moment(to), apply, rows)
    return_all_buffers()
    report = ask(given, database, lambda records, progress: records.restore(progress, request, _author()))
    words = ["restore", table, *keys, "--to", iso(request.to)]
    lines = records_view.write_report(report, words, command_options(given, database), rows)
    given.output.result(asdict(report), *lines)


app.command()(serve)
app.command()(watch)


def _author() -> Author:
    return Author(f"{os.environ.get('SUDO_USER') or getpass.getuser()}@{socket.gethostname()}")
