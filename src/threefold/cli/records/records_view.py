"""Formats the results of `threefold records` for the terminal. Values are never read as markup or control codes."""

from __future__ import annotations

import os.path
import shlex
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.style import Style

from threefold.cli.shared.invocation import program_as_typed
from threefold.features.undo.log.file_names import describe_counts
from threefold.features.undo.records_results import (
    FILE_LABELS,
    LABELS,
    SKIPS,
    WRITES,
    ExampleRow,
    FilesReport,
    FileState,
    LeftOutRows,
    LoggedChange,
    RowHistory,
    RowOutcome,
    SearchResult,
    TableReport,
    WriteReport,
)
from threefold.features.undo.undo_words import command_words, with_options
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import iso

_WIDTH: Final = 80
_VALUE_WIDTH: Final = 60
_EXAMPLES: Final = 3
_VALUES: Final = 6
_TABLES: Final = 6


@dataclass(frozen=True, slots=True)
class _Line:
    """A line that is printed unchanged, so that a long command can be copied."""

    text: str
    style: str = "none"
    soft_wrap = True

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Segment]:
        yield Segment(_printable(self.text), Style.parse(self.style))
        yield Segment.line()


Lines = Iterator[RenderableType]


def write_report(report: WriteReport, words: Sequence[str], options: str, limit: int | None = None) -> Lines:
    """Yield the lines that show what an undo or a restore of rows changes.

    ``words`` holds the verb and its arguments. ``limit`` is the value of --rows.
    """
    limit = limit or _EXAMPLES
    subject = f"Undo of transaction {report.transaction} of" if report.transaction else "Restore to"
    yield from _summary(report)
    yield from _text(f"{subject} {_time(report.at)}, database {report.database}")
    if any(row.existed and row.exists for table in report.tables for row in table.examples):
        yield _Line("Values: was → is → becomes", "dim")
    for table in report.tables:
        yield from _table(table, limit)
    yield from _left_out(report.left_out, limit)
    for files in report.files:
        yield from _files(files, limit)
    yield from _notes(report.notes)
    yield ""
    yield from _more_rows(report, limit)
    if report.left_out:
        yield "To include rows that are left out, undo the transaction for their table, too."
    if any(table.created_kept for table in report.tables) and "--remove-created" not in words:
        yield "Created rows are kept. To remove them, add --remove-created."
    rows, restorable = plural(report.rows_written, "row"), sum(each.restorable for each in report.files)
    if restorable and report.applied:
        yield "[yellow]The rows lack their files.[/] `threefold files restore NAME/PATH` gets them."
    if not report.rows_written:
        yield "There is nothing to write. Nothing was changed."
    elif report.applied:
        yield f"[green]Done:[/] {rows} written. To take this back:"
        yield _command(["undo", str(report.new_transaction), *["--remove-created"] * _inserts(report)], options)
    else:
        yield from _undo_instead(report, options)
        rows += f" and {plural(restorable, 'file')}" if restorable else ""
        yield f"[yellow]This is a preview: nothing was changed.[/] To write {rows}:"
        yield _command(with_options(list(words), *["--restore-files"] * bool(restorable), "--apply"), options)


def _undo_instead(report: WriteReport, options: str) -> Lines:
    if report.overwrites:
        yield "[yellow]A restore also sets back later edits of these rows.[/] An undo keeps them."
    if report.instead:
        yield _command(command_words(report.instead), options)


def _summary(report: WriteReport) -> Lines:
    yield from _text(f"{'Written' if report.applied else 'Preview'}: {report.summary or 'no rows'}", style="bold")
    newer = sum(table.kept_newer for table in report.tables)
    skipped = sum(getattr(table, outcome) for table in report.tables for outcome in SKIPS)
    remarks = [f"Newer work is kept in {plural(newer, 'row')}."] * bool(newer)
    remarks += [f"{plural(skipped, 'row')} cannot come back."] * bool(skipped)
    yield from _text(" ".join(remarks), style="yellow")


def known_change(change: LoggedChange) -> list[str]:
    """What can be shown of an undo without privileges."""
    shown, others = change.tables[:_TABLES], change.tables[_TABLES:]
    return [
        wrapped(f"Changed: {change.summary}"),
        wrapped(f"Transaction {change.transaction} of {_time(change.at)}, database {change.database}"),
        *(_printable(f"  {each.table}: {describe_counts(each)}") for each in shown),
        *([f"  and {plural(len(others), 'more table')}"] if others else []),
        "These counts come from the log. Only the preview shows which rows can return.",
    ]


def wrapped(text: str) -> str:
    """A text in lines that fit the terminal, without control codes."""
    return textwrap.fill(_printable(text), _WIDTH, break_on_hyphens=False)


def _more_rows(report: WriteReport, limit: int) -> Lines:
    listed = {(row.outcome, getattr(table, row.outcome)) for table in report.tables for row in table.examples}
    unwritten = max((number for outcome, number in listed if outcome not in WRITES), default=0)
    omitted = max((max(each.deleted, each.updated, each.inserted) for each in report.left_out), default=0)
    if unwritten > limit:
        yield f"To list all kept and skipped rows, preview with --rows {unwritten}."
    elif omitted > limit:
        yield f"To list all rows that are left out, preview with --rows {omitted}."
    elif not report.applied and any(number > limit for _, number in listed):
        yield "To list more rows, add --rows N."


def _inserts(report: WriteReport) -> bool:
    return any(table.inserted_back for table in report.tables)


def _table(table: TableReport, limit: int) -> Lines:
    yield ""
    yield _Line(table.table, "bold")
    for outcome, number in table.counts().items():
        examples = [row for row in table.examples if row.outcome is outcome][:limit]
        ending = "" if not examples else ":" if len(examples) == number else ", for example:"
        yield _Line(f"  {plural(number, 'row')} {LABELS[outcome]}{ending}", "green" if outcome in WRITES else "yellow")
        for row in examples:
            yield from _example(row)
    if table.left_to_triggers:
        yield from _text(f"left to triggers: {', '.join(table.left_to_triggers)}", 2, "dim")


def _left_out(tables: Sequence[LeftOutRows], limit: int) -> Lines:
    if tables:
        yield ""
        yield _Line("Left out: other rows of this transaction, which stay as it left them", "bold")
    for table in tables:
        for change, number in {"deleted": table.deleted, "updated": table.updated, "inserted": table.inserted}.items():
            rows = [row for row in table.examples if row.change == change][:limit]
            names = "; ".join(filter(None, (_row_name(row.key, row.label) for row in rows)))
            listed = f": {names}{'; ...' if len(rows) < number else ''}" if names else ""
            if number:
                yield from _text(f"{table.table}, {plural(number, 'row')} {change}{listed}", 2, "yellow", hanging=4)


def _files(files: FilesReport, limit: int) -> Lines:
    yield ""
    yield _Line(f"Files of these rows in {files.name}", "bold")
    if files.problem:
        yield from _text(f"not checked: {files.problem}", 2, "yellow", hanging=2)
    for state, label in FILE_LABELS.items():
        if number := getattr(files, state):
            paths = [row.path for row in files.examples if row.state is state][:limit]
            ending, style = (
                ":" if len(paths) == number else ", for example:",
                "green" if state is FileState.RESTORED else "yellow",
            )
            yield _Line(f"  {plural(number, 'file')} {label}{ending}", style)
            yield from (_Line(f"    {path}") for path in paths)


def _row_name(key: str, label: str) -> str:
    return " ".join(filter(None, [key and f"key {key}", label and f"({_value(label)})"]))


def _example(row: ExampleRow) -> Lines:
    name = _row_name(row.key, row.label)
    name = name if row.key else f"a row {name}".rstrip()
    yield from _text(f"{name}: {row.reason}" if row.reason else name, 4)
    if row.existed and row.exists:
        for value in row.values[:_VALUES]:
            kept = " (kept)" if value.now == value.becomes != value.was else ""
            yield from _steps(value.column, [value.was, value.now, value.becomes], kept)
        if len(row.values) > _VALUES:
            yield _Line(f"      and {plural(len(row.values) - _VALUES, 'more column')}", "dim")
    elif row.outcome is not RowOutcome.DELETED_SINCE or not row.key:
        values = ((value.column, value.was if row.existed else value.now) for value in row.values)
        yield from _text(_listed(values, row.key), 6)


def search_result(found: SearchResult, options: str) -> Lines:
    rows = f"{'The first ' if found.more else ''}{plural(len(found.rows), 'row')}" if found.rows else "No row"
    yield from _text(f'{rows} with "{found.text}" at {_time(found.at)}, database {found.database}', style="bold")
    for match in found.rows:
        yield from _text(f"{match.table}, key {match.key}" if match.key else f"{match.table}, without a key", 2)
        yield from _text(_listed(match.values.items()), 6)
    yield from _notes(found.notes)
    yield ""
    if found.more:
        yield "There are more rows: add a word, --table or --limit."
    if first := next((match for match in found.rows if match.key), None):
        yield f"To see what happened to {'the first' if first is found.rows[0] else 'a'} row:"
        yield _command(["history", first.table, first.key, "--since", iso(found.at)], options)
    elif not found.rows:
        yield "Try a part of the text, another time with --at, or another --database."


def row_history(history: RowHistory, options: str) -> Lines:
    yield from _text(f"{history.table}, key {history.key}, since {_time(history.since)}", style="bold")
    previous: dict[str, str | None] = {}
    for version in history.versions:
        by = f" by transaction {version.transaction}" if version.transaction else ""
        yield _Line(f"  {_time(version.at)}  {version.action}{by}")
        for name in version.changed:
            yield from _steps(name, [previous.get(name), version.values[name]])
        if version.values and not version.changed:
            yield from _text(_listed(version.values.items(), history.key), 6)
        previous = version.values
    yield from _notes(history.notes)
    yield ""
    if last := next((each for each in reversed(history.versions) if each.action in {"updated", "deleted"}), None):
        yield "To take back the last update or delete, for this row only:"
        yield _command(["undo", str(last.transaction), "--table", history.table, "--key", history.key], options)
    else:
        yield f"The row {'was not edited' if history.versions else 'did not exist'} in this time; see --since."


def _steps(column: str, values: Sequence[str | None], ending: str = "") -> Lines:
    """Long values are shown from the place where they begin to differ."""
    same = len(os.path.commonprefix([value for value in values if value is not None]))  # noqa: RUF071 - not paths
    start = same - 10 if same > _VALUE_WIDTH - 10 else 0
    shown = [_value(f"...{value[start:]}" if start and value else value) for value in values]
    line = f"      {column}: {' → '.join(shown)}{ending}"
    if len(line) <= _WIDTH:
        yield _Line(line)
        return
    yield _Line(f"      {column}:{ending}")
    for place, value in enumerate(shown):
        yield _Line(f"        {'→' if place else ' '} {value}")


def _listed(values: Iterable[tuple[str, str | None]], key: str = "") -> str:
    """The values that are not empty. The key is left out where it comes first."""
    shown = [f"{name}: {_value(value)}" for at, (name, value) in enumerate(values) if value and (at or value != key)]
    return "; ".join(shown[:_VALUES]) + ("; ..." if len(shown) > _VALUES else "")


def _value(value: str | None) -> str:
    if value is None:
        return "NULL"
    text = _printable(f'"{value}"' if value in {"", "NULL"} or value != value.strip() else value)
    return text if len(text) <= _VALUE_WIDTH else f"{text[: _VALUE_WIDTH - 3]}..."


def _printable(text: str) -> str:
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def _text(text: str, indent: int = 0, style: str = "none", hanging: int = 0) -> Lines:
    width = _WIDTH - indent
    for line in textwrap.wrap(_printable(text), width, subsequent_indent=" " * hanging, break_on_hyphens=False):
        yield _Line(" " * indent + line, style)


def _notes(notes: Sequence[str]) -> Lines:
    for note in notes:
        yield ""
        yield from _text(f"Note: {note}")


def _command(words: Sequence[str], options: str) -> _Line:
    arguments = shlex.join(with_options(list(words), *shlex.split(options)))
    return _Line(f"  {program_as_typed()} records {arguments}", "bold")


def _time(at: datetime) -> str:
    return f"{at.astimezone():%Y-%m-%d %H:%M:%S %Z}"
