"""Reads the inputs of an estimate, except deals and issues: times, scope, the company and what was entered."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import date, datetime, timedelta
from typing import Final
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.clocks import policies, sla
from threefold_crm.readiness.damage import assumptions, entered
from threefold_crm.readiness.damage.assumptions import HISTORY_DAYS, Company, Value
from threefold_crm.readiness.damage.pools import WON_DEALS
from threefold_crm.readiness.outreach.scope import Scope, scope_of
from threefold_crm.request_context import Connection, Row

_EXACT_S: Final = 600  # a time that is still running is counted in whole minutes after this


@dataclass(frozen=True, slots=True)
class Times:
    """The start and the durations of the outage that an estimate is for.

    ``judged_at`` is the time at which an open issue is taken to be still open. ``final`` says that the incident is
    resolved.
    """

    start: datetime
    outage_seconds: int
    response_seconds: int
    judged_at: datetime
    final: bool = False
    restored: bool = False

    @property
    def end(self) -> datetime:
        return self.start + timedelta(seconds=self.outage_seconds)


@dataclass(frozen=True, slots=True)
class Situation:
    """The inputs of an estimate, except deals and issues.

    ``plan`` holds the assumptions that an incident inherits, and is empty for the plan itself. ``own`` holds those that
    were entered for this incident or plan. ``has_data`` says that the CRM has a won deal or an issue.
    """

    incident: UUID | None
    times: Times
    scope: Scope
    company: Company
    office: sla.Office
    has_data: bool
    plan: Mapping[str, Value]
    own: entered.EnteredAssumptions
    costs: Sequence[Row]

    @property
    def inherited(self) -> dict[str, Value]:
        """The values of the assumptions that are not entered here."""
        return assumptions.defaults(self.company, self.times.outage_seconds) | dict(self.plan)

    @property
    def values(self) -> dict[str, Value]:
        return self.inherited | dict(self.own.values)

    @property
    def other_costs(self) -> list[Row]:
        return [cost for cost in self.costs if not cost["actual"]]

    @property
    def is_empty(self) -> bool:
        """Whether an estimate would consist of defaults alone."""
        return not (self.has_data or self.plan or self.own.values or self.other_costs)

    @property
    def digest(self) -> str:
        """Changes with the times of a resolved incident, with its scope, and with what people enter for it."""
        inputs = [
            [self.times.start.timestamp(), self.times.outage_seconds, self.times.response_seconds],
            self.scope.as_record(),
            {name: asdict(value) for name, value in {**self.plan, **self.own.values}.items()},
            [str(cost["id"]) for cost in self.other_costs],
        ]
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()


async def of_plan(connection: Connection, seconds: int) -> Situation:
    """An outage that begins now, or when the office next opens if orders arrive in office hours only."""
    own, office = await entered.assumptions(connection, None), await policies.office_of(connection)
    start = (await (await connection.execute("SELECT now() AS now")).fetchall())[0]["now"]
    if own.values.get("office_only", Value(0)).number:
        spans = office.spans(start)
        opening, following = next(spans)[0], next(spans)[0]
        start = opening if opening > start else following
    times = Times(start, seconds, seconds, start + timedelta(seconds=seconds))
    company, has_data = await _company(connection, None, start.date(), office)
    return Situation(None, times, Scope(), company, office, has_data, {}, own, await entered.costs(connection, None))


async def of_incident(connection: Connection, incident: UUID, now: datetime | None = None) -> Situation:
    """Read the inputs of an incident's estimate.

    ``now`` is the time up to which an open incident counts; the default is the database's time. Raises NotFound.
    """
    cursor = await connection.execute(
        "SELECT state, began_at, restored_at, resolved_at, coalesce(%s, now()) AS now FROM crm.incidents WHERE id = %s",
        [now, incident],
    )
    row = await cursor.fetchone()
    if row is None:
        raise NotFound("incident not found", hint="choose one in the list of incidents")
    times, office = _times(row), await policies.office_of(connection)
    company, has_data = await _company(connection, incident, times.start.date(), office)
    plan, own = await entered.assumptions(connection, None), await entered.assumptions(connection, incident)
    scope, costs = await scope_of(connection, incident), await entered.costs(connection, incident)
    return Situation(incident, times, scope, company, office, has_data, plan.values, own, costs)


def _times(incident: Row) -> Times:
    start, restored_at, final = incident["began_at"], incident["restored_at"], incident["state"] != "open"
    response = _seconds(start, (incident["resolved_at"] if final else None) or incident["now"])
    if not final and response > _EXACT_S:
        response -= response % 60
    outage = _seconds(start, restored_at) if restored_at else response
    return Times(start, outage, max(response, outage), incident["now"], final, restored_at is not None)


def _seconds(start: datetime, end: datetime) -> int:
    return max(round((end - start).total_seconds()), 0)


async def _company(
    connection: Connection, incident: UUID | None, day: date, office: sla.Office
) -> tuple[Company, bool]:
    row = (await (await connection.execute(_COMPANY, {"incident": incident})).fetchall())[0]
    opens, closes = (datetime.combine(day, time) for time in (office.opens, office.closes))
    company = Company(
        currency=row["currency"],
        employees=row["employees"],
        seats=row["unlocked_seats"] if incident else row["agreed_seats"],
        sales_days=(day - row["first_won"]).days + 1 if row["first_won"] else HISTORY_DAYS,
        office_day_seconds=_seconds(opens, closes),
    )
    return company, row["has_won_deals"] or row["has_issues"]


# The data log shows which seats were unlocked, also after they are locked again.
_COMPANY: Final = f"""
    WITH won AS (
        SELECT currency, count(*) AS deals, min(won_on) AS first_won FROM ({WON_DEALS}) d GROUP BY currency)
    SELECT coalesce(
            (SELECT currency FROM won ORDER BY deals DESC, currency LIMIT 1),
            (SELECT mode() WITHIN GROUP (ORDER BY currency) FROM crm.products WHERE deleted_at IS NULL),
            'EUR') AS currency,
        (SELECT min(first_won) FROM won) AS first_won,
        EXISTS (SELECT FROM won) AS has_won_deals,
        EXISTS (SELECT FROM crm.queries WHERE deleted_at IS NULL)
            OR EXISTS (SELECT FROM crm.requests WHERE deleted_at IS NULL) AS has_issues,
        (SELECT count(*) FROM crm.users u WHERE role <> 'customer' AND active AND deleted_at IS NULL
            AND NOT EXISTS (SELECT FROM crm.plan_seats WHERE user_id = u.id)) AS employees,
        (SELECT coalesce(sum(seats), 0) FROM crm.plan_agreements
            WHERE deleted_at IS NULL AND coalesce(ends_on >= current_date, true)) AS agreed_seats,
        (SELECT count(*) FROM crm.plan_seats s WHERE incident_id = %(incident)s::uuid OR EXISTS (
            SELECT FROM crm.log WHERE record_id = s.id AND changes -> 'incident_id' ? %(incident)s::uuid::text)
        ) AS unlocked_seats
"""  # noqa: S608 - constants
