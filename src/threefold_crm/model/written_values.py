"""Parses yes and no, countries, telephone numbers and email addresses as people and spreadsheets write them.

Every function raises `InvalidValue` with the cause if it cannot read the text. Pure.
"""

from __future__ import annotations

import re
import unicodedata
from functools import cache
from typing import Final
from urllib.parse import unquote

from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.written_numbers import is_shortened

_QUOTES: Final = "\"'`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb\u2039\u203a"
EMAIL: Final = re.compile(r"[^\s@<>\",;:]+@[^\s@<>\",;:]+\.[^\s@<>\",;:.]+")
_STRAY: Final = re.compile(r"[\u2018-\u201f\u00ab\u00bb]|^[(\[]|@.*[()\[\]/\\!?*|]|@\.|@.*\.\.")
_NAMED_EMAIL: Final = re.compile(r"[^<>]*<([^<>]*)>")
_SPREADSHEET_ERROR: Final = re.compile(r"#[^\W\d][\w/ ]*[!?]|#(?:N/A|NV|N/D|N/B|#+)|Err:[0-9]{3}")
_NO_VALUE: Final = frozenset({"", "null", "(null)", "\\n", "none", "nil", "nan", "n/a", "n.a.", "-", "--", "\u2013"})
_YES_WORDS: Final = (
    "true yes y t 1 1.0 on x checked \u2713 \u2714 ja j wahr waar oui vrai si verdadero vero sim verdadeiro sant sand"
    " sann s kylla tosi tak prawda ano pravda igen igaz evet dogru da да истина так 是 はい"
    " -1"  # Microsoft Access
)
_NO_WORDS: Final = (
    "false no n f 0 0.0 off unchecked nein falsch nee onwaar non faux falso nao nej nei falskt falsk usann ei epatosi"
    " nie fałsz ne nepravda nem hamis hayır yanlıs nu нет ложь ні 否 いいえ"  # noqa: RUF001
)
_YES: Final = frozenset(_YES_WORDS.split())
_NO: Final = frozenset(_NO_WORDS.split())
_LANGUAGES: Final = (
    "en",
    "de",
    "fr",
    "es",
    "it",
    "pt",
    "nl",
    "pl",
    "sv",
    "da",
    "nb",
    "fi",
    "cs",
    "tr",
    "ru",
    "zh",
    "ja",
)
_NOT_COUNTRIES: Final = frozenset({"EU", "EZ", "UN", "QO", "XA", "XB", "ZZ"})
_OTHER_NAMES: Final = {
    "GB": "UK, Great Britain, Britain, England, Scotland, Wales, Northern Ireland, Großbritannien",
    "US": "United States of America, Vereinigte Staaten von Amerika",
    "AE": "UAE",
    "CD": "Democratic Republic of the Congo, DR Congo",
    "CI": "Ivory Coast",
    "CN": "People's Republic of China, PRC",
    "CZ": "Czech Republic, Tschechische Republik, Česká republika",
    "DE": "Federal Republic of Germany, Bundesrepublik Deutschland, BRD",
    "HK": "Hong Kong",
    "IE": "Republic of Ireland",
    "IR": "Iran Islamic Republic of",
    "KR": "Republic of Korea, Korea Republic of",
    "MK": "Macedonia",
    "MM": "Myanmar, Burma",
    "MO": "Macao, Macau",
    "NL": "Holland",
    "PS": "Palestine",
    "RU": "Russian Federation",
    "SZ": "Swaziland",
    "TR": "Turkey",
}


def visible(text: str) -> str:
    """The text without invisible characters, and with single ordinary spaces."""
    if not text.isascii():
        text = "".join(each for each in text if unicodedata.category(each) != "Cf")
    return " ".join(text.split())


def is_no_value(text: str) -> bool:
    """Whether the text is what programs write for a missing value, such as NULL or N/A."""
    return visible(text).lower() in _NO_VALUE


def is_spreadsheet_error(text: str) -> bool:
    """Whether the text is the error of a formula, such as #ERROR! or #NAME?."""
    return _SPREADSHEET_ERROR.fullmatch(text) is not None


def read_yes_no(text: str) -> bool:
    """Parse yes or no in common languages, and a spreadsheet's TRUE and FALSE. No value means no."""
    word = _without_accents(visible(text).lower())
    if word in _YES or word in _NO or word in _NO_VALUE:
        return word in _YES
    raise InvalidValue("must be yes or no")


def read_country(text: str) -> str:
    """The two-letter code for a code of two or three letters, or for a name in a common language."""
    if is_no_value(text):
        return ""
    if code := _country(text[:200]):
        return code
    codes = {_country(part) for part in re.split(r"[(/]| - ", text[:200])}  # "Germany (DE)"
    if len(codes) == 1 and (code := codes.pop()):
        return code
    raise InvalidValue("must be the name of a country or its two-letter code, such as DE")


def _country(name: str) -> str | None:
    key = _country_key(name)
    return _english_countries().get(key) or _translated_countries().get(key)


def read_phone(text: str) -> str:
    """A telephone number as it was typed, without invisible characters and quotes. Empty for no value."""
    if len(text.strip().splitlines()) > 1:  # two numbers must not become one
        raise InvalidValue("must be a single line")
    number = visible(text).strip(_QUOTES + " ")
    if is_no_value(number):
        return ""
    if is_shortened(number):
        raise InvalidValue(
            f"was shortened to {number} by a spreadsheet: format the column as text and enter the number again"
        )
    if is_spreadsheet_error(number):
        raise InvalidValue(
            f"is the spreadsheet error {number} (a leading + starts a formula):"
            " format the column as text and enter the number again"
        )
    number = re.sub("^tel: ?", "", number, flags=re.IGNORECASE)
    return number.removesuffix(".0") if re.fullmatch(r"[0-9]{5,}\.0", number) else number


def read_phones(text: str, maximum: int) -> list[str]:
    """Numbers on lines of their own, or with a semicolon, comma or " / " between them. An extension is not split."""
    if len(text) > maximum * 100:
        raise InvalidValue(f"is too long for {maximum} numbers")
    numbers: list[str] = []
    for line in re.split(r"[\r\n]|;(?!ext=)", text):
        parts = re.split(",| / ", line)
        numbers += parts if all(sum(map(str.isdigit, part)) >= 7 for part in parts) else [line]
    return list(filter(None, map(read_phone, numbers)))


def read_email(text: str) -> str:
    """The address in lower case, also from ``mailto:a@b.example`` and ``Name <a@b.example>``. Empty for no value."""
    if len(text) > 1000:
        raise InvalidValue("must be an email address")
    address = visible(unicodedata.normalize("NFKC", text)).strip(_QUOTES + " ;,")
    if is_no_value(address):
        return ""
    if named := _NAMED_EMAIL.fullmatch(address):
        address = named[1].strip(_QUOTES + " ")
    address = address.lower().replace("\u2019", "'")
    if address.startswith("mailto:"):
        address = unquote(address.removeprefix("mailto:").partition("?")[0]).strip()
    if len(re.findall(r"@[^@\s,;]+\.", address)) > 1:
        raise InvalidValue("must be one email address, not several")
    if not EMAIL.fullmatch(address) or _STRAY.search(address):
        raise InvalidValue("must be an email address")
    return address


def _without_accents(text: str) -> str:
    return "".join(each for each in unicodedata.normalize("NFKD", text) if not unicodedata.combining(each))


def _country_key(name: str) -> str:
    words = re.findall(r"\w+", _without_accents(name.casefold()))
    return "".join({"saint": "st"}.get(word, word) for word in words if word not in ("the", "and"))


def _names_in(language: str) -> dict[str, str]:
    from babel import Locale  # noqa: PLC0415 - slow to import

    names = Locale(language).territories.items()
    return {_country_key(name): code for code, name in names if code.isalpha() and code not in _NOT_COUNTRIES}


@cache
def _english_countries() -> dict[str, str]:
    from babel.core import get_global  # noqa: PLC0415 - slow to import

    names = _names_in("en")
    codes = set(names.values())
    three_letters = {
        alias.lower(): meant[0]
        for alias, meant in get_global("territory_aliases").items()
        if len(alias) == 3 and alias.isalpha() and len(meant) == 1 and meant[0] in codes
    }
    others = {_country_key(name): code for code, listed in _OTHER_NAMES.items() for name in listed.split(",")}
    return {**three_letters, **others, **names, **{code.lower(): code for code in codes}}


@cache
def _translated_countries() -> dict[str, str]:
    """A name that means different countries in two languages is left out."""
    meanings: dict[str, set[str]] = {}
    for language in _LANGUAGES:
        for name, code in _names_in(language).items():
            meanings.setdefault(name, set()).add(code)
    return {name: min(codes) for name, codes in meanings.items() if len(codes) == 1}
