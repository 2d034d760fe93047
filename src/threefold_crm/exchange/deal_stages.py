"""Decides the stage of an imported deal from all the columns that speak of it.

A column that says won or lost outranks the name of the stage. Several such columns narrow the result together: "Closed:
yes" and "Won: no" mean lost. Pure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

from threefold_crm.exchange import column_mapping, deal_words, import_cells, import_rules, value_counts
from threefold_crm.exchange.deal_words import CLOSED
from threefold_crm.exchange.import_rules import RowError
from threefold_crm.model.record_types import STAGES

_ANY: Final = frozenset({*CLOSED, "open"})
_RESULTS: Final = {  # that a meaning allows
    **{result: frozenset({result}) for result in _ANY},
    "not_won": _ANY - {"won"},
    "not_lost": _ANY - {"lost"},
    "closed": _ANY - {"open"},
}
_UNDECIDED: Final = (
    "says that the deal is closed, but no column says whether it is won or lost",
    "give its stage the meaning won or lost, or leave this column out",
)


class StageReader:
    """Reads the stage of each row. ``meanings``: by the position of a column, the meaning of each of its values."""

    def __init__(
        self,
        header: Sequence[str],
        fields: Sequence[str],
        meanings: Mapping[int, Mapping[str, str]],
        notes: Counter[str],
    ) -> None:
        self._header = header
        self._fields = fields
        self._meanings = meanings
        self._notes = notes
        self._stages = self._columns("stage")
        self._outcomes = self._columns("outcome")
        self._dates = {at: each for at in self._columns("close_on") if (each := deal_words.result_dated_by(header[at]))}
        self._meaning = lru_cache(maxsize=1024)(self._look_up)

    def _columns(self, field: str) -> list[int]:
        positions = [at for at, each in enumerate(self._fields) if each == field]
        return column_mapping.ranked("deals", self._header, positions)

    def _look_up(self, at: int, cell: str) -> str:
        value = value_counts.value_of(cell)
        if value == value_counts.EMPTY:
            return value_counts.NOTHING
        meanings = self._meanings.get(at, {})
        return (
            meanings.get(value_counts.key_of(value))
            or deal_words.known(self._fields[at], self._header[at], value)
            or meanings.get(value_counts.OTHER, value_counts.NOTHING)
        )

    def read(self, number: int, cells: Sequence[str], values: dict[str, Any]) -> list[RowError]:
        """Add the stage to ``values``, if the row has one. Returns the row's faults."""
        said = {at: self._meaning(at, cells[at]) for at in (*self._stages, *self._outcomes)}
        stage = next((each for each in said.values() if each in STAGES), None)
        outcomes = [said[at] for at in self._outcomes]
        if stage not in CLOSED:
            outcomes += [result for at, result in self._dates.items() if import_cells.clean(cells[at])]
        results = _possible_results(outcomes)
        if results == _RESULTS["closed"] and stage not in CLOSED:
            at = next(at for at in self._outcomes if said[at] == "closed")
            return [RowError(number, import_rules.column_label(self._header, at), *_UNDECIDED)]
        if stage := self._within(results, stage):
            values["stage"] = stage
        return []

    def _within(self, results: frozenset[str], stage: str | None) -> str | None:
        """Return the stage if it agrees with the possible results, and otherwise a stage that does."""
        if (stage if stage in CLOSED else "open") in results:
            return stage
        if "open" in results:
            self._notes[f"the stage means {stage}, but another column denies that; the deal is in negotiation"] += 1
            return "negotiation"
        (result,) = results
        self._notes[f"another column outranks the stage: the deal is {result}"] += stage is not None
        return result


def _possible_results(outcomes: Sequence[str]) -> frozenset[str]:
    """Return the results that all the meanings allow. Of two that contradict each other, the first one counts."""
    results = _ANY
    for meaning in outcomes:
        if narrowed := results & _RESULTS.get(meaning, _ANY):
            results = narrowed
    return results
