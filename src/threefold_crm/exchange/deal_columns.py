"""Completes the proposal for a file of deals, so that no result, date, amount or currency is left out unasked.

column_mapping.py gives the known names their fields. If deals then lack one of these values, each remaining column
that could hold it gets a question. Reasons never quote a cell, because they are stored. Pure.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from threefold_crm.exchange import (
    column_mapping,
    column_names,
    consent_words,
    foreign_words,
    import_cells,
    value_counts,
)
from threefold_crm.exchange.column_mapping import Column
from threefold_crm.exchange.column_words import folded, terms, words_of
from threefold_crm.exchange.file_reading import SAMPLE_ROWS
from threefold_crm.model import written_dates, written_numbers
from threefold_crm.model.crm_errors import InvalidValue

# These patterns are searched in the words and the terms of a column's name.
_OF_STAGE: Final = (
    r"\b(?:stage|status|state|milestone|progress|stand|steg|fas|trinn?|stadie|vaihe|etap|faze|asama)\b"
    "|стадия|этап|статус|阶段"
)
_NOT_OF_STAGE: Final = r"\b(?:forecast\w*|previous|next|billing|shipping|address|date|days|probability)\b"
_OF_RESULT: Final = rf"\b(?:{foreign_words.RESULT_WORDS}|win|sold|signed|success\w*)\b"
_OF_CLOSING: Final = r"\b(?:won|win|close|sign\w*|sold|sales|order\w*|booked|auftrag\w*|gewonnen)\b"
_NOT_OF_CLOSING: Final = (
    r"\b(?:creat\w*|add|added|entered|modified|modstamp|write|last|next|activit\w*|change|birth\w*)\b"
)
_OF_AMOUNT: Final = r"\b(?:amount|value|revenue|price|total|sum|summe|worth)\b"
_NOT_OF_AMOUNT: Final = (
    r"\b(?:ids?|number|code|reference|row|version|phone|mobile|fax|zip|plz|probability|wahrscheinlichkeit|percent"
    r"|weighted|score|priority|count|quantity|employees|days|age|date|is|stage|status|owner|user|activities"
    r"|annual revenue|fiscal)\b"
)
_ALONE_NO_AMOUNT: Final = r"\bpipeline\b|^(?:year|quarter|month|currency)\b"  # but "Pipeline value" is one
_RESULT_NAMES: Final = r"(?:deal|opportunity)?(?:outcome|result|ergebnis|resultat|resultado|esito|winloss|wonorlost)"
_DATE_AS_NUMBER: Final = re.compile(r"[34]\d{4}(?:\.\d+)?|20\d{6}|1\d{9}(?:\d{3})?")
_UNKNOWN: Final = ""  # the meaning of a value about which the import will ask
_REASONS: Final = {
    "stage": "No other column has the stage.",
    "outcome": "The values may say whether a deal is won or lost.",
    "close_on": "A won deal needs the day on which it was won.",
    "value": "The values may be amounts, and some deals have none.",
    "currency": "The values are currencies.",
}


@dataclass(slots=True)
class _Sampled:
    """A column with its first cells and its present proposal."""

    name: str
    cells: list[str]
    proposal: Column

    @property
    def filled(self) -> list[str]:
        return [cell for cell in self.cells if cell]

    @property
    def field(self) -> str:
        """The field that the column has, or about which it is asked."""
        return self.proposal.field or self.proposal.question

    def meanings(self, field: str) -> list[str]:
        """Return what each cell means as a stage or as an outcome; an empty text where that is unknown."""
        return [
            foreign_words.known_deal_meaning(field, self.name, value_counts.value_of(cell))
            if cell
            else value_counts.NOTHING
            for cell in self.cells
        ]

    def is_named(self, pattern: str) -> bool:
        return re.search(pattern, " ".join([*words_of(self.name), *sorted(terms(self.name))])) is not None

    def mostly(self, fits: Callable[[str], object]) -> bool:
        return 2 * sum(bool(fits(cell)) for cell in self.filled) >= len(self.filled) > 0


def completed(header: Sequence[str], sample: Sequence[Sequence[str]], proposed: Sequence[Column]) -> list[Column]:
    """Return the proposal with the columns that say won or lost, and with the questions."""
    columns = [
        _Sampled(name, [import_cells.clean(row[at]) for row in sample], proposed[at]) for at, name in enumerate(header)
    ]
    for column in filter(_is_outcome, _left_out(columns)):
        column.proposal = Column("outcome", "The name says that the column tells won from lost.")
    for field, rivals, may_be in (
        ("stage", ("stage", "outcome"), _may_be_stage),
        ("outcome", ("outcome",), partial(_may_be_outcome, columns)),
        ("close_on", ("close_on",), partial(_may_be_date, columns)),
        ("value", ("value", "value_cents"), _may_be_amount),
        ("currency", ("currency",), _may_be_currency),
    ):
        taken = [each for each in columns if each.field in rivals and each.filled]
        for column in _left_out(columns):
            is_possible = may_be(column, taken) if column.filled else _may_follow(field, column, taken)
            if is_possible:
                column.proposal = Column("", _REASONS[field], field)
    return [each.proposal for each in columns]


def _left_out(columns: Sequence[_Sampled]) -> list[_Sampled]:
    return [each for each in columns if not each.field]


def _said_by_row(columns: Sequence[_Sampled]) -> list[set[str]]:
    """Return the meanings that the columns of the stage and of the outcome have in each row."""
    meanings = [each.meanings(each.field) for each in columns if each.field in foreign_words.DEAL_TOPICS]
    return [{each[row] for each in meanings} for row in range(len(columns[0].cells))]


def _is_outcome(column: _Sampled) -> bool:
    if foreign_words.flag_meanings(column.name):
        return not column.filled or column.mostly(consent_words.is_answer)
    meant = column_names.meaning("deals", column.name)
    return meant.target == "outcome" if meant else re.fullmatch(_RESULT_NAMES, folded(column.name)) is not None


def _may_be_stage(column: _Sampled, taken: Sequence[_Sampled]) -> bool:
    if column.is_named(_NOT_OF_STAGE):
        return False
    if taken:  # "won or lost" says nothing about the stages of open deals
        return "stage" in terms(column.name) and all(each.proposal.field == "outcome" for each in taken)
    return column.is_named(_OF_STAGE) or column.mostly(_is_like_stage)


def _may_be_outcome(columns: Sequence[_Sampled], column: _Sampled, taken: Sequence[_Sampled]) -> bool:
    """Whether the column may have a result that the other columns lack."""
    if column.is_named(_NOT_OF_STAGE):
        return False
    if not taken and column.is_named(_OF_RESULT) and all(map(consent_words.is_answer, column.filled)):
        return True
    meanings = column.meanings("outcome")
    if not taken and column.is_named(_OF_STAGE):
        meanings = [
            known or foreign_words.likely_deal_meaning(cell) for known, cell in zip(meanings, column.cells, strict=True)
        ]
    if set(meanings).isdisjoint(foreign_words.CLOSED) or column.mostly(_is_date):
        return False
    rows = [
        (own, said) for own, said in zip(meanings, _said_by_row(columns), strict=True) if own in foreign_words.CLOSED
    ]
    if foreign_words.is_lost_reason(column.name):  # it can remain in a deal that was won later
        return not taken and any(said.isdisjoint({_UNKNOWN, *foreign_words.CLOSED}) for _, said in rows)
    return any(own not in said for own, said in rows)


def _may_be_date(columns: Sequence[_Sampled], column: _Sampled, taken: Sequence[_Sampled]) -> bool:
    """Whether the column may have the actual day of closing. An expected day does not settle that."""
    if column.is_named(_NOT_OF_CLOSING) and not column.is_named(r"\bwon\b"):
        return False
    has_numbered_days = "date" in terms(column.name) and column.mostly(_DATE_AS_NUMBER.fullmatch)
    if not has_numbered_days and not column.mostly(_is_date):
        return False
    actual = [each for each in taken if not column_mapping.is_estimate(each.name)]
    if not taken or column.is_named(_OF_CLOSING):
        return _fills_gap(column, actual)
    rows = zip(column.cells, _said_by_row(columns), strict=True)
    of_won_deals = [cell if said & {"won", _UNKNOWN} else "" for cell, said in rows]
    return _fills_gap(replace(column, cells=of_won_deals), actual)


def _may_be_amount(column: _Sampled, taken: Sequence[_Sampled]) -> bool:
    if column.is_named(_NOT_OF_AMOUNT) or "%" in column.name or not column.mostly(_is_amount):
        return False
    is_named = column.is_named(_OF_AMOUNT)
    if not is_named and (taken or column.is_named(_ALONE_NO_AMOUNT) or _is_counter(column.filled)):
        return False
    return _fills_gap(column, taken)


def _may_be_currency(column: _Sampled, taken: Sequence[_Sampled]) -> bool:
    return not taken and all(
        len(cell) <= 3 and foreign_words.currencies_in(f" {cell.upper()}") for cell in column.filled
    )


def _may_follow(field: str, column: _Sampled, taken: Sequence[_Sampled]) -> bool:
    """Judge an empty column by its name: in a long file that begins with the open deals, its values come later."""
    if len(column.cells) < SAMPLE_ROWS or not all(column_mapping.is_estimate(each.name) for each in taken):
        return False
    if field == "close_on":
        is_day = column.is_named(r"\b(?:date|on|am)\b|datum")
        return is_day and column.is_named(_OF_CLOSING) and not column.is_named(_NOT_OF_CLOSING)
    return field == "value" and not taken and column.is_named(_OF_AMOUNT) and not column.is_named(_NOT_OF_AMOUNT)


def _fills_gap(column: _Sampled, taken: Sequence[_Sampled]) -> bool:
    """Whether the column has a value in a row in which the field's columns are empty or zero."""
    rows = zip(column.cells, *(each.cells for each in taken), strict=True)
    return any(re.search("[1-9]", own) and not re.search("[1-9]", "".join(others)) for own, *others in rows)


def _is_counter(cells: Sequence[str]) -> bool:
    """Whether the cells are flags or the numbers of their rows."""
    return all(cell in ("0", "1", str(at), str(at + 1)) for at, cell in enumerate(cells))


def _is_like_stage(cell: str) -> bool:
    return bool(foreign_words.known_deal_meaning("stage", "", cell) or foreign_words.likely_deal_meaning(cell))


def _is_date(cell: str) -> bool:
    day = foreign_words.without_time(cell[:60])
    return not day.isdigit() and any(_is_read(written_dates.read_date, day, order=each) for each in ("dmy", "mdy"))


def _is_amount(cell: str) -> bool:
    return any(_is_read(written_numbers.read_amount, cell.rstrip("kKM"), decimal=mark) for mark in ".,")


def _is_read(read: Callable[..., object], text: str, **how: str) -> bool:
    try:
        read(text, **how)
    except InvalidValue:
        return False
    return True
