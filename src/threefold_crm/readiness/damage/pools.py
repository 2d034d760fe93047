"""Reads the deals and issues of an estimate, added up by customer and by product.

A customer is an account, or a contact that has none. One statement reads everything, so its parts are consistent.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from datetime import date, datetime
from typing import Final

from threefold_crm.readiness.damage.model import MAX_NAMED, NONE, REST, Pool
from threefold_crm.readiness.outreach.scope import Scope, accounts_sql
from threefold_crm.request_context import Connection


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
# A clock stops when the issue ends or waits for the customer (clocks/case_states.py).
_POOLS: Final = f"""
    WITH issues AS NOT MATERIALIZED (
        SELECT {_ISSUE_COLUMNS} FROM crm.queries WHERE deleted_at IS NULL AND merged_into_id IS NULL
        UNION ALL SELECT {_ISSUE_COLUMNS} FROM crm.requests WHERE deleted_at IS NULL AND merged_into_id IS NULL
    ), sources AS MATERIALIZED (
        SELECT CASE WHEN won_on IS NULL THEN 'undated' ELSE 'won' END AS source, currency, account_id AS customer,
            NULL::uuid AS product, count(*) AS count, sum(value_cents) AS weight
        FROM ({WON_DEALS}) d
        WHERE (won_on IS NULL OR won_on BETWEEN %(first_day)s AND %(last_day)s) AND {{deals}}
        GROUP BY 1, 2, 3
        UNION ALL
        SELECT CASE WHEN price_cents > 0 THEN 'priced' ELSE 'unpriced' END,
            CASE WHEN price_cents > 0 THEN currency ELSE '' END, coalesce(i.account_id, i.contact_id), i.product_id,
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
        SELECT account_id, product_id, count(*) AS issues, sum(count(*)) OVER (PARTITION BY account_id) AS total
        FROM issues i
        WHERE product_id IS NOT NULL AND account_id IS NOT NULL AND created_at <= %(start)s AND {{product}}
        GROUP BY account_id, product_id
    )
    SELECT source, currency, 'customers' AS axis, CASE WHEN named THEN customer::text ELSE %(rest)s END AS key,
        sum(count) AS count, sum(weight) AS weight
    FROM named GROUP BY 1, 2, 4
    UNION ALL
    SELECT source, currency, 'products', coalesce(coalesce(m.product_id, product)::text, %(none)s), 0,
        round(sum(coalesce(weight * m.issues / m.total, weight)) * 1000000)
    FROM sources LEFT JOIN mentions m ON m.account_id = CASE WHEN source = 'won' THEN customer END GROUP BY 1, 2, 4
"""  # noqa: S608 - constants


async def read(connection: Connection, window: Window, scope: Scope) -> dict[str, dict[str, Pool]]:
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


def _conditions(scope: Scope) -> dict[str, str]:
    """A late issue was open during the outage, so the scope's condition of an open issue applies to deals only."""
    places = Scope(countries=scope.countries, cities=scope.cities)
    return {
        "deals": "true" if scope.is_everyone else f"d.account_id IN ({accounts_sql(scope)})",
        "product": "i.product_id = ANY(%(scope_products)s::uuid[])" if scope.products else "true",
        "place": "true" if places.is_everyone else f"i.account_id IN ({accounts_sql(places)})",
    }
