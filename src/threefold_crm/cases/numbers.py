"""The numbers of the service desk: new and solved cases and their median times, and the cases that are open now.

A case counts in the week of each of its events: created, first answered, solved. It counts for its current assignee.
Deleted cases and cases that were merged into another one are left out. A cancelled request is not solved. Times are
calendar time since the case was created. The functions do not check permissions: the caller must do that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from typing import Final
from uuid import UUID
from zoneinfo import ZoneInfo

from psycopg import sql

from threefold_crm.clocks import case_states
from threefold_crm.model import list_query
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES, RECORD_TYPES
from threefold_crm.request_context import Connection
from threefold_crm.sql import repository

WEEK: Final = timedelta(weeks=1)
Filters = list[tuple[str, str]]  # the parameters of a list page


@dataclass(frozen=True, slots=True)
class Figures:
    """The numbers of one week. ``answered``: cases that got their first answer. The times are medians in seconds."""

    new: int = 0
    answered: int = 0
    solved: int = 0
    answer_seconds: float | None = None
    solve_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class OpenCases:
    """A group of open cases. ``filters`` select the same cases in the list of ``kind``."""

    kind: str
    filters: Filters
    count: int


def monday_of(day: date) -> date:
    return day - timedelta(days=day.weekday())


async def by_week(connection: Connection, first: date, weeks: int, zone: str) -> dict[date, Figures]:
    """The figures of ``weeks`` weeks from the Monday ``first``, by Monday. Weeks without events are included."""
    found = await _figures(connection, first, weeks, zone, person=sql.SQL("NULL::uuid"))
    return {monday: found.get((monday, None), Figures()) for monday in (first + n * WEEK for n in range(weeks))}


async def by_person(
    connection: Connection, first: date, weeks: int, zone: str
) -> dict[tuple[date, UUID | None], Figures]:
    """The figures by Monday and assignee. None stands for the unassigned cases."""
    return await _figures(connection, first, weeks, zone, person=sql.SQL("assignee_id"))


async def _figures(
    connection: Connection, first: date, weeks: int, zone: str, person: sql.SQL
) -> dict[tuple[date, UUID | None], Figures]:
    starts = [datetime.combine(first + n * WEEK, time(), ZoneInfo(zone)) for n in range(weeks + 1)]
    events = sql.SQL(" UNION ALL ").join(
        sql.SQL(_EVENTS).format(
            table=repository.table(name),
            person=person,
            solved=sql.SQL(", ").join(map(sql.Literal, case_states.RESOLVED[name])),
        )
        for name in CASES
    )
    params = {"starts": starts, "since": starts[0], "until": starts[-1]}
    cursor = await connection.execute(sql.SQL(_FIGURES).format(events), params, prepare=False)
    return {
        (first + (row.pop("week") - 1) * WEEK, row.pop("person")): Figures(**row) for row in await cursor.fetchall()
    }


async def open_now(connection: Connection, actor: Actor, now: datetime) -> dict[str, list[OpenCases]]:
    """The groups of open cases by label, each with one count for each type of case."""
    groups: dict[str, list[OpenCases]] = {}
    for name in CASES:
        wanted = _open_groups(name, now)
        for (label, filters), count in zip(wanted.items(), await _counts(connection, actor, name, wanted), strict=True):
            groups.setdefault(label, []).append(OpenCases(name, filters, count))
    return groups


def _open_groups(kind: str, now: datetime) -> dict[str, Filters]:
    running = ("status.in", ",".join(case_states.running(kind)))
    unanswered = ("first_responded_at.empty", "true")
    moment = now.isoformat(timespec="seconds")
    return {
        "Waiting for us": [running],
        "Unassigned": [running, ("assignee_id.empty", "true")],
        "No answer yet": [running, unanswered],
        "First answer overdue": [running, unanswered, ("first_response_due_at.lt", moment)],
        "Resolution overdue": [running, ("resolution_due_at.lt", moment)],
        "Waiting for the customer": [("status", case_states.WAITING)],
    }


async def _counts(connection: Connection, actor: Actor, name: str, groups: Mapping[str, Filters]) -> Sequence[int]:
    """Count with the conditions of the list pages, so that a number and its list agree."""
    kind = RECORD_TYPES[name]
    conditions = [repository.where(actor, kind, list_query.parse(kind, filters)) for filters in groups.values()]
    statement = sql.SQL("SELECT ARRAY[{}] AS counts FROM {} WHERE status IN ({}) AND deleted_at IS NULL").format(
        sql.SQL(", ").join(sql.SQL("count(*) FILTER (WHERE {})").format(each.text) for each in conditions),
        repository.table(name),
        sql.SQL(", ").join(map(sql.Literal, (*case_states.running(name), case_states.WAITING))),
    )
    cursor = await connection.execute(statement, [param for each in conditions for param in each.params])
    counts: list[int] = (await cursor.fetchall())[0]["counts"]
    return counts


# Each part reads one index of 038-numbers.sql. After a merge, a case has the first answer of the other case, which may
# be older than the case itself: that counts as no waiting time.
_EVENTS: Final = """
    SELECT 'new' AS event, created_at AS at, {person} AS person, NULL::float8 AS seconds FROM {table}
    WHERE created_at >= %(since)s AND created_at < %(until)s AND deleted_at IS NULL AND merged_into_id IS NULL
    UNION ALL
    SELECT 'answered', first_responded_at, {person}, greatest(date_part('epoch', first_responded_at - created_at), 0)
    FROM {table}
    WHERE first_responded_at >= %(since)s AND first_responded_at < %(until)s
      AND deleted_at IS NULL AND merged_into_id IS NULL
    UNION ALL
    SELECT 'solved', resolved_at, {person}, greatest(date_part('epoch', resolved_at - created_at), 0) FROM {table}
    WHERE resolved_at >= %(since)s AND resolved_at < %(until)s AND status IN ({solved})
      AND deleted_at IS NULL AND merged_into_id IS NULL
"""
_FIGURES: Final = """
    SELECT width_bucket(at, %(starts)s::timestamptz[]) AS week, person,
           count(*) FILTER (WHERE event = 'new') AS new,
           count(*) FILTER (WHERE event = 'answered') AS answered,
           count(*) FILTER (WHERE event = 'solved') AS solved,
           percentile_cont(0.5) WITHIN GROUP (ORDER BY seconds) FILTER (WHERE event = 'answered') AS answer_seconds,
           percentile_cont(0.5) WITHIN GROUP (ORDER BY seconds) FILTER (WHERE event = 'solved') AS solve_seconds
    FROM ({}) events GROUP BY 1, 2
"""
