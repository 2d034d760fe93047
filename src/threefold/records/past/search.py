"""Finds the rows of the past copy that contain all words of a text, in any columns and in any case."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from psycopg import errors

from threefold.kernel.errors import BadInput
from threefold.kernel.progress import Progress
from threefold.kernel.sql_text import literal
from threefold.records.names import key_text
from threefold.records.results import Match
from threefold.records.rules import ApplicationRules
from threefold.records.session import Session
from threefold.records.tables import Column, Heap, Table, shortened

_MAX_CHARACTERS: Final = 200
_DIGITS_ONLY: Final = "DGINRTV"  # type categories: times, geometry, addresses, numbers, ranges, intervals, bits
_NEVER: Final = frozenset({"pg_catalog.bytea", "pg_catalog.bool", "pg_catalog.tsvector"})


def search_words(text: str) -> list[str]:
    """Raises BadInput."""
    words = unicodedata.normalize("NFC", text).split()
    if not words or len(text) > _MAX_CHARACTERS or "\0" in text:
        raise BadInput(f"invalid search text: 1 to {_MAX_CHARACTERS} characters are required", hint="search for a name")
    return words


async def search(
    past: Session,
    tables: Sequence[Table],
    words: Sequence[str],
    rules: ApplicationRules,
    limit: int,
    progress: Progress,
) -> tuple[list[Match], list[str]]:
    """Up to ``limit`` rows, and notes. Tables that others reference come first: they hold the records."""
    found: list[Match] = []
    notes = []
    heaps = [(table, heap) for table in sorted(tables, key=lambda each: -len(each.referrers)) for heap in table.heaps]
    progress.step("search", "searching", total=len(heaps), unit="tables")
    for table, heap in heaps:
        try:
            found += await _search_heap(past, table, heap, words, rules, limit - len(found))
        except errors.LockNotAvailable:
            notes.append(f"{table.name} is not searched, because it was locked at that time")
        except errors.UntranslatableCharacter:
            return [], ["the database's encoding cannot hold this text"]
        progress.advance(1)
    return found, notes


async def _search_heap(
    past: Session, table: Table, heap: Heap, words: Sequence[str], rules: ApplicationRules, limit: int
) -> list[Match]:
    columns = [column for column in table.columns.values() if any(_may_hold(column, word) for word in words)]
    if not columns or not limit:
        return []
    conditions = [" OR ".join(_contains(column, word) for column in columns) for word in words]
    conditions.append(f"({rules.erased(table.text_by_name) or 'false'}) IS NOT TRUE")
    shown = ", ".join(
        f"CASE WHEN {' OR '.join(_contains(column, word) for word in words)} THEN {shortened(column.text())} END"
        for column in columns
    )
    rows = await past.rows(f"""SELECT ARRAY[{table.texts(table.key)}]::text[], ARRAY[{shown}] FROM ONLY {heap.sql} t
        WHERE ({") AND (".join(conditions)}) LIMIT {limit}""")
    return [
        Match(table.name, key_text(key), {c.name: value for c, value in zip(columns, values, strict=True) if value})
        for key, values in rows
    ]


def _may_hold(column: Column, word: str) -> bool:
    if column.category in _DIGITS_ONLY or column.type == "pg_catalog.uuid":
        return any(map(str.isdigit, word))
    return column.type not in _NEVER


def _contains(column: Column, word: str) -> str:
    """The database's locale may know no case outside of ASCII, so the pattern lists the forms of other letters."""
    if word.isascii():
        return f"strpos(lower({column.text()}), {literal(word.lower())}) > 0"
    forms = (sorted(map(re.escape, {letter, letter.lower(), letter.upper()})) for letter in word)
    pattern = "".join(f"(?:{'|'.join(each)})" for each in forms)
    return f"{column.text()} ~* {literal(pattern)}"
