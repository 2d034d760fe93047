"""Reads assumptions, costs and the length of an outage as people type them. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from fractions import Fraction
from typing import Any, Final
from uuid import UUID

from threefold_crm.model.crm_errors import Invalid, InvalidValue
from threefold_crm.model.written_numbers import read_amount, read_whole
from threefold_crm.model.written_values import visible
from threefold_crm.pages import typed_durations
from threefold_crm.pages.formatting import amount
from threefold_crm.pages.query_parameters import id_or_none
from threefold_crm.readiness.damage.amounts import DAY_S, HOUR_S
from threefold_crm.readiness.damage.assumptions import ASSUMPTIONS, MAX_CENTS, AssumedValue, Assumption, Unit, text_of
from threefold_crm.readiness.damage.formulas import LOSSES

MAX_LABEL: Final = 200
_MAX_OUTAGE_DAYS: Final = 90
_HOURS: Final = re.compile(r"([0-9]{1,6}(?:[.,][0-9]{1,2})?) ?(?:h|hrs?|hours?)?")
_HOURS_AND_MINUTES: Final = re.compile(r"([0-9]{1,6}):([0-5][0-9]) ?h?")
_COST_AMOUNT: Final = Assumption("Amount", Unit.AMOUNT, MAX_CENTS, "")


def outage_seconds(text: str) -> int:
    """Read the typed length of an outage as seconds. Raises InvalidValue if it is unreadable or out of range."""
    seconds = _seconds(text)
    if not 0 < seconds <= _MAX_OUTAGE_DAYS * DAY_S:
        raise InvalidValue(f"must be from 1 minute to {_MAX_OUTAGE_DAYS} days")
    return seconds


def assumptions(sent: Mapping[str, str], currency: str) -> dict[str, AssumedValue]:
    """The filled fields. An amount without a currency is in ``currency``. Raises Invalid."""
    values, wrong = {}, {}
    for name, assumption in ASSUMPTIONS.items():
        try:
            if text := sent.get(name, "").strip():
                values[name] = _value(assumption, text, currency)
        except InvalidValue as error:
            wrong[name] = str(error)
    if wrong:
        raise Invalid("invalid assumptions", wrong)
    return values


def field_text(unit: Unit, value: AssumedValue) -> str:
    """The text of a form field, which `assumptions` reads as the same value."""
    if unit is Unit.AMOUNT:
        return f"{amount(value.number)} {value.currency}"
    return str(value.number) if unit is Unit.ORDER_TIMES else text_of(unit, value)


def cost(sent: Mapping[str, str], currency: str) -> dict[str, Any]:
    """The columns of a cost. The field ``item`` is an item of the actual costs, or empty. Raises Invalid."""
    readers: dict[str, Callable[[str], Any]] = {
        "item": _item,
        "label": _label,
        "amount": lambda text: _value(_COST_AMOUNT, text, currency),
        "account_id": _reference,
        "product_id": _reference,
    }
    values, wrong = {}, {}
    for name, read in readers.items():
        try:
            values[name] = read(sent.get(name, "").strip())
        except InvalidValue as error:
            wrong[name] = str(error)
    if wrong:
        raise Invalid("invalid cost", wrong)
    money, item = values.pop("amount"), values["item"]
    return values | {"actual": bool(item), "item": item or "other", "cents": money.number, "currency": money.currency}


def _value(assumption: Assumption, text: str, currency: str) -> AssumedValue:
    match assumption.unit:
        case Unit.AMOUNT:
            written = read_amount(text)
            value = AssumedValue(written.cents, currency if written.fits(currency) else written.currency)
        case Unit.PERCENT:
            value = AssumedValue(_percent(text))
        case Unit.DURATION:
            value = AssumedValue(_seconds(text))
        case Unit.COUNT | Unit.ORDER_TIMES:
            value = AssumedValue(read_whole(text))
    if not assumption.minimum <= value.number <= assumption.maximum:
        low, high = (AssumedValue(limit, value.currency) for limit in (assumption.minimum, assumption.maximum))
        raise InvalidValue(f"must be from {text_of(assumption.unit, low)} to {text_of(assumption.unit, high)}")
    return value


def _percent(text: str) -> int:
    with suppress(InvalidValue):
        written = read_amount(re.sub(r"(?i)^%|(%|per ?cent)$", "", text).strip())
        is_unclear = 0 < written.cents < 100 and not re.search(r"(?i)%|cent", text)  # 0.1 may mean 10%
        if not written.currencies and not is_unclear:
            return written.cents
    raise InvalidValue("must be a percentage like 20% or 12.5%")


def _seconds(text: str) -> int:
    """Whole minutes, in seconds. A number without a unit means hours."""
    plain = visible(text[:100]).lower()
    if found := _HOURS.fullmatch(plain):
        return round(Fraction(found[1].replace(",", ".")) * 60) * 60
    if found := _HOURS_AND_MINUTES.fullmatch(plain):
        return int(found[1]) * HOUR_S + int(found[2]) * 60
    minutes = 0 if re.fullmatch("0 ?(m|min|minutes?)", plain) else typed_durations.minutes_of(plain)
    if minutes is None:
        raise InvalidValue("must be a duration like 8 h, 90 min or 2 days")
    return minutes * 60


def _item(text: str) -> str:
    if text and text not in LOSSES:
        raise InvalidValue("must be one of the list")
    return text


def _label(text: str) -> str:
    label = visible(text)
    if not label:
        raise InvalidValue("is required")
    if len(label) > MAX_LABEL:
        raise InvalidValue(f"is longer than {MAX_LABEL} characters")
    if not label.isprintable():
        raise InvalidValue("contains a control character")
    return label


def _reference(text: str) -> UUID | None:
    found = id_or_none(text)
    if text and found is None:
        raise InvalidValue("must be chosen from the list")
    return found
