"""Reads the words that other programs use for deleted records, languages and currencies.

Pure.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Final

from threefold_crm.exchange import deal_words
from threefold_crm.exchange.column_words import folded, terms
from threefold_crm.exchange.consent_words import yes_no
from threefold_crm.model import written_numbers
from threefold_crm.model.errors import InvalidValue

_DATE: Final = re.compile(r"\d{1,4}[./-]\d{1,2}[./-]\d{2,4}.*")
_LOCALES: Final = ("pt", "nl", "it", "es", "fr", "de", "en")
_IS_COMPANY: Final = {"company": True, "person": False}
_TIME_OF_DAY: Final = re.compile(r"(?i),?[ T]\d{1,2}:\d{2}.*")


def _is_no(text: str) -> bool:
    return yes_no(text) is False


def mark_reader(target: str, name: str) -> Callable[[str], bool | str | None] | None:
    """The reader for a column that says what a row is; None for other fields. It gives None for an unknown word."""
    if target == "deleted" and folded(name) == "active":
        return lambda text: bool(text) and _is_no(text)
    if target == "deleted":
        return lambda text: is_deleted(text) or bool(_DATE.fullmatch(text)) or yes_no(text)
    if target == "is_company":
        return _is_company if "type" in terms(name) else lambda text: _is_company(text) or yes_no(text)
    if target == "outcome":
        return lambda text: deal_words.known(target, name, text) or None
    return None


def is_deleted(text: str) -> bool:
    return terms(text) == {"deleted"}


def _is_company(text: str) -> bool | None:
    return _IS_COMPANY.get("company" if folded(text) == "business" else " ".join(terms(text)))


def without_time(text: str) -> str:
    return _TIME_OF_DAY.sub("", text)


@lru_cache(maxsize=256)
def language(text: str) -> str:
    """The code for the name of a language. Any other text stays as it is."""
    return text if len(text) < 4 else _languages().get(folded(re.split(r" ?[(/-]", text)[0]), text)


@cache
def _languages() -> dict[str, str]:
    from babel import Locale  # noqa: PLC0415 - slow to import

    names = [item for each in _LOCALES for item in Locale(each).languages.items()]
    return {folded(name): code for code, name in names if len(code) == 2 and len(name) > 3}


@lru_cache(maxsize=256)
def currency(text: str) -> str:
    """The code for a currency's sign or name, or for "USD - U.S. Dollar". Any other text stays as it is."""
    text = unicodedata.normalize("NFKC", text)  # full-width letters
    if re.fullmatch(r"[A-Za-z]{3}|[A-Z]{3} .*", text):
        return text[:3]
    if signed := currencies_in(f" {text}"):
        return signed[0]
    return _currencies().get(folded(text).removesuffix("s"), text)


@lru_cache(maxsize=16)
def currencies_in(name: str) -> tuple[str, ...]:
    """The currencies that the end of a column name can mean, as in "Price (EUR)"; the most common one first."""
    found = re.search(r"[ _(\[]([A-Z]{3}|[€$£¥])[)\]]?$", name)
    try:
        return written_numbers.read_amount(f"1 {found[1]}").currencies if found else ()
    except InvalidValue:
        return ()


@cache
def _currencies() -> dict[str, str]:
    from babel import Locale  # noqa: PLC0415 - slow to import

    names = [item for each in _LOCALES for item in Locale(each).currencies.items()]
    return {folded(name).removesuffix("s"): code for code, name in names}
