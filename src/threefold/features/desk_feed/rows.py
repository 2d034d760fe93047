"""Converts the rows of the two queries into the records that the desk gets. Pure.

An unusable address or amount is left out and counted, because every real list has some. A value that shows a wrong
query fails the feed instead.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, timedelta
from decimal import ROUND_HALF_UP, Decimal
from typing import Any, Final

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import plain_blanks
from threefold.kernel.protocols.desk_protocol import ORDER_DAYS

Record = dict[str, Any]

# The type to which PostgreSQL converts each column.
COLUMNS: Final = {
    "customers": dict.fromkeys(("id", "name", "email", "phone", "company", "language", "city", "country"), "text")
    | dict.fromkeys(("blocked", "erased"), "text::boolean"),
    "orders": {"id": "text", "customer_id": "text", "amount": "numeric", "currency": "text", "date": "text"},
}
_REQUIRED: Final = {"customers": ("id", "name", "email"), "orders": ("id", "amount", "currency", "date")}
_MAX_TEXT: Final = 200
_MAX_PHONE: Final = 40
_MAX_AMOUNT: Final = 10**13
_ADDRESS: Final = re.compile(r"[\w!#$%&'*+/=?^`{|}~.-]{1,64}@(?:[\w-]{1,63}\.){1,10}[\w-]{1,63}")
_BLANKS: Final = re.compile(r"[\s\x00-\x1f\x7f-\x9f]+")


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


def check_id(query: str, found: str | None, previous: str | None) -> None:
    """Check the id of a row, in a result that is sorted by id. Raises BadInput."""
    hint = "each row needs an id of its own that never changes, such as the primary key"
    if not found:
        raise wrong_query(query, "has a row without an id", hint)
    if len(found) > _MAX_TEXT:
        raise wrong_query(query, f"has an id of more than {_MAX_TEXT} characters", hint)
    if found == previous:
        raise wrong_query(query, f"has the id {found!r} twice", hint)


def customer_of(row: Mapping[str, Any]) -> Record:
    """Build a customer's record, without its empty fields. Of an erased customer, only the id is sent."""
    if row.get("erased"):
        return {"id": row["id"], "erased": True}
    email = _address_in(_line(row["email"], 1000))
    phone = _line(row.get("phone"), _MAX_PHONE)
    company = _line(row.get("company"))
    language = re.split("[-_@]", _line(row.get("language")).lower())[0]
    country = _line(row.get("country")).upper()
    record = {
        "id": row["id"],
        "name": _line(row["name"]) or company or email or phone or "Unknown sender",
        "email": email,
        "phone": phone,
        "company": company,
        "language": language if re.fullmatch("[a-z]{2,3}", language) else "",
        "city": _line(row.get("city")),
        "country": country if re.fullmatch("[A-Z]{2}", country) else "",
        "blocked": row.get("blocked"),
    }
    return {name: value for name, value in record.items() if value}


def order_of(row: Mapping[str, Any], today: date) -> Record | None:
    """Build an order's record, or return None if it is too old or has no usable amount. Raises BadInput."""
    amount: Decimal = row["amount"] or Decimal(0)
    is_usable = amount.is_finite() and 0 < amount < _MAX_AMOUNT
    day = _day_of(row["date"] or "")
    if not is_usable or (day is not None and day < today - timedelta(days=ORDER_DAYS)):
        return None
    currency = _line(row["currency"]).upper()
    if not re.fullmatch("[A-Z]{3}", currency):
        hint = "return a code of three letters, as in: 'EUR' AS currency"
        raise wrong_query("orders", f"has the currency {currency!r} for the id {row['id']!r}", hint)
    return {
        "id": row["id"],
        "customer_id": row.get("customer_id"),
        "cents": int((amount * 100).to_integral_value(ROUND_HALF_UP)),
        "currency": currency,
        "date": day.isoformat() if day else None,
    }


def _line(text: str | None, limit: int = _MAX_TEXT) -> str:
    return _BLANKS.sub(" ", plain_blanks(text)).strip()[:limit] if text else ""


def _address_in(text: str) -> str:
    """Return the first address of a field such as ``Lind, Ida <ida@example.com>; b@example.com``, or "".

    A part of a mistyped address could be a stranger's, so ``ida lind@example.com`` gives none.
    """
    in_brackets = re.search("<([^<>]*)>", text)
    first = in_brackets[1] if in_brackets else re.split("[,;]", text)[0]
    first = first.strip(" '\"").removeprefix("mailto:")
    return first if len(first) <= _MAX_TEXT and _ADDRESS.fullmatch(first) else ""


def _day_of(text: str) -> date | None:
    """Read the day of a date or a timestamp. Any other text is refused, because 03/04/2026 has two meanings."""
    if text in {"", "infinity", "-infinity"}:
        return None
    with suppress(ValueError):
        if re.match(r"\d{4}-\d\d-\d\d", text):
            return date.fromisoformat(text[:10])
    hint = "return a date or a timestamp, as in: to_date(ordered, 'DD/MM/YYYY') AS date"
    raise wrong_query("orders", f"has the date {text[:40]!r}", hint)
