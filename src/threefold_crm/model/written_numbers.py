"""Amounts of money and whole numbers as people and spreadsheets write them: parses both, and formats money. Pure.

A text is read only if it has one meaning. Every function that reads raises `InvalidValue` with the cause otherwise.
``decimal`` is the decimal mark ("." or ","), if the caller knows it. It decides only texts such as ``1,234`` that have
two meanings.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import Final

from threefold.kernel.parsing.time_text import clean
from threefold_crm.model.crm_errors import InvalidValue

_MAX_LENGTH: Final = 60
_AN_AMOUNT: Final = "must be an amount like 12.50"
_A_WHOLE_NUMBER: Final = "must be a whole number"
# The currencies that a sign can mean, the most common one first.
_SIGNS: Final = {
    "€": "EUR",
    "EURO": "EUR",
    "EUROS": "EUR",
    "$": "USD CAD AUD NZD SGD HKD MXN ARS CLP COP TWD",
    "US$": "USD",
    "C$": "CAD",
    "CA$": "CAD",
    "A$": "AUD",
    "AU$": "AUD",
    "NZ$": "NZD",
    "HK$": "HKD",
    "S$": "SGD",
    "MX$": "MXN",
    "R$": "BRL",
    "£": "GBP",
    "¥": "JPY CNY",
    "₹": "INR",
    "RS": "INR PKR LKR NPR",
    "₩": "KRW",
    "₽": "RUB",
    "₺": "TRY",
    "₪": "ILS",
    "₴": "UAH",
    "฿": "THB",
    "ZŁ": "PLN",
    "KČ": "CZK",
    "FT": "HUF",
    "FR": "CHF",
    "SFR": "CHF",
    "KR": "SEK NOK DKK ISK",
}
_UNIT: Final = r"[^\d\s.,'()+-]{1,5}"
_AMOUNT: Final = re.compile(
    rf"(?P<sign>[+-]?) ?(?:(?P<before>{_UNIT})(?:(?<=[A-Za-z])\.)? ?)?(?P<inner>[+-]?)"
    rf"(?P<number>[0-9.,][0-9.,' ]*?)(?:[.,]--?|(?P<last>-))? ?(?:(?P<after>{_UNIT})\.?)?"
)
_WHOLE: Final = re.compile(r"(?P<sign>[+-]?)(?P<number>[0-9][0-9.,' ]*)")
_TWO_MEANINGS: Final = re.compile(r"[1-9][0-9]{0,2}([.,])[0-9]{3}")
_GROUPED: Final = re.compile(
    r"[0-9]*|[1-9][0-9]{0,2}([.,' ])[0-9]{3}(?:\1[0-9]{3})*"
    r"|[1-9][0-9]?(?:,[0-9]{2})+,[0-9]{3}"  # India: 12,34,567
)
_SHORTENED: Final = re.compile(r"[+-]?[0-9]+(?:[.,][0-9]+)?[eE][+-]?[0-9]{1,3}")

_SHOWN_SIGNS: Final = {"EUR": "€", "USD": "$", "GBP": "£", "JPY": "¥", "INR": "₹"}


@dataclass(frozen=True, slots=True)
class Amount:
    """An amount of money that was read from a text.

    ``currencies`` holds the codes that the text's currency sign can mean; it is empty if the text has no sign.
    """

    cents: int
    currencies: tuple[str, ...] = ()

    @property
    def currency(self) -> str:
        return self.currencies[0] if self.currencies else ""

    def fits(self, currency: str) -> bool:
        return not self.currencies or currency.upper() in self.currencies


def read_amount(text: str, decimal: str = "") -> Amount:
    """Parse ``1.234,56``, ``1,234.56``, ``1 234,5``, ``1'234.50``, ``12.5000``, ``12,50 €`` or ``USD 12``."""
    plain = _plain(text, _AN_AMOUNT)
    bracketed = plain.startswith("(") and plain.endswith(")")  # a negative amount in accounting
    found = _AMOUNT.fullmatch(plain[1:-1] if bracketed else plain)
    if found is None or sum(map(bool, (bracketed, found["sign"], found["inner"], found["last"]))) > 1:
        raise InvalidValue(_AN_AMOUNT)
    number = found["number"].strip()
    if dash := re.search("([.,])--?(?![0-9])", plain):  # 1.000,- shows its decimal mark
        decimal = dash[1]
    if not decimal and _TWO_MEANINGS.fullmatch(number):
        digits = re.sub("[.,]", "", number)
        raise InvalidValue(
            f"can mean {digits} or a number with three decimals: write {digits}, or use two decimals as in 12.50"
        )
    whole, fraction = _split(number, decimal, _AN_AMOUNT)
    if fraction[2:].strip("0"):
        raise InvalidValue("has more than two decimals")
    cents = int(whole or "0") * 100 + int(fraction[:2].ljust(2, "0"))
    negative = bracketed or "-" in (found["sign"], found["inner"], found["last"])
    return Amount(-cents if negative else cents, _currencies(found["before"], found["after"]))


def read_whole(text: str, decimal: str = "") -> int:
    """Parse ``250``, ``250.0``, ``1,200`` or ``1 200``. Without ``decimal``, ``1.200`` is 1200."""
    found = _WHOLE.fullmatch(_plain(text, _A_WHOLE_NUMBER))
    if found is None:
        raise InvalidValue(_A_WHOLE_NUMBER)
    whole, fraction = _split(found["number"], decimal, _A_WHOLE_NUMBER)
    if fraction.strip("0"):
        raise InvalidValue(_A_WHOLE_NUMBER)
    return int(found["sign"] + whole)


def decimal_mark(texts: Iterable[str]) -> str:
    """The decimal mark that the numbers of one column use; empty if none shows it or if they disagree."""
    marks = set()
    for text in texts:
        found = _AMOUNT.fullmatch(clean(text[:_MAX_LENGTH]).replace("\u2019", "'"))
        number = found["number"].strip() if found else ""
        used = [each for each in number if each in ".,"]
        if used and not _TWO_MEANINGS.fullmatch(number):
            marks.add(used[-1] if used.count(used[-1]) == 1 else ".,".replace(used[-1], ""))
    return marks.pop() if len(marks) == 1 else ""


def is_shortened(text: str) -> bool:
    """Whether a spreadsheet has written the number with an exponent, as in 4.93012E+11."""
    return _SHORTENED.fullmatch(text) is not None


def _plain(text: str, expected: str) -> str:
    if len(text) > _MAX_LENGTH:
        raise InvalidValue(expected)
    plain = clean(text).replace("\u2019", "'")
    if is_shortened(plain):
        raise InvalidValue(f"was shortened to {plain} by a spreadsheet: write the number with all its digits")
    return plain


def _split(number: str, decimal: str, expected: str) -> tuple[str, str]:
    """The digits before and after the decimal mark."""
    if two := _TWO_MEANINGS.fullmatch(number):
        has_fraction = two[1] == decimal
    else:
        marks = [each for each in number if each in ".,"]
        has_fraction = bool(marks) and marks.count(marks[-1]) == 1
    at = max(number.rfind("."), number.rfind(","))
    whole, fraction = (number[:at], number[at + 1 :]) if has_fraction else (number, "")
    if not _GROUPED.fullmatch(whole) or not re.fullmatch("[0-9]*", fraction) or not (whole or fraction):
        raise InvalidValue(expected)
    return re.sub("[^0-9]", "", whole), fraction


def _currencies(*units: str | None) -> tuple[str, ...]:
    """The currencies that all the signs and codes beside a number can mean, as in ``$12 CAD``."""
    meanings = [_meanings(unit.upper()) for unit in units if unit]
    if not meanings:
        return ()
    shared = tuple(code for code in meanings[0] if code in meanings[-1])
    if not shared:
        raise InvalidValue(_AN_AMOUNT)
    return shared


def _meanings(unit: str) -> list[str]:
    if unit in _SIGNS:
        return _SIGNS[unit].split()
    return [unit] if len(unit) == 3 and unit in currency_codes() else []


@cache
def currency_codes() -> frozenset[str]:
    """The codes of ISO 4217, also those of former currencies."""
    from babel.numbers import list_currencies  # noqa: PLC0415 - slow to import

    return frozenset(list_currencies())


def money(cents: int | None, currency: str = "EUR") -> str:
    """Format an amount, such as ``€ 1,299.99``. A currency without a known symbol is shown by its code."""
    if cents is None:
        return ""
    sign = "-" if cents < 0 else ""
    whole, rest = divmod(abs(cents), 100)
    return f"{sign}{_SHOWN_SIGNS.get(currency, currency)} {whole:,}.{rest:02d}"
