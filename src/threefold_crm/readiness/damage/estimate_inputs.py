"""Reads the inputs of an estimate: times, scope, the company, what was entered, and the deals and issues.

`read_pools` adds up the deals and issues by customer and by product. A customer is an account, or a contact that has
no company. One statement reads everything, so its parts are consistent.
"""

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
from threefold_crm.model.record_types import NO_COMPANY
from threefold_crm.readiness.damage import assumptions, entered
from threefold_crm.readiness.damage.assumptions import HISTORY_DAYS, AssumedValue, CompanyFigures
from threefold_crm.readiness.damage.formulas import MAX_NAMED, NONE, REST, Pool
from threefold_crm.readiness.outreach.audience import (
    DEALS_OF_PRODUCTS,
    IncidentScope,
    accounts_sql,
    contact_condition,
    scope_of,
)
from threefold_crm.request_context import Connection, Row

_EXACT_S: Final = 600  # a time that is still running is counted in whole minutes after this


@dataclass(frozen=True, slots=True)
class Window:
    """The times that select deals and issues.

    Deals count if they were won from ``first_day`` to ``last_day``. An issue counts if it was created by ``end``, and
    a deadline from ``start`` to ``caught_up`` was still not met at ``judged_at``.
    """

    first_day: date
    last_day: date
    start: datetime
    end: datetime
    caught_up: datetime
    judged_at: datetime


# The day on which the deal ``d`` was first moved to "won" in this CRM, from the data log. It is null for a deal that
# was created as won, or that an import made so: such a deal may have been won years before.
_MOVED_ON: Final = """
    SELECT CASE WHEN changes -> 'stage' ->> 1 = 'won' AND reason IS DISTINCT FROM 'import' THEN at::date END
    FROM crm.log l WHERE record_id = d.id AND changes -> 'stage' ? 'won' ORDER BY l.version LIMIT 1"""
# The won deals that have a value. ``won_on`` is the earlier of the close date and the day of the move, or null. A close
# date in the future is only an expectation. The log is read only for deals whose move can be the earlier one.
WON_DEALS: Final = f"""
    SELECT id, contact_id, currency, account_id, value_cents, least(
        CASE WHEN close_on <= current_date THEN close_on END,
        CASE WHEN version > 1 AND coalesce(close_on > created_at::date, true) THEN ({_MOVED_ON}) END) AS won_on
    FROM crm.deals d WHERE stage = 'won' AND deleted_at IS NULL AND value_cents > 0 OFFSET 0
"""  # noqa: S608 - constants
_ISSUE_COLUMNS: Final = """account_id, contact_id, product_id, created_at, first_response_due_at, first_responded_at,
    resolution_due_at, resolved_at, paused_at"""
# Private customers share accounts, which only give them a place.
_IS_PRIVATE: Final = f"account_id IN (SELECT id FROM crm.accounts WHERE name = '{NO_COMPANY}')"  # noqa: S608
_CUSTOMER: Final = f"CASE WHEN account_id IS NULL OR {_IS_PRIVATE} THEN contact_id ELSE account_id END"
# A clock stops when the issue ends or waits for the customer (clocks/case_states.py).
_POOLS: Final = f"""
    WITH issues AS NOT MATERIALIZED (
        SELECT {_ISSUE_COLUMNS} FROM crm.queries WHERE deleted_at IS NULL AND merged_into_id IS NULL
        UNION ALL SELECT {_ISSUE_COLUMNS} FROM crm.requests WHERE deleted_at IS NULL AND merged_into_id IS NULL
    ), sources AS MATERIALIZED (
        SELECT CASE WHEN won_on IS NULL THEN 'undated' ELSE 'won' END AS source, currency, {_CUSTOMER} AS customer,
            NULL::uuid AS product, count(*) AS count, sum(value_cents) AS weight
        FROM ({WON_DEALS}) d
        WHERE (won_on IS NULL OR won_on BETWEEN %(first_day)s AND %(last_day)s) AND {{deals}}
        GROUP BY 1, 2, 3
        UNION ALL
        SELECT CASE WHEN price_cents > 0 THEN 'priced' ELSE 'unpriced' END,
            CASE WHEN price_cents > 0 THEN currency ELSE '' END, {_CUSTOMER}, i.product_id,
            count(*), sum(greatest(price_cents, 1))
        FROM issues i LEFT JOIN crm.products p ON p.id = i.product_id
        WHERE i.created_at <= %(end)s AND {{product}} AND {{place}} AND (
            first_response_due_at BETWEEN %(start)s AND %(caught_up)s
                AND first_response_due_at < least(first_responded_at, resolved_at, paused_at, %(judged_at)s)
            OR resolution_due_at BETWEEN %(start)s AND %(caught_up)s
                AND resolution_due_at < least(resolved_at, paused_at, %(judged_at)s))
        GROUP BY 1, 2, 3, 4
    ), ranked AS (
        SELECT source, currency, customer, sum(count) AS count, sum(weight) AS weight,
            row_number() OVER (PARTITION BY source, currency ORDER BY sum(weight) DESC, customer) AS rank
        FROM sources GROUP BY source, currency, customer
    ), named AS (
        SELECT *, min(rank) OVER (PARTITION BY customer) <= %(max_named)s AS named FROM ranked
    ), mentions AS (
        SELECT asker, product_id, count(*) AS issues, sum(count(*)) OVER (PARTITION BY asker) AS total
        FROM (SELECT *, {_CUSTOMER} AS asker FROM issues) i
        WHERE product_id IS NOT NULL AND created_at <= %(start)s AND {{product}}
        GROUP BY asker, product_id
    )
    SELECT source, currency, 'customers' AS axis,
        CASE WHEN customer IS NULL THEN %(none)s WHEN named THEN customer::text ELSE %(rest)s END AS key,
        sum(count) AS count, sum(weight) AS weight
    FROM named GROUP BY 1, 2, 4
    UNION ALL
    SELECT source, currency, 'products', coalesce(coalesce(m.product_id, product)::text, %(none)s), 0,
        round(sum(coalesce(weight * m.issues / m.total, weight)) * 1000000)
    FROM sources LEFT JOIN mentions m ON m.asker = CASE WHEN source = 'won' THEN customer END GROUP BY 1, 2, 4
"""  # noqa: S608 - constants


async def read_pools(connection: Connection, window: Window, scope: IncidentScope) -> dict[str, dict[str, Pool]]:
    """The pools "won", "undated", "priced" and "unpriced", by currency. The currency of the last one is empty.

    "undated" has the won deals whose day is unknown.
    The won deals of a customer are split among products by the number of its issues about each.
    """
    params = asdict(window) | {"max_named": MAX_NAMED, "rest": REST, "none": NONE} | scope.parameters
    async with connection.transaction(force_rollback=True):
        # With the statistics from before a large import, the planner chooses nested loops that take minutes.
        await connection.execute("SET LOCAL enable_nestloop = off")
        cursor = await connection.execute(_POOLS.format(**_conditions(scope)).encode(), params, prepare=False)
        rows = await cursor.fetchall()
    counts: dict[tuple[str, str], int] = {}
    weights: dict[tuple[str, str], dict[str, dict[str, int]]] = {}
    for row in rows:
        pool = (row["source"], row["currency"])
        counts[pool] = counts.get(pool, 0) + int(row["count"])
        weights.setdefault(pool, {"customers": {}, "products": {}})[row["axis"]][row["key"]] = int(row["weight"])
    found: dict[str, dict[str, Pool]] = {"won": {}, "undated": {}, "priced": {}, "unpriced": {}}
    for (source, currency), axes in weights.items():
        found[source][currency] = Pool(counts[source, currency], sum(axes["customers"].values()), **axes)
    return found


def _conditions(scope: IncidentScope) -> dict[str, str]:
    """A late issue was open during the outage, so the scope's condition of an open issue applies to deals only."""
    places = IncidentScope(countries=scope.countries, cities=scope.cities)
    private = f"d.account_id IN ({accounts_sql(places)})"
    if scope.open_issues or scope.products:
        people = contact_condition(IncidentScope(products=scope.products, open_issues=scope.open_issues))
        own = "false" if scope.open_issues else f"d.id IN (SELECT id FROM ({DEALS_OF_PRODUCTS}) named)"  # noqa: S608
        private += f" AND ({own} OR d.contact_id IN (SELECT id FROM crm.contacts c WHERE {people}))"  # noqa: S608
    deals = f"CASE WHEN {_IS_PRIVATE} THEN {private} ELSE d.account_id IN ({accounts_sql(scope)}) END"
    return {
        "deals": "true" if scope.is_everyone else deals,
        "product": "i.product_id = ANY(%(scope_products)s::uuid[])" if scope.products else "true",
        "place": "true" if places.is_everyone else f"i.account_id IN ({accounts_sql(places)})",
    }


@dataclass(frozen=True, slots=True)
class OutageTimes:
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
class OutageSituation:
    """The inputs of an estimate, except deals and issues.

    ``plan`` holds the assumptions that an incident inherits, and is empty for the plan itself. ``own`` holds those that
    were entered for this incident or plan. ``has_data`` says that the CRM has a won deal or an issue.
    """

    incident: UUID | None
    times: OutageTimes
    scope: IncidentScope
    company: CompanyFigures
    office: sla.Office
    has_data: bool
    plan: Mapping[str, AssumedValue]
    own: entered.EnteredAssumptions
    costs: Sequence[Row]

    @property
    def inherited(self) -> dict[str, AssumedValue]:
        """The values of the assumptions that are not entered here."""
        return assumptions.defaults(self.company, self.times.outage_seconds) | dict(self.plan)

    @property
    def values(self) -> dict[str, AssumedValue]:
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


async def of_plan(connection: Connection, seconds: int) -> OutageSituation:
    """An outage that begins now, or when the office next opens if orders arrive in office hours only."""
    own, office = await entered.assumptions(connection, None), await policies.office_of(connection)
    start = (await (await connection.execute("SELECT now() AS now")).fetchall())[0]["now"]
    if own.values.get("office_only", AssumedValue(0)).number:
        spans = office.spans(start)
        opening, following = next(spans)[0], next(spans)[0]
        start = opening if opening > start else following
    times = OutageTimes(start, seconds, seconds, start + timedelta(seconds=seconds))
    company, has_data = await _company(connection, None, start.date(), office)
    return OutageSituation(
        None, times, IncidentScope(), company, office, has_data, {}, own, await entered.costs(connection, None)
    )


async def of_incident(connection: Connection, incident: UUID, now: datetime | None = None) -> OutageSituation:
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
    return OutageSituation(incident, times, scope, company, office, has_data, plan.values, own, costs)


def _times(incident: Row) -> OutageTimes:
    start, restored_at, final = incident["began_at"], incident["restored_at"], incident["state"] != "open"
    response = _seconds(start, (incident["resolved_at"] if final else None) or incident["now"])
    if not final and response > _EXACT_S:
        response -= response % 60
    outage = _seconds(start, restored_at) if restored_at else response
    return OutageTimes(start, outage, max(response, outage), incident["now"], final, restored_at is not None)


def _seconds(start: datetime, end: datetime) -> int:
    return max(round((end - start).total_seconds()), 0)


async def _company(
    connection: Connection, incident: UUID | None, day: date, office: sla.Office
) -> tuple[CompanyFigures, bool]:
    row = (await (await connection.execute(_COMPANY, {"incident": incident})).fetchall())[0]
    opens, closes = (datetime.combine(day, time) for time in (office.opens, office.closes))
    company = CompanyFigures(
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
