"""What the search makes of a typed telephone number, so that it finds the number in any spelling.

Numbers are stored as typed. They are compared as national numbers: digits only, without the country code and leading
zeros (`crm.national_number` in 032-callers.sql). Pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from threefold.kernel.parsing.time_text import clean

SEPARATOR: Final = "; "  # between several numbers in one text
_NUMBER: Final = re.compile(r"(?:tel:? ?)?[0-9 +()./-]+", re.IGNORECASE)
# No country code is the beginning of another one, so its first digits give its length.
_COUNTRY_CODE: Final = re.compile(
    r"(?:\+|00)([17]|2[07]|3[0-469]|4[013-9]|5[1-8]|6[0-6]|8[1246]|9[0-58]"
    r"|(?:2[1-689]|3[578]|42|5[09]|6[7-9]|8[035789]|9[679])[0-9])"
)
_DIALLED: Final = re.compile(r"\+?[0-9][0-9 ()./-]*")
_MIN_DIGITS: Final = 3
_MAX_DIGITS: Final = 20
_MAX_DIALLED: Final = 15  # digits of an international number (E.164)
_MIN_WHOLE: Final = 6  # digits of the shortest number that can stand alone


@dataclass(frozen=True, slots=True)
class NumberSearch:
    """A national number matches if it begins with one of ``starts``, ends with ``end``, or is one of ``wholes``."""

    starts: tuple[str, ...]
    end: str
    wholes: tuple[str, ...]


def national(phone: str) -> str:
    digits = _digits(phone)
    code = _COUNTRY_CODE.match(digits)
    return digits[code.end() if code else 0 :].replace("+", "").lstrip("0")


def calling_code(phone: str) -> str:
    """The digits of a number's country code; empty if it has none."""
    code = _COUNTRY_CODE.match(_digits(phone))
    return code[1] if code else ""


def dialled(phone: str) -> str:
    """The first number of a text as a telephone dials it: without ``(0)`` after a country code, and an extension."""
    found = _DIALLED.search(clean(phone))
    number = found[0] if found else ""
    return _digits(number.replace("(0)", "") if number.startswith(("+", "00")) else number)


def is_one_number(phone: str) -> bool:
    """Whether `dialled` gives the number that a text means: not two numbers, office hours or part of 1-800-FLOWERS."""
    number, rest = dialled(phone), _DIALLED.sub("", clean(phone), count=1)
    is_whole = len(number) >= _MIN_WHOLE or (not rest and len(number) >= _MIN_DIGITS)
    return is_whole and len(number.lstrip("+0")) <= _MAX_DIALLED


def is_number(text: str) -> bool:
    plain = clean(text)
    return bool(_NUMBER.fullmatch(plain)) and _MIN_DIGITS <= len(_digits(plain).lstrip("+")) <= _MAX_DIGITS


def same(one: str, other: str) -> bool:
    """Whether two texts are spellings of one complete number."""
    countries = {code[1] for text in (one, other) if (code := _COUNTRY_CODE.match(_digits(text)))}
    return len(countries) < 2 and len(national(one)) >= _MIN_WHOLE - 1 and national(one) == national(other)


def distinct(phones: Iterable[str]) -> list[str]:
    """The first spelling of each number, without empty texts."""
    found: list[str] = []
    for phone in phones:
        if phone and not any(phone == each or same(phone, each) for each in found):
            found.append(phone)
    return found


def of_contact(contact: Mapping[str, Any]) -> list[str]:
    return list(filter(None, (contact["phone"], *contact["other_phones"])))


def belongs_to(phone: str, contact: Mapping[str, Any]) -> bool:
    return is_number(phone) and any(same(phone, each) for each in of_contact(contact))


def shared(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Whether two contacts have a number in common. One spelling may lack the plus sign or the area code."""
    ours, theirs = ([number for number in map(national, of_contact(each)) if number] for each in (one, other))
    return any(a.endswith(b) or b.endswith(a) for a in ours for b in theirs)


def search_for(text: str) -> NumberSearch | None:
    """Work out which digits to search for when a user has typed a telephone number.

    Returns None if the text is not a telephone number or a part of one.
    """
    if not is_number(text):
        return None
    digits = _digits(clean(text))
    number, bare = national(digits), digits.isdigit()
    if bare and len(digits) < _MIN_WHOLE and digits.startswith("0"):  # an area code, or last digits such as 0042
        return NumberSearch((number,) if len(number) > 1 and digits[1] != "0" else (), digits, ())
    if not number:
        return None
    # A display may show the country code without a plus, and a stored number may lack its area code.
    without_code = national("+" + digits) if bare and digits[0] != "0" and len(digits) > _MIN_WHOLE else ""
    starts = tuple(dict.fromkeys(filter(None, (number, without_code))))
    wholes = tuple(number[cut:] for cut in range(1, len(number) - _MIN_WHOLE + 1))
    return NumberSearch(starts, number if len(number) >= _MIN_WHOLE - 1 or bare else "", wholes)


def _digits(text: str) -> str:
    return re.sub("[^0-9+]", "", text)
