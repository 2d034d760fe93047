"""Finds the rows of the past copy that contain all words of a text, in any columns and in any case."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from psycopg import errors

from threefold.features.undo.names import key_text
from threefold.features.undo.past.word_match import WordMatch
from threefold.features.undo.results import Match
from threefold.features.undo.rules import ApplicationRules
from threefold.features.undo.session import Session
from threefold.features.undo.tables import Heap, Table, shortened
from threefold.kernel.errors import BadInput
from threefold.kernel.output.progress import Progress

_MAX_CHARACTERS: Final = 200
# The planner expects many matches and an early end at the LIMIT, so it would not start workers for a large table.
_PARALLEL: Final = {"parallel_setup_cost": "0", "parallel_tuple_cost": "0"}


def search_words(text: str) -> list[str]:
    """Split a search text into its words. Raises BadInput if it is empty, too long, or has a NUL character."""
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
    """Search these tables of the past copy for up to ``limit`` rows with all ``words``, and return them with notes.

    If no row has the words as typed, a second pass allows accents.
    """
    await past.configure(_PARALLEL)
    found, notes = await _search_tables(past, tables, WordMatch(words), rules, limit, progress)
    if found or not re.search("[A-Za-z]", "".join(words)) or await past.value("SHOW server_encoding") != "UTF8":
        return found, notes
    return await _search_tables(past, tables, WordMatch(words, accents=True), rules, limit, progress)


async def _search_tables(
    past: Session, tables: Sequence[Table], words: WordMatch, rules: ApplicationRules, limit: int, progress: Progress
) -> tuple[list[Match], list[str]]:
    """Make one pass over the tables for up to ``limit`` matching rows, and return them with notes.

    Tables that others reference come first, because they hold the records. A locked table is skipped with a note.
    """
    found: list[Match] = []
    locked = []
    heaps = [(table, heap) for table in sorted(tables, key=lambda each: -len(each.referrers)) for heap in table.heaps]
    progress.step("search", "searching with accents" if words.accents else "searching", total=len(heaps), unit="tables")
    for table, heap in heaps:
        try:
            found += await _search_heap(past, table, heap, words, rules, limit - len(found))
        except errors.LockNotAvailable:
            locked.append(table.name)
        except errors.UntranslatableCharacter:
            return [], ["the database's encoding cannot hold this text"]
        progress.advance(1)
    names = ", ".join(dict.fromkeys(locked))
    return found, [f"tables that were locked at that time are not searched: {names}"] if names else []


async def _search_heap(
    past: Session, table: Table, heap: Heap, words: WordMatch, rules: ApplicationRules, limit: int
) -> list[Match]:
    """Return up to ``limit`` rows of one table or partition that contain all words and are not erased."""
    columns = [column for column in table.columns.values() if words.applies_to(column)]
    if not columns or not limit:
        return []
    erased = rules.erased(table.text_by_name) or "false"
    shown = ", ".join(f"CASE WHEN {words.any_in(column)} THEN {shortened(column.text())} END" for column in columns)
    rows = await past.rows(f"""SELECT ARRAY[{table.texts(table.key)}]::text[], ARRAY[{shown}] FROM ONLY {heap.sql} t
        WHERE {words.all_in(columns)} AND ({erased}) IS NOT TRUE LIMIT {limit}""")
    return [
        Match(table.name, key_text(key), {c.name: value for c, value in zip(columns, values, strict=True) if value})
        for key, values in rows
    ]
