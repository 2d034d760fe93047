"""Counts the distinct values of each column of a file, in memory that does not depend on the file's size.

All dates count as the one value `DATE`. A column with more than `MAX_VALUES` values keeps only those that can be about
consent, and counts the others as `OTHER`. Pure.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from threefold_crm.exchange import consent_words, import_cells

MAX_VALUES: Final = 30
EMPTY: Final = ""
DATE: Final = "(a date)"
OTHER: Final = "*"
NOTHING: Final = "nothing"  # the meaning that sets no field
_MAX_LENGTH: Final = 300
_BATCH_CELLS: Final = 20_000
_DATE: Final = re.compile(r"(?!0000)\d{1,4}([./-])\d{1,2}\1\d{2,4}(?:$|[ T,])")
Counts = list[tuple[str, int]]  # the values of one column, the most frequent first


def value_of(cell: str) -> str:
    """Return the text by which a cell is counted and shown."""
    if _DATE.match(cell):
        return DATE
    text = " ".join(import_cells.clean(cell[:_MAX_LENGTH]).replace("\0", "").split())
    return f"'{OTHER}'" if text == OTHER else DATE if _DATE.match(text) else text


def key_of(value: str) -> str:
    """Return the text by which values are compared."""
    return value.casefold()


def meanings_in(cell: str, meanings: Mapping[str, str]) -> list[str]:
    """Return the meanings of a cell, or of the tags in it. ``meanings``: by key. Empty if the cell has none."""
    key = key_of(value_of(cell))
    keys = [key] if key in meanings else [each for each in consent_words.entries_of(key) if each in meanings]
    if not keys and (key == EMPTY or (OTHER in meanings and consent_words.yes_no(key) is False)):
        return [NOTHING]  # a column with many values may have counted this cell as `OTHER`
    return [meanings[each] for each in keys or [OTHER] if each in meanings]


def count(header: Sequence[str], rows: Iterable[Sequence[str]], max_values: int = MAX_VALUES) -> list[Counts]:
    """Count the values of each column. Each row has one cell for each column."""
    columns = [_ColumnCounter(name, max_values) for name in header]
    remaining = iter(rows)
    while batch := list(islice(remaining, max(_BATCH_CELLS // len(header), 1))):
        for column, cells in zip(columns, zip(*batch, strict=True), strict=True):
            column.add(cells)
    return [column.counts() for column in columns]


class _ColumnCounter:
    def __init__(self, name: str, max_values: int) -> None:
        self._max_values = max_values
        self._counts: Counter[str] = Counter()  # by key
        self._spellings: dict[str, str] = {}
        self._has_many = False
        phrase = consent_words.phrase_of(name)
        self._is_named_for_consent = phrase is not None and (phrase.has_stem or phrase.refuses)

    def add(self, cells: Sequence[str]) -> None:
        if self._has_many and not self._is_named_for_consent:  # only a refusal needs a look at its cell
            found = list(filter(consent_words.may_refuse, cells)) if consent_words.may_refuse("\n".join(cells)) else []
            empty = cells.count(EMPTY)
            self._counts.update({EMPTY: empty, OTHER: len(cells) - len(found) - empty})
            cells = found
        for cell, many in Counter(cells).items():
            self._add_value(value_of(cell), many)

    def _add_value(self, value: str, many: int) -> None:
        for each in self._kept_parts(value) if self._has_many else [value]:
            self._counts[key_of(each)] += many
            self._spellings.setdefault(key_of(each), each)
        if not self._has_many and len(self._counts) > self._max_values:
            before = self.counts()
            self._counts, self._spellings, self._has_many = Counter(), {}, True
            for each, its_count in before:
                self._add_value(each, its_count)

    def _kept_parts(self, value: str) -> list[str]:
        """Return what a column with many values counts for a value."""
        if value == EMPTY or (self._is_named_for_consent and (value == DATE or consent_words.is_answer(value))):
            return [value]
        refusals = [each for each in consent_words.entries_of(value) if consent_words.refusal_in(each)]
        has_room = len(self._counts) < 2 * MAX_VALUES
        return [each for each in refusals if has_room or key_of(each) in self._counts] or [OTHER]

    def counts(self) -> Counts:
        return [(self._spellings.get(key, key), many) for key, many in self._counts.most_common() if many]
