"""Collects the telephone numbers of a row from all its columns. The first one is the contact's ``phone``. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from threefold_crm.exchange import consent_words, import_cells, import_consent, import_rules
from threefold_crm.exchange.column_words import terms
from threefold_crm.exchange.import_rules import RowError
from threefold_crm.model import phone_numbers, validation, written_numbers, written_values
from threefold_crm.model.errors import InvalidValue
from threefold_crm.model.opt_outs import NO_CALLS
from threefold_crm.model.record_types import PHONE, Field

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


class PhoneReader:
    """Reads a contact's telephone numbers from the rows of one file.

    ``positions`` lists the columns with numbers, the best first. ``others`` is the field for further numbers.
    """

    def __init__(self, header: Sequence[str], positions: Sequence[int], others: Field, notes: Counter[str]) -> None:
        self._header, self._others, self._notes = header, others, notes
        # "Phone 1 - Label" says what kind of number "Phone 1 - Value" is.
        labels = {terms(name) - {"type"}: at for at, name in enumerate(header) if "type" in terms(name)}
        self._columns = [(at, labels.get(terms(header[at]) - {"value", "number"})) for at in positions]

    def read(self, row: int, cells: Sequence[str], values: dict[str, Any]) -> list[RowError]:
        """Adds the numbers to ``values``. Only a fault in the first number makes the row bad."""
        numbers: list[str] = []
        for at, label_at in self._columns:
            if not cells[at] or not (text := import_cells.clean(cells[at])):
                continue
            if text[0].isalpha() and (opt_out := _opt_out_in(text)):
                import_consent.add_meaning(values, opt_out)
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
            numbers = found + numbers if label.startswith("*") else numbers + found  # Google marks the preferred one
        if numbers:
            values["phone"] = numbers[0]
        if len(numbers) > 1:
            values["other_phones"] = self._further(numbers) or None
        return []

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
        parts = list(filter(None, map(str.strip, _SEPARATOR.split(text[:_MAX_CELL]))))
        voice = [part for part in parts if "fax" not in terms(label) and not re.search("(?i)(?<!/)fax", part)]
        self._notes["a fax number is left out"] += len(voice) < len(parts)
        read = [part if _PLAIN.fullmatch(part) else str(validation.parse_text(PHONE, part)) for part in voice]
        numbers = list(filter(is_phone, read))
        self._notes["a text that is no telephone number is left out"] += len(numbers) < len(list(filter(None, read)))
        return numbers


def is_phone(text: str) -> bool:
    """Whether a text can be a telephone number. "Unknown", an e-mail address and "20095 Hamburg" cannot."""
    if "@" in text or not any(map(str.isdigit, text)):
        return False
    return _WORD.search(text) is None or _NUMBER_AMONG_WORDS.search(text) is not None


def _opt_out_in(text: str) -> str:
    if refusal := consent_words.refusal_in(text):
        return NO_CALLS if refusal.is_vague else refusal.opt_out or NO_CALLS
    return NO_CALLS if consent_words.allowed(text) is False else ""
