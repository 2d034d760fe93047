"""Builds the SQL conditions that a row contains some words. Pure.

Folding the case of each value takes most of a search's time, so the cheaper tests come first.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from threefold.features.undo.tables import INTEGERS, Column
from threefold.kernel.output.sql_text import literal

_DIGITS_ONLY: Final = "DGINRTV"  # type categories: times, geometry, addresses, numbers, ranges, intervals, bits
_NEVER: Final = frozenset({"pg_catalog.bytea", "pg_catalog.bool", "pg_catalog.tsvector"})
_ACCENTED: Final = "".join(map(chr, (*range(0xC0, 0x250), *range(0x1E00, 0x1F00))))
_WITHOUT_STROKE: Final = str.maketrans("ØøŁłĐđ", "OoLlDd")


@dataclass(frozen=True, slots=True)
class WordMatch:
    """The words of a search, with the SQL conditions that find them in any case.

    With ``accents``, a Latin letter also matches its accented forms, and rows in plain ASCII are left out.
    """

    words: Sequence[str]
    accents: bool = False

    def all_in(self, columns: Sequence[Column]) -> str:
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

    def any_in(self, column: Column) -> str:
        """Return the SQL condition that this column contains at least one of the words."""
        return _any(self._contains(column, word) for word in self.words if _may_hold(column, word))

    def applies_to(self, column: Column) -> bool:
        """Tell whether the column's type could hold any of the words, so that it is worth searching."""
        return any(_may_hold(column, word) for word in self.words)

    def _contains(self, column: Column, word: str) -> str:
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


def _may_hold(column: Column, word: str) -> bool:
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
