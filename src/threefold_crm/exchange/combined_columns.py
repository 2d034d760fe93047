"""Reads the values of an imported row that several columns decide together. Pure.

`ConsentReader` reads the consents and opt-outs, by the meanings that value_questions.py has given to the values.

`PhoneReader` collects the telephone numbers from all columns. The first one is the contact's ``phone``.

`StageReader` decides the stage of a deal from all the columns that speak of it. A column that says won or lost outranks
the name of the stage. Several such columns narrow the result together: "Closed: yes" and "Won: no" mean lost.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from itertools import product
from typing import Any, Final

from threefold_crm.exchange import (
    column_mapping,
    consent_words,
    dialling_codes,
    foreign_words,
    import_cells,
    import_rules,
    value_counts,
)
from threefold_crm.exchange.column_words import terms
from threefold_crm.exchange.foreign_words import CLOSED
from threefold_crm.exchange.import_rules import AREA_CODE, CALLING_CODE, CODES, OPT_OUTS, RowError
from threefold_crm.model import field_validation, opt_outs, phone_numbers, written_numbers, written_values
from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.opt_outs import NO_CALLS
from threefold_crm.model.record_types import PHONE, STAGES, Field

_HINT: Final = "write yes or no, or say what the value means (option `meanings`)"

FORMAT_AS_TEXT: Final = "format the column as text in the spreadsheet and enter the value again"
SHORTENED: Final = "was shortened by a spreadsheet to a number with E+, and digits are lost"
ERROR: Final = "is an error of the spreadsheet, which reads a leading + or = as a formula"
_CALCULATED: Final = "was turned into a date or a negative number by a spreadsheet"
_CALCULATED_PHONE: Final = re.compile(r"-\d{2,}|(?:19|20)\d\d-[01]\d-[0-3]\d")  # +49-30-123 gives -104
_PLAIN: Final = re.compile(r"(?!\d{4}-\d\d-\d\d$|.{9,}/)[+(\d][\d ()/-]{3,38}\d")
_DIGITS: Final = r"(?:[^\d,/]{0,9}\d){7}"
# A comma also precedes an extension, and a slash also follows an area code.
_SEPARATOR: Final = re.compile(
    rf"(?:^| )(?:Phone|Mobile): | (?=Fax: )|:::|;(?!ext)|[,|\n](?={_DIGITS})"
    rf"|(?<=[\d ().-]{{8}}\d) ?/(?= ?[+(0]{_DIGITS})"
)
_WORD: Final = re.compile(r"(?i)\b(?!ext|x|tel|durchwahl|poste|app)[^\W\d]")  # other than one for an extension
_NUMBER_AMONG_WORDS: Final = re.compile(r"(?:\d[ ()./-]{0,3}){6}|\d{3}-[A-Z][A-Z\d-]{6}")  # also 1-800-FLOWERS
_MAX_CELL: Final = 2_000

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


class PhoneReader:
    """Reads a contact's telephone numbers from the rows of one file.

    ``fields`` has the field of each column. ``positions`` lists the columns with numbers, the best first. ``others`` is
    the field for further numbers.
    """

    def __init__(
        self, header: Sequence[str], fields: Sequence[str], positions: Sequence[int], others: Field, notes: Counter[str]
    ) -> None:
        self._header, self._others, self._notes = header, others, notes
        self._codes: dict[int, list[tuple[str, int]]] = {at: [] for at in positions}  # the field and column of each
        for field in CODES:
            codes = [at for at, each in enumerate(fields) if each == field]
            for at in positions:
                for each in dialling_codes.columns_for(header, at, positions, codes):
                    if field != AREA_CODE or not dialling_codes.is_only_for_landlines(header, at, positions, each):
                        self._codes[at].append((field, each))
        # "Phone 1 - Label" says what kind of number "Phone 1 - Value" is.
        labels = {terms(name) - {"type"}: at for at, name in enumerate(header) if "type" in terms(name)}
        self._columns = [(at, labels.get(terms(header[at]) - {"value", "number"})) for at in positions]

    def read(self, row: int, table: Sequence[Sequence[str]], values: dict[str, Any]) -> list[RowError]:
        """Adds the numbers in a record's rows to ``values``. Only a fault in the first number makes the record bad."""
        numbers: list[str] = []
        for cells, (at, label_at) in product(table, self._columns):
            if not cells[at] or not (text := import_cells.clean(cells[at])):
                continue
            if text[0].isalpha() and (opt_out := _opt_out_in(text)):
                add_meaning(values, opt_out)
                self._notes["the cell of a telephone number has an opt-out, which is saved"] += 1
                continue
            label = "" if label_at is None else cells[label_at]
            try:
                found = [text] if not label and _PLAIN.fullmatch(text) else self._numbers(text, label)
            except InvalidValue as error:
                column = import_rules.column_label(self._header, at)
                if not numbers:
                    return [RowError(row, column, str(error), FORMAT_AS_TEXT if "spreadsheet" in str(error) else "")]
                self._notes[f"the number in “{column}” cannot be read and is left out"] += 1
                continue
            if self._codes[at]:
                found = self._with_codes(found, at, cells)
            place = 0 if label.startswith("*") else len(numbers)  # Google marks the preferred one
            numbers[place:place] = found
        if numbers:
            values["phone"] = numbers[0]
        if len(numbers) > 1:
            values["other_phones"] = self._further(numbers) or None
        return []

    def _with_codes(self, numbers: list[str], at: int, cells: Sequence[str]) -> list[str]:
        codes = [(field, text) for field, each in self._codes[at] if (text := import_cells.clean(cells[each][:60]))]
        whole = [dialling_codes.joined(number, codes) for number in numbers]
        if codes and whole == numbers and any(map(dialling_codes.lacks_code, numbers)):
            self._notes["a calling code or an area code does not fit its number and is left out"] += 1
        return whole

    def _further(self, numbers: list[str]) -> list[str]:
        most = self._others.maximum
        if len(numbers) > most + 1:
            self._notes[f"only the first {most + 1} telephone numbers are kept"] += 1
            del numbers[most + 1 :]
        all_differ = len({number[-1] for number in numbers}) == len(numbers)  # saves the slow comparison
        return (numbers if all_differ else phone_numbers.distinct(numbers))[1:]

    def _numbers(self, text: str, label: str) -> list[str]:
        if _CALCULATED_PHONE.fullmatch(text):
            raise InvalidValue(_CALCULATED)
        if written_numbers.is_shortened(text):
            raise InvalidValue(SHORTENED)
        if import_cells.is_error(text) or written_values.is_spreadsheet_error(text):
            raise InvalidValue(ERROR)
        if text.startswith("[{"):
            text = ";".join(_listed_numbers(text[:_MAX_CELL]))
        parts = list(filter(None, map(str.strip, _SEPARATOR.split(text[:_MAX_CELL]))))
        voice = [part for part in parts if "fax" not in terms(label) and not re.search("(?i)(?<!/)fax", part)]
        self._notes["a fax number is left out"] += len(voice) < len(parts)
        read = [part if _PLAIN.fullmatch(part) else str(field_validation.parse_text(PHONE, part)) for part in voice]
        numbers = list(filter(is_phone, read))
        self._notes["a text that is no telephone number is left out"] += len(numbers) < len(list(filter(None, read)))
        return numbers


def _listed_numbers(text: str) -> list[str]:
    """Read Twenty's further numbers: [{"number": "40612345", "callingCode": "+47"}]."""
    try:
        return [
            dialling_codes.joined(each["number"], [(CALLING_CODE, each.get("callingCode") or "")])
            for each in json.loads(text)
        ]
    except (ValueError, TypeError, KeyError, RecursionError):
        raise InvalidValue("must be a telephone number") from None


def is_phone(text: str) -> bool:
    """Whether a text can be a telephone number. "Unknown", an e-mail address and "20095 Hamburg" cannot."""
    if "@" in text or not any(map(str.isdigit, text)):
        return False
    return _WORD.search(text) is None or _NUMBER_AMONG_WORDS.search(text) is not None


def _opt_out_in(text: str) -> str:
    if refusal := consent_words.refusal_in(text):
        return NO_CALLS if refusal.is_vague else refusal.opt_out or NO_CALLS
    return NO_CALLS if consent_words.allowed(text) is False else ""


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
        self._dates = {
            at: each for at in self._columns("close_on") if (each := foreign_words.result_dated_by(header[at]))
        }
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
            or foreign_words.known_deal_meaning(self._fields[at], self._header[at], value)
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
