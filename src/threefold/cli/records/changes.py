"""`threefold records changes`: lists the newest and the largest transactions of a period."""

from __future__ import annotations

from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

from rich.markup import escape

from threefold.cli.records.options import ChangesOptions
from threefold.cli.records.repeated_options import command_options
from threefold.cli.records.run_question import ask, local_moment
from threefold.features.undo.log.file_names import describe_counts
from threefold.features.undo.records_results import ChangeList, ChangeSummary
from threefold.features.undo.records_service import RecordsService
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.output.words import plural

_DEFAULT_PERIOD: Final = timedelta(hours=1)
_MAX_TABLES_SHOWN: Final = 6


def changes(given: ChangesOptions) -> None:
    now = SystemClock().now()
    end = None if given.until is None else _utc_moment(given.until)
    start = (end or now) - _DEFAULT_PERIOD if given.since is None else _utc_moment(given.since)
    keep_large_blocks()
    found = ask(given, partial(RecordsService.changes, since=start, until=end, table=given.table, limit=given.limit))
    options = command_options(given)
    found = found.with_each(lambda each: replace(each, command=each.command + options))
    given.output.result(asdict(found), *_lines(found, given.table))


def _utc_moment(text: str) -> datetime:
    moment = local_moment(text)
    if not 1900 <= moment.year < 9999:
        raise BadInput(f"invalid time {text!r}: the year is out of range", hint="write it like 2026-03-01 14:05")
    return moment.astimezone(UTC)


def _lines(found: ChangeList, table: str | None) -> list[str]:
    period = f"from {_local(found.since)} to {'now' if found.until is None else _local(found.until)}"
    notes = [f"[yellow]note:[/] {escape(note)}" for note in found.notes]
    if not found.listed:
        subject = "" if table is None else f" of {escape(table)}"
        return [f"No changes{subject} {period}.", "For a longer period, use --since, such as --since 24h.", *notes]
    lines = [f"{plural(found.total, 'transaction')} {period}:", ""]
    for transaction in found.listed:
        lines += [*_transaction_lines(transaction), ""]
    if (hidden := found.total - len(found.listed)) > 0:
        lines.append("These are the newest and the largest." if len(found.listed) > 1 else "This is the newest.")
        lines.append(f"For {plural(hidden, 'more transaction')}, use --table, --since, --until or --limit.")
    return [*lines, "`undo` shows a preview, and changes nothing without --apply.", *notes]


def _transaction_lines(change: ChangeSummary) -> list[str]:
    shown, others = change.tables[:_MAX_TABLES_SHOWN], change.tables[_MAX_TABLES_SHOWN:]
    size = plural(change.rows, "row")
    if any(each.replaced for each in change.tables):
        size = f"about {size}" if change.rows else "all rows"
    return [
        f"[bold]{size}[/] at {_local(change.at)} in {escape(change.database)}",
        *(f"  {escape(each.table)}: {describe_counts(each)}" for each in shown),
        *([f"  and {plural(len(others), 'more table')}"] if others else []),
        *(f"  [yellow]{escape(mark)}[/]" for mark in change.marks),
        f"  transaction {change.transaction} is older than the first snapshot, and cannot be undone"
        if change.too_old
        else f"  [cyan]{escape(change.command)}[/]",
    ]


def _local(at: datetime) -> str:
    return f"{at.astimezone():%Y-%m-%d %H:%M:%S %Z}"
