"""Reads the consents and opt-outs of a row, by the meanings that value_questions.py has given to the values. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final

from threefold_crm.exchange import consent_words, import_rules, value_counts
from threefold_crm.exchange.import_rules import OPT_OUTS, RowError
from threefold_crm.model import opt_outs

_HINT: Final = "write yes or no, or say what the value means (option `meanings`)"


def add_meaning(values: dict[str, Any], meaning: str) -> None:
    """Set the fields of a meaning in the values of a row. An opt-out in any column counts before a consent."""
    for name in meaning.split(","):
        if name in opt_outs.LABELS:
            values[name] = True
            if name in opt_outs.WITHDRAWN_CONSENTS:
                values[opt_outs.WITHDRAWN_CONSENTS[name]] = False
        elif name in opt_outs.WITHDRAWN_CONSENTS.values():
            values.setdefault(name, True)


def has_opt_out(values: Mapping[str, Any]) -> bool:
    return any(map(values.get, opt_outs.LABELS))


class ConsentReader:
    """Reads the consents and opt-outs from the rows of one file.

    ``columns`` has the field of each column. ``meanings`` has, by a column's position, the meaning of each value's key.
    """

    def __init__(
        self,
        header: Sequence[str],
        columns: Sequence[str],
        meanings: Mapping[int, Mapping[str, str]],
        notes: Counter[str],
    ) -> None:
        self._header, self._notes = header, notes
        self._left_out = [at for at, target in enumerate(columns) if not target and at not in meanings]
        self._may_refuse = lru_cache(maxsize=256)(consent_words.may_refuse)
        self._readers = {
            at: lru_cache(maxsize=64)(partial(value_counts.meanings_in, meanings=meanings[at]))
            for at, target in enumerate(columns)
            if target in OPT_OUTS and at in meanings
        }

    def read(self, row: int, cells: Sequence[str], values: dict[str, Any]) -> list[RowError]:
        """Add the consents and opt-outs of a row to ``values``. A value without a meaning makes the row bad."""
        faults = []
        for at, meanings_in in self._readers.items():
            if not (found := meanings_in(cells[at])):
                faults.append(RowError(row, import_rules.column_label(self._header, at), "must be yes or no", _HINT))
            for meaning in found:
                add_meaning(values, meaning)
        for at in self._left_out:
            if cells[at] and self._may_refuse(cells[at]) and not has_opt_out(values):
                label = import_rules.column_label(self._header, at)
                self._notes[f"the column “{label}” may mention an opt-out and is not imported"] += 1
        return faults

    def may_opt_out(self, cells: Sequence[str]) -> bool:
        """Whether a row that is not read has an opt-out, also if surplus cells have moved it."""
        surplus = max(len(cells) - len(self._header), 0)
        for at, meanings_in in self._readers.items():
            for cell in cells[at : at + surplus + 1]:
                # The values of such a row are not counted, so this one can lack a meaning.
                if any(name in opt_outs.LABELS for each in meanings_in(cell) for name in each.split(",")) or (
                    not meanings_in(cell) and consent_words.yes_no(cell)
                ):
                    return True
        return False
