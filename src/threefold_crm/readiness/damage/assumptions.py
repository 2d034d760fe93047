"""The assumptions of a damage estimate, and their defaults. Pure.

A value comes from the incident, else from the plan, else it is the default.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from threefold_crm.model.written_numbers import money
from threefold_crm.readiness.damage import amounts

MIN_HISTORY_DAYS: Final = 30
HISTORY_DAYS: Final = 365
ORDER_TIMES: Final = ("around the clock", "in office hours")  # by the value of the assumption `office_only`
_RESPONDERS: Final = 3


class Unit(StrEnum):
    AMOUNT = "amount"  # cents
    PERCENT = "percent"  # hundredths of a percent
    DURATION = "duration"  # seconds
    COUNT = "count"
    ORDER_TIMES = "order times"


@dataclass(frozen=True, slots=True)
class AssumedValue:
    """The value of one assumption. ``currency`` is set only for amounts."""

    number: int
    currency: str = ""


@dataclass(frozen=True, slots=True)
class Assumption:
    label: str
    unit: Unit
    maximum: int
    help: str
    minimum: int = 0


@dataclass(frozen=True, slots=True)
class CompanyFigures:
    """What the defaults are derived from. ``sales_days``: the days since the first won deal, including both ends."""

    currency: str = "EUR"
    employees: int = 0
    seats: int = 0
    sales_days: int = HISTORY_DAYS
    office_day_seconds: int = 8 * amounts.HOUR_S


MAX_CENTS: Final = 10**14
_MAX_PEOPLE: Final = 1_000_000
ASSUMPTIONS: Final = {
    "history_days": Assumption(
        "Days of sales history",
        Unit.COUNT,
        3_650,
        "The deals won in these days give the usual orders per hour."
        " The default is the time since the first won deal, from 30 to 365 days.",
        minimum=1,
    ),
    "office_only": Assumption("Orders arrive", Unit.ORDER_TIMES, 1, "Office hours are those of the service levels."),
    "other_orders": Assumption(
        "Other orders per hour", Unit.AMOUNT, MAX_CENTS, "Orders that are not deals in the CRM, such as a web shop's."
    ),
    "lost_share": Assumption(
        "Share of orders that is lost", Unit.PERCENT, amounts.WHOLE, "The other orders of the outage arrive later."
    ),
    "credit_share": Assumption(
        "Service credit, share of the price",
        Unit.PERCENT,
        amounts.WHOLE,
        "For each issue that misses a deadline, of the price of its product.",
    ),
    "credit_flat": Assumption(
        "Service credit without a price",
        Unit.AMOUNT,
        MAX_CENTS,
        "For each such issue that has no product with a price.",
    ),
    "catch_up": Assumption(
        "Time to catch up",
        Unit.DURATION,
        30 * amounts.DAY_S,
        "In an incident, deadlines missed this soon after the outage also count. The default is the outage's length.",
    ),
    "employees": Assumption(
        "Employees affected", Unit.COUNT, _MAX_PEOPLE, "The default is the number of the CRM's active staff."
    ),
    "idle_share": Assumption(
        "Share of their work that is lost", Unit.PERCENT, amounts.WHOLE, "During the outage only."
    ),
    "responders": Assumption(
        "People who work on the incident", Unit.COUNT, _MAX_PEOPLE, "From its beginning until it is resolved."
    ),
    "hourly_cost": Assumption("Cost of a staff hour", Unit.AMOUNT, MAX_CENTS, "Pay and overheads."),
    "working_day": Assumption(
        "Working hours per day",
        Unit.DURATION,
        amounts.DAY_S,
        "The most staff time that counts in 24 hours. The default is the length of an office day.",
    ),
    "seats": Assumption(
        "Extra seats",
        Unit.COUNT,
        _MAX_PEOPLE,
        "The default is the seats of the plan's agreements; in an incident, those that were unlocked.",
    ),
    "seat_cost": Assumption("Cost of a seat per day", Unit.AMOUNT, MAX_CENTS, "Each started 24 hours count as a day."),
}


def defaults(company: CompanyFigures, outage_seconds: int) -> dict[str, AssumedValue]:
    return {
        "history_days": AssumedValue(min(max(company.sales_days, MIN_HISTORY_DAYS), HISTORY_DAYS)),
        "office_only": AssumedValue(0),
        "other_orders": AssumedValue(0, company.currency),
        "lost_share": AssumedValue(2_000),
        "credit_share": AssumedValue(1_000),
        "credit_flat": AssumedValue(25_00, company.currency),
        "catch_up": AssumedValue(outage_seconds),
        "employees": AssumedValue(company.employees),
        "idle_share": AssumedValue(5_000),
        "responders": AssumedValue(min(company.employees, _RESPONDERS)),
        "hourly_cost": AssumedValue(50_00, company.currency),
        "working_day": AssumedValue(company.office_day_seconds),
        "seats": AssumedValue(company.seats),
        "seat_cost": AssumedValue(100_00, company.currency),
    }


@dataclass(frozen=True, slots=True)
class Assumed:
    """An assumption with its value. ``source``: "default", "plan" or "incident"."""

    name: str
    label: str
    text: str
    source: str


def describe(
    values: Mapping[str, AssumedValue], plan: Mapping[str, AssumedValue], own: Mapping[str, AssumedValue]
) -> tuple[Assumed, ...]:
    """List each assumption with its label, its value as text, and its source.

    ``values`` are the values that count. ``plan`` and ``own`` are those that were entered for the plan and for the
    incident.
    """
    sources = dict.fromkeys(plan, "plan") | dict.fromkeys(own, "incident")
    return tuple(
        Assumed(name, each.label, text_of(each.unit, values[name]), sources.get(name, "default"))
        for name, each in ASSUMPTIONS.items()
    )


def text_of(unit: Unit, value: AssumedValue) -> str:
    match unit:
        case Unit.AMOUNT:
            return money(value.number, value.currency)
        case Unit.PERCENT:
            return amounts.percent(value.number)
        case Unit.DURATION:
            return amounts.duration(value.number)
        case Unit.COUNT:
            return f"{value.number:,}"
        case Unit.ORDER_TIMES:
            return ORDER_TIMES[value.number]
