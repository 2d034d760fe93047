"""Reads table names and keys as users type them, and writes keys in the same form. Pure."""

from __future__ import annotations

import csv
import difflib
import io
import re
import unicodedata
from collections.abc import Callable, Collection, Sequence

from threefold.kernel.errors import BadInput

_QUOTED = re.compile(r'"((?:[^"]|"")*)"')


def choose_table(typed: str, names: Collection[str]) -> str:
    """Return the one of ``names``, each written as schema.table, that a user means by ``typed``.

    The schema, the quotes and the right case are optional. Raises BadInput if no table or several tables match.
    """
    unquoted = _QUOTED.sub(lambda match: match[1].replace('""', '"'), typed.strip())
    attempts: list[tuple[str, Callable[[str], str]]] = [(typed, str), (unquoted, str), (unquoted, _folded)]
    for text, form in attempts:
        found = [name for name in names if form(name) == form(text)]
        found = found or [name for name in names if form(name).endswith(f".{form(text)}")]
        if len(found) == 1:
            return found[0]
        if found:
            raise BadInput(f"table {typed} is ambiguous", hint=f"write {' or '.join(sorted(found)[:5])}")
    spellings = {each: name for name in names for each in (name, name.partition(".")[2])}
    near = difflib.get_close_matches(unquoted, spellings, n=1)
    hint = f"did you mean {spellings[near[0]]}?" if near else "if it is in another database, add --database NAME"
    raise BadInput(f"table {typed} not found", hint=hint)


def _folded(text: str) -> str:
    """Normalise a name for a comparison that ignores its case and its Unicode form."""
    return unicodedata.normalize("NFC", text).casefold()


def parse_key(typed: str, table: str, columns: Sequence[str]) -> tuple[str, ...]:
    """Split a key that a user has typed into one value for each of the key's ``columns``.

    A composite key is a line of CSV, and a single value is taken as it is. Raises BadInput.
    """
    if not columns:
        raise BadInput(
            f"{table} has no primary key or unique index, so its rows cannot be named",
            hint="undo the transaction for the whole table: use --table without --key",
        )
    try:
        values = (typed,) if len(columns) == 1 else tuple(next(csv.reader([typed], skipinitialspace=True)))
    except csv.Error:
        values = ()
    if len(values) != len(columns) or "\0" in typed:
        raise BadInput(
            f"invalid key {typed!r} of {table}",
            hint=f"write {','.join(columns)} in this order; a value with a comma needs double quotes",
        )
    return values


def key_text(values: Sequence[str | None]) -> str:
    """Write the values of a key as a user would type them, which is the form that `parse_key` reads."""
    if len(values) == 1:
        return values[0] or ""
    line = io.StringIO()
    blank_first = any(value and value.startswith(" ") for value in values)
    csv.writer(line, quoting=csv.QUOTE_ALL if blank_first else csv.QUOTE_MINIMAL).writerow(values)
    return line.getvalue().removesuffix("\r\n")
