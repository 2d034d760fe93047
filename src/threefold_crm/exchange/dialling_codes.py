"""Recognises the columns that hold a calling code or an area code, and joins these codes to their numbers. Pure.

A cell shows by itself what it is if it begins with "+" or "00" (a calling code) or with "0" (an area code). For bare
digits such as "30", which is Greece or Berlin, the field of the column decides.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from threefold_crm.exchange import column_names
from threefold_crm.exchange.column_words import folded, terms
from threefold_crm.exchange.import_rules import AREA_CODE, CALLING_CODE
from threefold_crm.model import phone_numbers
from threefold_crm.model.record_types import PHONE

_AREA_NAME: Final = re.compile("areacode|stdcode|ortsvorwahl|ortsnetz|indicatifregional|netnummer|codigodearea|^ddd")
_CALLING_NAME: Final = re.compile(
    "(?:calling|dial+(?:ing)?|country|phone|mobile|intl|international)(?:code|prefix)|^isd|^idd|^ddi$|indicatif"
    "|(?:lande[rs]|auslands|internationale?)(?:vorwahl|code|kennzahl)|lands?(?:[ck]od|nummer)|cod(?:ig[oe])?(?:d[eo]l?)?pa[iy]s"
)
_OPEN_NAME: Final = re.compile("vorwahl|prefi(?:x|sso|jo)|indicativo")  # can mean either code
_OF_OTHERS: Final = re.compile(f"{column_names.OF_OTHERS}|billing|shipping|mailing|address|zip|postal")
# "+47", "0047", "(030)", "+1-268", "Norway (+47)", and "47.0" from a program that took the code for a number
_CODE: Final = re.compile(r"(?:[^\d+]{2,40}(?=\+))?\(?(\+ ?|00)?(\d{1,5}(?:[ -]\d{1,5})?)(?:\.0)?\)?(?: ?\([^\d)]+\))?")
_LINES: Final = frozenset({"mobile", "work", "home", "other", "1", "2", "3"})  # tell the numbers of a contact apart
_INTERNATIONAL: Final = re.compile(r"\D*\+|\(?00")
_NATIONAL: Final = re.compile(r"\(?\d(?:\D*\d){3}")
# The following facts are those of libphonenumber's metadata, by calling code.
# The prefix that only callers in the same country dial. Other countries have 0, or no number that begins with 0.
_TRUNK_PREFIXES: Final = {"36": "06", **dict.fromkeys(("39", "378", "225", "229", "241", "242"), "")}
# A number that begins with the digits of its calling code includes that code if it is longer than this.
_NATIONAL_DIGITS: Final = {**dict.fromkeys(("7", "39", "43", "49", "91", "92"), 10), "55": 11, "62": 11}
_USUAL_NATIONAL_DIGITS: Final = 9
_MAX_LOCAL_DIGITS: Final = 9  # a longer number includes its area code


def possible_fields(name: str, filled: Sequence[str]) -> tuple[str, ...]:
    """Return the fields for codes that a column can be, by its name and its filled cells. Two mean a question."""
    letters = folded(name)
    codes = [code for cell in filled if (code := _CODE.fullmatch(cell))]
    if _OF_OTHERS.search(letters) or 2 * len(codes) < len(filled):  # a "Country code" can also hold NO and FR
        return ()
    if _AREA_NAME.search(letters):
        return (AREA_CODE,)

    is_named = bool(_CALLING_NAME.search(letters))
    is_open = bool(codes and _OPEN_NAME.search(letters))
    bare = [code[2] for code in codes if not code[1]]
    if codes and not bare and (is_open or terms(name) & {"country", "code"}):
        return (CALLING_CODE,)
    if not is_named and not is_open:
        return ()

    doubtful = [each for each in bare if not each.startswith("0")]
    are_countries = all(phone_numbers.calling_code(f"+{each}") == each for each in doubtful)
    if not doubtful or (are_countries and (is_named or len(bare) < len(codes))):
        return (AREA_CODE,) if bare and not doubtful else (CALLING_CODE,)
    return (CALLING_CODE, AREA_CODE)


def columns_for(header: Sequence[str], number_at: int, numbers: Sequence[int], codes: Sequence[int]) -> list[int]:
    """Return the columns among ``codes`` that belong to a column of numbers, the best one first.

    "Mobile country code" belongs to "Mobile", and "Country code" to all numbers that have no column of their own.
    """
    lines = [terms(header[at]) & _LINES for at in numbers]
    own = terms(header[number_at]) & _LINES
    named = {at: terms(header[at]) & _LINES for at in codes}
    found = [at for at in codes if named[at] == own] or [at for at in codes if named[at] not in lines or not named[at]]

    # Of columns with one name, each is next to its number: all of them before it, or all after it.
    code_comes_first = min(codes, default=0) < min(numbers)
    return sorted(found, key=lambda at: ((at < number_at) != code_comes_first, abs(at - number_at)))


def is_only_for_landlines(header: Sequence[str], number_at: int, numbers: Sequence[int], area_at: int) -> bool:
    """Whether a column of area codes does not apply to a column of mobile numbers, because it belongs to another."""
    is_mobile = "mobile" in terms(header[number_at]) and "mobile" not in terms(header[area_at])
    return is_mobile and len(numbers) > 1 and list(header).count(header[area_at]) == 1


def lacks_code(number: str) -> bool:
    """Whether a text is a telephone number without a calling code."""
    return not _INTERNATIONAL.match(number) and _NATIONAL.match(number) is not None


def joined(number: str, cells: Iterable[tuple[str, str]]) -> str:
    """Return a number with its codes, such as "+49 30 5550101". ``cells``: the field and the text of each code."""
    if not lacks_code(number):
        return number
    country, area = _codes(cells)

    whole = number
    if area and _is_local(number, area):
        whole = f"{area} {whole}"
    if country:
        whole = _international(country, whole)
    return whole if len(whole) <= PHONE.maximum else number


def _is_local(number: str, area: str) -> bool:
    """Whether a number lacks its area code. "22 555 0101" has the area code 22 already, and "225 501" does not."""
    first_group = re.split(r"\D", number.lstrip("("))[0]
    has_area = first_group.startswith("0") or first_group == area.lstrip("0")
    return not has_area and len(_digits(number)) <= _MAX_LOCAL_DIGITS


def _codes(cells: Iterable[tuple[str, str]]) -> tuple[str, str]:
    """Return the first calling code and the first area code among the cells."""
    country = area = ""
    for field, text in cells:
        if not (code := _CODE.fullmatch(text)):
            continue
        digits = _digits(code[2])
        if not code[1] and (field == AREA_CODE or digits.startswith("0")):
            area = area or digits
        elif not country and (country := phone_numbers.calling_code(f"+{digits}")):
            area = area or digits.removeprefix(country)
    return country, area


def _international(country: str, national: str) -> str:
    digits = _digits(national)
    if country == "1" and digits.startswith("0"):  # no number of North America, such as one dialled with 011
        return national
    is_long = len(digits) > _NATIONAL_DIGITS.get(country, _USUAL_NATIONAL_DIGITS)
    if is_long and national.startswith(country):
        return f"+{national}"
    trunk = "8" if is_long and country == "7" else _TRUNK_PREFIXES.get(country, "0")
    if trunk:
        national = re.sub(rf"^\({trunk}\) ?|^{trunk}[ -]?|(?<=^\(){trunk}", "", national)
    return f"+{country} {national}"


def _digits(text: str) -> str:
    return re.sub(r"\D", "", phone_numbers.dialled(text))
