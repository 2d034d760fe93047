"""Converts the rows of the two queries into the records that the desk gets. Pure.

Every real list has some bad values, so none of them fails the feed. An unusable address is dropped, and a text is cut
to its limit. A row without a usable id, flag, amount, currency or date is invalid; the desk gets only its mark.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, timedelta
from decimal import ROUND_HALF_UP, Decimal, InvalidOperation
from typing import Any, Final

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import plain_blanks
from threefold.kernel.protocols.desk_protocol import ORDER_DAYS

Record = dict[str, Any]

COLUMNS: Final = {
    "customers": (
        *("id", "name", "email", "phone", "other_phones", "company", "language", "city", "country"),
        *("blocked", "erased"),
    ),
    "orders": ("id", "customer_id", "amount", "currency", "date"),
}
SHARES_ID: Final = "shares_id"  # a further column of each row: whether another row has the same id
_REQUIRED: Final = {"customers": ("id", "name", "email"), "orders": ("id", "amount", "currency", "date")}
_MAX_CENTS: Final = 10**15
_MAX_TEXT: Final = 200
_MAX_PHONE: Final = 40
_MAX_OTHER_PHONES: Final = 20
_TRUE: Final = frozenset({"true", "t", "yes", "y", "on", "1"})
_FALSE: Final = frozenset({"false", "f", "no", "n", "off", "0", ""})
_ADDRESS: Final = re.compile(r"[\w!#$%&'*+/=?^`{|}~.-]{1,64}@(?:[\w-]{1,63}\.){1,10}[\w-]{1,63}")
# The first of several addresses. After a blank, another address must follow: "ida@example.co m" is a typing error.
_FIRST_ADDRESS: Final = re.compile(rf"['\"]?(?:mailto:)?({_ADDRESS.pattern})['\"]?(?: ?[,;(]|[ /|]+[^<]*[^< ]@|$)")
_BLANKS: Final = re.compile(r"[\s\x00-\x1f\x7f-\x9f]+")


class InvalidRowError(ValueError):
    """A row cannot be sent. The text says why."""


class UnreadableFlagError(InvalidRowError):
    """A customer's `blocked` or `erased` is neither true nor false, so an opt-out or an erasure may be missed."""


def wrong_query(query: str, problem: str, hint: str = "") -> BadInput:
    """Build the error for a query that cannot feed the desk. ``problem`` follows its name."""
    return BadInput(f"the query `{query}` {problem}", hint=hint or "correct it in [desk]: docs/reference/desk.md")


def check_columns(query: str, names: Sequence[str]) -> None:
    """Check the columns of a query. An unknown one is an error: it could be a misspelt `blocked`. Raises BadInput."""
    hint = f"name its columns with AS; these are known: {', '.join(COLUMNS[query])}"
    for name in names:
        if name not in COLUMNS[query]:
            raise wrong_query(query, f"has the unknown column {name}", hint)
        if names.count(name) > 1:
            raise wrong_query(query, f"has the column {name} twice", hint)
    for name in _REQUIRED[query]:
        if name not in names:
            raise wrong_query(query, f"lacks the column {name}", hint)


def customer_of(row: Mapping[str, Any]) -> Record:
    """Build a customer's record. Of an erased customer, only the id is sent. Raises InvalidRowError."""
    _check_id(row)
    record = _readable_fields(row)
    if "erased" in record:
        return {"id": row["id"], "erased": True}
    for name in ("blocked", "erased"):
        if _flag(row.get(name)) not in _TRUE | _FALSE:
            raise UnreadableFlagError(f"{name} is {row[name][:40]!r}, not true or false")
    return record


def mark_for(query: str, row: Mapping[str, Any]) -> Record:
    """Build what the desk gets of an invalid row: enough to keep its copy, and to block or erase the person."""
    record = _readable_fields(row) if query == "customers" else {"id": row["id"]}
    if not _is_id(row["id"]):
        record.pop("id", None)

    names = ["id", "blocked", "erased"]
    if not ("erased" in record and "id" in record):
        names += ["name", "email", "phone"]
    return {"query": query} | {name: record[name] for name in names if name in record}


def _is_id(text: str | None) -> bool:
    return 0 < len(text or "") <= _MAX_TEXT


def _check_id(row: Mapping[str, Any]) -> None:
    if not _is_id(row["id"]):
        raise InvalidRowError(f"the id is empty, or has more than {_MAX_TEXT} characters")
    if row[SHARES_ID]:
        raise InvalidRowError("another row has the same id")


def _readable_fields(row: Mapping[str, Any]) -> Record:
    """Return a customer's fields, without those that are empty or unusable."""
    email = _address_in(_line(row["email"], 1000))
    numbers = [_line(each, _MAX_PHONE) for each in (row.get("phone"), *(row.get("other_phones") or "").split(";"))]
    phone, *other_phones = list(dict.fromkeys(filter(None, numbers))) or [""]
    company = _line(row.get("company"))
    language = re.split("[-_@]", _line(row.get("language")).lower())[0]
    country = _line(row.get("country")).upper()
    record = {
        "id": row["id"],
        "name": _line(row["name"]) or company or email or phone or "Unknown sender",
        "email": email,
        "phone": phone,
        "other_phones": "; ".join(other_phones[:_MAX_OTHER_PHONES]),
        "company": company,
        "language": language if re.fullmatch("[a-z]{2,3}", language) else "",
        "city": _line(row.get("city")),
        "country": country if re.fullmatch("[A-Z]{2}", country) else "",
        "blocked": _flag(row.get("blocked")) in _TRUE,
        "erased": _flag(row.get("erased")) in _TRUE,
    }
    return {name: value for name, value in record.items() if value}


def order_of(row: Mapping[str, Any], today: date) -> Record | None:
    """Build an order's record, or return None if it is too old or has no positive amount. Raises InvalidRowError."""
    day = _day_of(row["date"] or "")
    if day is not None and day < today - timedelta(days=ORDER_DAYS):
        return None
    amount = _amount_of(row["amount"] or "0")
    if amount <= 0:
        return None
    _check_id(row)
    currency = _line(row["currency"]).upper()
    if not re.fullmatch("[A-Z]{3}", currency):
        raise InvalidRowError(f"the currency is {currency[:40]!r}, not a code such as EUR")
    return {
        "id": row["id"],
        "customer_id": row.get("customer_id"),
        "cents": int((amount * 100).to_integral_value(ROUND_HALF_UP)),
        "currency": currency,
        "date": day.isoformat() if day else None,
    }


def _flag(text: str | None) -> str:
    return (text or "").strip().lower()


def _line(text: str | None, limit: int = _MAX_TEXT) -> str:
    return _BLANKS.sub(" ", plain_blanks(text)).strip()[:limit] if text else ""


def _address_in(text: str) -> str:
    """Return the first address of a field such as ``Lind, Ida <ida@example.com>; b@example.com``, or "".

    A part of a mistyped address could be a stranger's, so ``ida lind@example.com`` gives none.
    """
    found = _FIRST_ADDRESS.match(text)
    if found is None and (in_brackets := re.search("<([^<>]*)>", text)):
        found = _FIRST_ADDRESS.match(in_brackets[1].strip())
    return found[1] if found and len(found[1]) <= _MAX_TEXT else ""


def _amount_of(text: str) -> Decimal:
    with suppress(InvalidOperation):
        amount = Decimal(text)
        if amount.is_finite() and amount < _MAX_CENTS // 100:
            return amount
    raise InvalidRowError(f"the amount is {text[:40]!r}, not a number below {_MAX_CENTS // 100:,}")


def _day_of(text: str) -> date | None:
    """Read the day of a date or a timestamp. Any other text is refused, because 03/04/2026 has two meanings."""
    if text in {"", "infinity", "-infinity"}:
        return None
    with suppress(ValueError):
        if re.match(r"\d{4}-\d\d-\d\d", text):
            return date.fromisoformat(text[:10])
    raise InvalidRowError(f"the date is {text[:40]!r}, not a date such as 2026-04-03")
