"""An undo or a restore in words: which rows it changes, and its command line. Pure.

A summary reads "5 customers, 40 related rows". The command prints the command line, and the console shows it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from threefold.features.undo.records_results import RestoreRequest, TableCounts, TableReport, UndoRequest
from threefold.features.undo.tables import DatabaseCatalog, UserTable, reachable
from threefold.kernel.output.words import plural
from threefold.kernel.parsing.time_text import iso

_NAMED_TABLES: Final = 3
_PLURAL_NOUN: Final = re.compile(r"[A-Za-z_]+[^\Wsui_]s")  # "customers" and "order_items", but not "status"


def summary_of_write(tables: Iterable[TableReport], catalog: DatabaseCatalog) -> str:
    """Say in a few words which rows an undo or a restore writes. Returns "" if it writes none."""
    counts = [TableCounts(each.table, each.removed, each.updated_back, each.inserted_back) for each in tables]
    return summary_of_counts(counts, catalog)


def summary_of_counts(counts: Sequence[TableCounts], catalog: DatabaseCatalog) -> str:
    """Say in a few words which rows changed: name up to three main tables, and add up the other rows.

    The largest table comes first, as in "5 customers, 40 related rows". Rows are related if their table references one
    in which rows were deleted or inserted, as the orders of deleted customers are. A table that was only updated has no
    related rows, so one changed counter does not lead the summary.
    """
    rows = {catalog.by_name[each.table]: n for each in counts if (n := each.inserted + each.updated + each.deleted)}
    parents = {catalog.by_name[each.table] for each in counts if each.inserted or each.deleted}

    def children(table: UserTable) -> list[UserTable]:
        """Return the changed tables that reference ``table``, if rows were deleted or inserted in ``table``."""
        return [key.child for key in table.referrers if key.child in rows] if table in parents else []

    main: list[UserTable] = []
    covered: set[UserTable] = set()
    families = {table: reachable(table, children) for table in rows}
    for table in sorted(rows, key=lambda each: (-len(families[each]), rows[each], each.name)):  # ancestors first
        if table not in covered:
            main.append(table)
            covered |= families[table]
    main.sort(key=lambda each: (-rows[each], each.name))
    named = main[:_NAMED_TABLES]
    related = sum(rows[each] for each in {each for table in named for each in families[table]}.difference(named))
    others = sum(rows.values()) - related - sum(rows[each] for each in named)
    parts = [_rows_of(table, rows[table], named) for table in named]
    parts += [plural(number, noun) for number, noun in ((related, "related row"), (others, "other row")) if number]
    return ", ".join(parts)


def _rows_of(table: UserTable, number: int, named: Sequence[UserTable]) -> str:
    """Put a number of rows of one table into words, such as "5 customers" or "1 row of status".

    The table's name is the noun where it is an English plural. The schema is added if another of the ``named`` tables
    has the same name.
    """
    if sum(each.relation == table.relation for each in named) > 1:
        return f"{plural(number, 'row')} of {table.name}"
    if number > 1 and _PLURAL_NOUN.fullmatch(table.relation):
        return f"{number:,} {table.relation}"
    return f"{plural(number, 'row')} of {table.relation}"


def command_words(request: UndoRequest | RestoreRequest) -> list[str]:
    """Return the arguments of `threefold records` that select the same rows as ``request``."""
    if isinstance(request, RestoreRequest):
        arguments, moment = [request.table, *request.keys], ["--to", iso(request.to)]
        moment += ["--confirm", request.confirm] if request.confirm else []
        if any(each.startswith("-") for each in arguments):
            return ["restore", *moment, "--", *arguments]
        return ["restore", *arguments, *moment]
    words = ["undo", str(request.transaction), *(["--table", request.table] if request.table else [])]
    words += ["--at", iso(request.at)] if request.at else []
    return (
        words
        + [word for each in request.keys for word in ("--key", each)]
        + ["--remove-created"] * request.remove_created
    )


def with_options(words: list[str], *options: str) -> list[str]:
    """Add ``options`` to the arguments from `command_words`, before a "--" that would end the options."""
    end = words.index("--") if words[0] == "restore" and "--" in words else len(words)
    return [*words[:end], *options, *words[end:]]
