"""Finds the rows of the past copy that contain all words of a text, in any columns and in any case.

Folding the case of each value takes most of a search's time, so the cheaper tests come first.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from operator import itemgetter
from typing import Final

from psycopg import errors

from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.names import key_text
from threefold.features.undo.records_results import Match
from threefold.features.undo.tables import INTEGERS, Heap, UserColumn, UserTable, shortened
from threefold.features.undo.undo_session import UndoSession
from threefold.kernel.errors import BadInput
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.sql_text import literal

_DIGITS_ONLY: Final = "DGINRTV"  # type categories: times, geometry, addresses, numbers, ranges, intervals, bits
_NEVER: Final = frozenset({"pg_catalog.bytea", "pg_catalog.bool", "pg_catalog.tsvector"})
_ACCENTED: Final = "".join(map(chr, (*range(0xC0, 0x250), *range(0x1E00, 0x1F00))))
_WITHOUT_STROKE: Final = str.maketrans("ØøŁłĐđ", "OoLlDd")

_MAX_CHARACTERS: Final = 200
# The planner expects many matches, so it would not start workers for a large table.
_PARALLEL: Final = {"parallel_setup_cost": "0", "parallel_tuple_cost": "0"}


@dataclass(frozen=True, slots=True)
class WordMatch:
    """The words of a search, with the SQL conditions that find them in any case.

    With ``accents``, a Latin letter also matches its accented forms, and rows in plain ASCII are left out.
    """

    words: Sequence[str]
    accents: bool = False

    def all_in(self, columns: Sequence[UserColumn]) -> str:
        """Return the SQL condition that each word occurs in at least one of these columns of a row.

        The cheaper tests come first, and IS TRUE keeps the planner from reordering them.
        """
        words = sorted(self.words, key=lambda word: (_has_case(word), -len(word)))
        tests = [_any(self._contains(column, word) for column in columns if _may_hold(column, word)) for word in words]
        if self.accents:
            texts = [column.text() for column in columns if _may_hold(column, "a")]
            multibyte = _any(f"octet_length({text}) > length({text})" for text in texts)
            tests.insert(sum(not _has_case(word) for word in words), multibyte)
        return f"({' AND '.join(tests)}) IS TRUE"

    def rank(self, columns: Sequence[UserColumn]) -> str:
        """Return SQL for a number that is the lower, the better a row fits the words.

        Best is a value that is the text, then values that consist of its words, such as a first and a last name. Then
        follow the text within a value, whole words anywhere, and parts of words.
        """
        words = ["".join(_forms(letter, accents=self.accents) for letter in word) for word in self.words]
        text, others = r"\s+".join(words), rf"(?:\W|{'|'.join(words)})*"
        ranks = (
            [f"^{text}$"],
            [f"^{others}{word}{others}$" for word in words],
            [rf"(^|\W){text}($|\W)"],
            [rf"(^|\W){word}($|\W)" for word in words],
        )
        cases = ""
        for rank, patterns in enumerate(ranks):
            tests = [_any(f"{column.text()} ~* {literal(pattern)}" for column in columns) for pattern in patterns]
            cases += f" WHEN {' AND '.join(tests)} THEN {rank}"
        return f"CASE{cases} ELSE {len(ranks)} END"

    def any_in(self, column: UserColumn) -> str:
        """Return the SQL condition that this column contains at least one of the words."""
        return _any(self._contains(column, word) for word in self.words if _may_hold(column, word))

    def applies_to(self, column: UserColumn) -> bool:
        """Tell whether the column's type could hold any of the words, so that it is worth searching."""
        return any(_may_hold(column, word) for word in self.words)

    def _contains(self, column: UserColumn, word: str) -> str:
        """Return the SQL condition that the column's text contains ``word``, in any case.

        The database's locale may know no case outside of ASCII, so a pattern lists the forms of other letters.
        """
        if not _has_case(word):
            return f"strpos({column.text()}, {literal(word)}) > 0"
        if word.isascii() and not self.accents:
            return f"strpos(lower({column.text()}), {literal(word.lower())}) > 0"
        return f"{column.text()} ~* {literal(''.join(_forms(letter, accents=self.accents) for letter in word))}"


def _any(conditions: Iterable[str]) -> str:
    """Join SQL conditions with OR. Without any condition, the result is false."""
    return f"({' OR '.join(conditions) or 'false'})"


def _has_case(word: str) -> bool:
    """Tell whether a word has letters with an upper and a lower case, which make its search slower."""
    return word.lower() != word.upper()


def _may_hold(column: UserColumn, word: str) -> bool:
    """Tell whether a column of this type is searched for ``word``. A date, for example, needs a word with a digit."""
    if column.type in INTEGERS:
        return word.removeprefix("-").isdigit()
    if column.category in _DIGITS_ONLY or column.type == "pg_catalog.uuid":
        return any(map(str.isdigit, word))
    return column.type not in _NEVER


@lru_cache
def _forms(letter: str, *, accents: bool) -> str:
    """Return a regular expression for a letter in both cases, and with ``accents`` for its accented forms too."""
    forms = {letter, letter.lower(), letter.upper()}
    patterns = sorted(map(re.escape, forms))
    if accents and (accented := "".join(each for each in _ACCENTED if _base_letter(each) in forms)):
        patterns.append(f"[{accented}]")
    return f"(?:{'|'.join(patterns)})"


def _base_letter(letter: str) -> str:
    """Return a letter without its accent or stroke, such as "e" for "é" and "o" for "ø"."""
    return unicodedata.normalize("NFD", letter)[0].translate(_WITHOUT_STROKE)


def search_words(text: str) -> list[str]:
    """Split a search text into its words. Raises BadInput if it is empty, too long, or has a NUL character."""
    words = unicodedata.normalize("NFC", text).split()
    if not words or len(text) > _MAX_CHARACTERS or "\0" in text:
        raise BadInput(f"invalid search text: 1 to {_MAX_CHARACTERS} characters are required", hint="search for a name")
    return words


async def search(
    past: UndoSession,
    tables: Sequence[UserTable],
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
    past: UndoSession,
    tables: Sequence[UserTable],
    words: WordMatch,
    rules: ApplicationRules,
    limit: int,
    progress: Progress,
) -> tuple[list[Match], list[str]]:
    """Make one pass over the tables for the ``limit`` best rows, and return them with notes.

    Of equal rows, those of tables that others reference come first. A locked table is skipped with a note.
    """
    found: list[tuple[int, Match]] = []
    locked = []
    heaps = [(table, heap) for table in sorted(tables, key=lambda each: -len(each.referrers)) for heap in table.heaps]
    progress.step("search", "searching with accents" if words.accents else "searching", total=len(heaps), unit="tables")
    for table, heap in heaps:
        try:
            found += await _search_heap(past, table, heap, words, rules, limit)
        except errors.LockNotAvailable:
            locked.append(table.name)
        except errors.UntranslatableCharacter:
            return [], ["the database's encoding cannot hold this text"]
        progress.advance(1)
    names = ", ".join(dict.fromkeys(locked))
    best = [match for _, match in sorted(found, key=itemgetter(0))[:limit]]
    return best, [f"tables that were locked at that time are not searched: {names}"] if names else []


async def _search_heap(
    past: UndoSession, table: UserTable, heap: Heap, words: WordMatch, rules: ApplicationRules, limit: int
) -> list[tuple[int, Match]]:
    """Return the ``limit`` best rows of one heap that contain all words and are not erased, with ranks."""
    columns = [column for column in table.columns.values() if words.applies_to(column)]
    if not columns:
        return []
    erased = rules.erased(table.text_by_name) or "false"
    shown = ", ".join(f"CASE WHEN {words.any_in(column)} THEN {shortened(column.text())} END" for column in columns)
    rows = await past.rows(f"""SELECT ARRAY[{table.texts(table.key)}]::text[], ARRAY[{shown}], {words.rank(columns)}
        FROM ONLY {heap.sql} t WHERE {words.all_in(columns)} AND ({erased}) IS NOT TRUE
        ORDER BY 3, t.ctid LIMIT {limit}""")
    return [
        (rank, Match(table.name, key_text(key), {c.name: text for c, text in zip(columns, texts, strict=True) if text}))
        for key, texts, rank in rows
    ]
