"""`threefold records changes`: lists the largest transactions of a period."""

from __future__ import annotations

from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated, Final

import typer
from rich.markup import escape

from threefold.cli.records.common import Database, ask, command_options, local_moment
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.cli.shared.words import count
from threefold.engine.undo.log.table_counts import describe_counts
from threefold.engine.undo.results import ChangeList, ChangeSummary
from threefold.engine.undo.service import RecordsService
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.malloc import keep_large_blocks

_DEFAULT_PERIOD: Final = timedelta(hours=1)
_MAX_TABLES_SHOWN: Final = 6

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


@opens_the_stores
def changes(
    given: KeyOptions,
    since: Since = None,
    until: Until = None,
    table: Table = None,
    limit: Limit = 10,
    database: Database = None,
) -> None:
    """List the transactions of the last hour, the largest first, each with the command that takes it back.

    The counts come from the log in the stores, and the names of the tables from the live database. Nothing is changed.

    [bold]Example:[/] threefold records changes --since 15m --table customers
    """
    now = SystemClock().now()
    end = None if until is None else _utc_moment(until)
    start = (end or now) - _DEFAULT_PERIOD if since is None else _utc_moment(since)
    keep_large_blocks()
    found = ask(given, database, partial(RecordsService.changes, since=start, until=end, table=table, limit=limit))
    options = command_options(given, database)
    found = replace(
        found, transactions=tuple(replace(each, command=each.command + options) for each in found.transactions)
    )
    given.output.result(asdict(found), *_lines(found, table))


def _utc_moment(text: str) -> datetime:
    moment = local_moment(text)
    if not 1900 <= moment.year < 9999:
        raise BadInput(f"invalid time {text!r}: the year is out of range", hint="write it like 2026-03-01 14:05")
    return moment.astimezone(UTC)


def _lines(found: ChangeList, table: str | None) -> list[str]:
    period = f"from {_local(found.since)} to {'now' if found.until is None else _local(found.until)}"
    notes = [f"[yellow]note:[/] {escape(note)}" for note in found.notes]
    if not found.transactions:
        subject = "" if table is None else f" of {escape(table)}"
        return [f"No changes{subject} {period}.", "For a longer period, use --since, such as --since 24h.", *notes]
    lines = [f"{count(found.total, 'transaction')} {period}:", ""]
    for transaction in found.transactions:
        lines += [*_transaction_lines(transaction), ""]
    if (hidden := found.total - len(found.transactions)) > 0:
        lines.append(f"{count(hidden, 'more transaction')}, none larger: use --table, --since or --limit.")
    return [*lines, "`undo` shows a preview, and changes nothing without --apply.", *notes]


def _transaction_lines(change: ChangeSummary) -> list[str]:
    shown, others = change.tables[:_MAX_TABLES_SHOWN], change.tables[_MAX_TABLES_SHOWN:]
    size = count(change.rows, "row")
    if any(each.replaced for each in change.tables):
        size = f"about {size}" if change.rows else "all rows"
    return [
        f"[bold]{size}[/] at {_local(change.at)} in {escape(change.database)}",
        *(f"  {escape(each.table)}: {describe_counts(each)}" for each in shown),
        *([f"  and {count(len(others), 'more table')}"] if others else []),
        *(f"  [yellow]{escape(mark)}[/]" for mark in change.marks),
        f"  transaction {change.transaction} is older than the first snapshot, and cannot be undone"
        if change.too_old
        else f"  [cyan]{escape(change.command)}[/]",
    ]


def _local(at: datetime) -> str:
    return f"{at.astimezone():%Y-%m-%d %H:%M:%S %Z}"
