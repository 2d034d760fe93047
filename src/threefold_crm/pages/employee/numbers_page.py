"""The page of numbers, and its export as CSV. cases/numbers.py defines what is counted."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from typing import Annotated, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Request, Response

from threefold.kernel.output.words import duration
from threefold_crm.cases import numbers
from threefold_crm.cases.numbers import WEEK, Figures
from threefold_crm.clocks import policies
from threefold_crm.exchange import import_cells
from threefold_crm.exchange.exports import BOM
from threefold_crm.model import permissions
from threefold_crm.pages import list_urls
from threefold_crm.pages.clocks import database_now
from threefold_crm.pages.query_parameters import OptionalDay, one_of
from threefold_crm.pages.rendering import render
from threefold_crm.pages.staff import require_staff
from threefold_crm.records import related
from threefold_crm.request_context import Connection, CurrentContext

router = APIRouter(include_in_schema=False)
_WEEKS: Final = 12  # on one page and in one file
_CSV_COLUMNS: Final = (
    "New",
    "Solved",
    "First answers",
    "Median minutes to first answer",
    "Median minutes to solve",
)


@dataclass(frozen=True, slots=True)
class _Period:
    """The Mondays of the current week, of the chosen week, and of the first of the weeks that are shown."""

    now: datetime
    zone: str
    current: date
    chosen: date
    first: date


@dataclass(frozen=True, slots=True)
class _PersonRow:
    monday: date
    person: UUID | None
    name: str
    figures: Figures


@router.get("/numbers")
async def numbers_page(request: Request, ctx: CurrentContext, week: OptionalDay = None) -> Response:
    """Show the numbers of the service desk. ``week`` is any day of the week to show; the default is last week."""
    require_staff(ctx.actor)
    async with ctx.read() as connection:
        period = await _period(connection, week)
        weeks = await numbers.by_week(connection, period.first, _WEEKS, period.zone)
        people = await _people(connection, period.chosen, 1, period.zone)
        open_now = await numbers.open_now(connection, ctx.actor, period.now)
    following = period.first + _WEEKS * WEEK
    context = {
        "period": period,
        "weeks": weeks,
        "people": people,
        "open_now": open_now,
        "names": {period.current: "This week", period.current - WEEK: "Last week"},
        "any_events": any(figures != Figures() for figures in weeks.values()),
        "earlier": period.first - WEEK,
        "later": following if following <= period.current else None,
        "days_of": _days_of,
        "duration": _duration,
        "address": list_urls.address,
    }
    return render(request, "employee/numbers.html", context)


@router.get("/numbers.csv")
async def numbers_file(
    ctx: CurrentContext, week: OptionalDay = None, by: Annotated[str, one_of(("week", "person"), "week")] = "week"
) -> Response:
    """The weeks of the page, oldest first: one row for each week, or for each week and person."""
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.EXPORT, "queries")
    rows: list[tuple[object, ...]]
    async with ctx.read() as connection:
        period = await _period(connection, week)
        if by == "person":
            people = await _people(connection, period.first, _WEEKS, period.zone)
            rows = [("Week from", "Person", *_CSV_COLUMNS)]
            rows += [(row.monday, import_cells.escape(row.name), *_cells(row.figures)) for row in people]
        else:
            weeks = await numbers.by_week(connection, period.first, _WEEKS, period.zone)
            rows = [("Week from", *_CSV_COLUMNS), *((monday, *_cells(each)) for monday, each in weeks.items())]
    ctx.audit_action("exported", numbers=f"by {by}")
    text = io.StringIO(newline="")
    csv.writer(text).writerows(rows)
    name = f"numbers-by-{by}-from-{period.first}.csv"
    headers = {"Content-Disposition": f'attachment; filename="{name}"', "Cache-Control": "no-store"}
    return Response(BOM + text.getvalue().encode(), media_type="text/csv; charset=utf-8", headers=headers)


async def _period(connection: Connection, day: date | None) -> _Period:
    now, zone = await database_now(connection), (await policies.office_of(connection)).zone
    current = numbers.monday_of(now.astimezone(ZoneInfo(zone)).date())
    chosen = min(numbers.monday_of(day), current) if day else current - WEEK
    pages_back = (current - chosen) // WEEK // _WEEKS
    return _Period(now, zone, current, chosen, current - ((pages_back + 1) * _WEEKS - 1) * WEEK)


async def _people(connection: Connection, first: date, weeks: int, zone: str) -> list[_PersonRow]:
    """The figures by week and name. The unassigned cases come last in each week."""
    found = await numbers.by_person(connection, first, weeks, zone)
    names = await related.titles(connection, {"users": {person for _, person in found if person}})
    rows = [_PersonRow(monday, person, _name(person, names), each) for (monday, person), each in found.items()]
    return sorted(rows, key=lambda row: (row.monday, row.person is None, row.name.casefold()))


def _name(person: UUID | None, names: Mapping[UUID, str]) -> str:
    return names.get(person, "Former user") if person else "Unassigned"


def _cells(figures: Figures) -> tuple[int | None, ...]:
    """Whole minutes, because spreadsheets disagree about the decimal separator."""
    minutes = [None if each is None else round(each / 60) for each in (figures.answer_seconds, figures.solve_seconds)]
    return figures.new, figures.solved, figures.answered, *minutes


def _duration(seconds: float | None) -> str:
    """Format a duration in whole minutes, or as a dash if there is none."""
    if seconds is None:
        return "\N{EN DASH}"
    return duration(60 * round(seconds / 60)) if seconds > 30 else "0 min"


def _days_of(monday: date) -> str:
    """Name a week by its first and last day, such as ``28 Dec to 3 Jan 2027``."""
    return f"{monday:%-d %b} to {monday + timedelta(days=6):%-d %b %Y}"
