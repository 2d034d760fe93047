"""Estimates for the plan and for incidents.

The estimate of an open incident is computed for each request. It is stored when the incident is resolved, and after
that it changes only when a person asks for a new one. The earlier ones are kept.

`figures`, `section` and `exact` give the damage of an incident for its review, for the export and for reports. These
copies go where no erasure reaches them, so they have sums alone: no customers, and no text that people typed.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, time, timedelta
from typing import Any, Final
from uuid import UUID

from psycopg.errors import QueryCanceled
from psycopg.types.json import Jsonb

from threefold.kernel.parsing.json_records import from_json
from threefold.ui.printing.document import Block, DocumentSection, DocumentTable, FactList, Paragraph, Subheading
from threefold_crm.clocks import sla
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.written_numbers import money
from threefold_crm.readiness.damage import amounts, assumptions, estimate_inputs, formulas
from threefold_crm.readiness.damage import estimate_inputs as situation
from threefold_crm.readiness.damage.estimate_inputs import OutageSituation
from threefold_crm.readiness.damage.formulas import DELAYED, LOSSES, Basis, Cost, DamageEstimate, Pool, Share
from threefold_crm.records import related
from threefold_crm.request_context import Connection, Row, Tx

_MAX_LISTED: Final = 20  # fixed estimates

_TITLE: Final = "Damage"
_NO_DATA: Final = "There is no estimate: the CRM has no won deals and no issues, and no assumption was entered."
_PRODUCTS: Final = 10
SOURCES: Final = {"default": "Default", "plan": "Set in the plan", "incident": "Set for this incident"}
PRODUCT_ROWS: Final = {formulas.NONE: "No product", formulas.REST: "All other products"}


@dataclass(frozen=True, slots=True)
class EstimatedDamage:
    """The estimated damage of an incident or of an assumed outage, with the situation that it is about.

    ``estimate`` is None if the CRM has no data for one. ``fixed`` holds the stored estimates, newest first.
    """

    situation: OutageSituation
    estimate: DamageEstimate | None
    fixed: tuple[Row, ...] = ()

    @property
    def outdated(self) -> bool:
        """Whether the times, the scope, the assumptions or the other costs have changed since it was fixed."""
        return bool(self.fixed) and self.fixed[0]["inputs"] != self.situation.digest

    def actual(self, *items: str) -> dict[str, int]:
        """The actual costs of these items, by currency."""
        found: dict[str, int] = {}
        for cost in self.situation.costs:
            if cost["actual"] and cost["item"] in items:
                found[cost["currency"]] = found.get(cost["currency"], 0) + cost["cents"]
        return dict(sorted(found.items()))


async def for_plan(connection: Connection, seconds: int) -> EstimatedDamage:
    """What an outage of that length would cost."""
    found = await situation.of_plan(connection, seconds)
    return EstimatedDamage(found, await _with_merges(connection, await _compute(connection, found)))


async def for_incident(connection: Connection, incident_id: UUID, now: datetime | None = None) -> EstimatedDamage:
    """Return the damage of an incident: its newest stored estimate if it is resolved and has one, else a new one.

    This only reads, so it works on a standby. For ``now``, see `situation.of_incident`. Raises NotFound.
    """
    found = await situation.of_incident(connection, incident_id, now)
    fixed: list[Row] = []
    if found.times.final:
        fixed = await (await connection.execute(_FIXED, {"incident": incident_id, "limit": _MAX_LISTED})).fetchall()
    estimate = from_json(DamageEstimate, fixed[0]["estimate"]) if fixed else await _compute(connection, found)
    return EstimatedDamage(found, await _with_merges(connection, estimate), tuple(fixed))


async def fix(tx: Tx, incident_id: UUID) -> None:
    """Store the estimate of an incident that is being resolved.

    If that takes too long, the incident is still resolved. Its page then offers to fix the estimate.
    """
    with suppress(QueryCanceled):
        async with tx.connection.transaction():
            await store(tx, incident_id)


async def store(tx: Tx, incident_id: UUID) -> DamageEstimate | None:
    """Compute and store the estimate of a resolved incident. Returns None if the CRM has no data for one.

    Raises Conflict if the incident is open.
    """
    await tx.connection.execute("SELECT FROM crm.incidents WHERE id = %s FOR NO KEY UPDATE", [incident_id])
    found = await situation.of_incident(tx.connection, incident_id)
    if not found.times.final:
        raise Conflict("the incident is still open", hint="its estimate is fixed when it is resolved")
    estimate = await _compute(tx.connection, found)
    if estimate is not None:
        values = {"estimate": Jsonb(asdict(estimate)), "loss": Jsonb(estimate.loss), "inputs": found.digest}
        await tx.connection.execute(_FIX, {"incident": incident_id, **values})
    return estimate


async def _compute(connection: Connection, found: OutageSituation) -> DamageEstimate | None:
    if found.is_empty:
        return None
    times, values = found.times, found.values
    office = found.office if values["office_only"].number else None
    history, last_day = timedelta(days=values["history_days"].number), times.start.astimezone(UTC).date()
    history_end = datetime.combine(last_day + timedelta(days=1), time(), UTC)
    caught_up = times.end + timedelta(seconds=values["catch_up"].number)
    window = estimate_inputs.Window(
        (history_end - history).date(), last_day, times.start, times.end, caught_up, times.judged_at
    )
    read = await estimate_inputs.read_pools(connection, window, found.scope)
    basis = Basis(
        outage_seconds=times.outage_seconds,
        response_seconds=times.response_seconds,
        selling_seconds=sla.between(times.start, times.end, office),
        history_seconds=sla.between(history_end - history, history_end, office),
        won=read["won"],
        undated_deals=sum(pool.count for pool in read["undated"].values()),
        priced=read["priced"],
        unpriced=read["unpriced"].get("", Pool(0, 0)),
        costs=[
            Cost(cost["cents"], cost["currency"], str(cost["account_id"] or ""), str(cost["product_id"] or ""))
            for cost in found.other_costs
        ],
    )
    plan, own = (found.plan, found.own.values) if found.incident else (found.own.values, {})
    return formulas.estimate(basis, values, assumptions.describe(values, plan, own))


async def _with_merges(connection: Connection, estimate: DamageEstimate | None) -> DamageEstimate | None:
    """Add the share of a customer that was merged into another one to that one's share."""
    if estimate is None:
        return None
    cursor = await connection.execute(_MERGED, [ids_of(estimate.customers)])
    kept = {str(row["id"]): str(row["kept_id"]) for row in await cursor.fetchall()}
    if not kept:
        return estimate
    shares = (replace(share, key=kept.get(share.key, share.key)) for share in estimate.customers)
    return replace(estimate, customers=formulas.largest(shares, formulas.MAX_NAMED))


def ids_of(shares: tuple[Share, ...]) -> list[UUID]:
    return [UUID(share.key) for share in shares if share.key not in (formulas.NONE, formulas.REST)]


_FIXED: Final = """
    SELECT number, loss, inputs, e.created_at, u.full_name AS who,
        CASE WHEN number = max(number) OVER () THEN estimate END AS estimate
    FROM crm.damage_estimates e LEFT JOIN crm.users u ON u.id = e.created_by
    WHERE incident_id = %(incident)s ORDER BY number DESC LIMIT %(limit)s
"""
_FIX: Final = """
    INSERT INTO crm.damage_estimates (incident_id, number, estimate, loss, inputs)
    SELECT %(incident)s, coalesce(max(number), 0) + 1, %(estimate)s, %(loss)s, %(inputs)s
    FROM crm.damage_estimates WHERE incident_id = %(incident)s
"""
# The end of each chain of merges. The times increase along a chain, so the recursion ends.
_MERGED: Final = """
    WITH RECURSIVE chain AS (
        SELECT dropped_id AS id, kept_id, at FROM crm.merges WHERE dropped_id = ANY(%s) AND undone_at IS NULL
        UNION ALL SELECT c.id, m.kept_id, m.at FROM chain c
            JOIN crm.merges m ON m.dropped_id = c.kept_id AND m.undone_at IS NULL AND m.at > c.at
    ) SELECT DISTINCT ON (id) id, kept_id FROM chain ORDER BY id, at DESC
"""


async def figures(connection: Connection, incident_id: UUID) -> dict[str, Any]:
    """The sums for JSON. ``available``: false if the CRM has no data for an estimate. Raises NotFound."""
    damage = await for_incident(connection, incident_id)
    estimate = damage.estimate
    if estimate is None:
        seconds = damage.situation.times.outage_seconds
        return {
            "available": False,
            "fixed": False,
            "outage_seconds": seconds,
            "text": "",
            "totals": [],
            "items": [],
            "undated_deals": 0,
        }
    loss, delayed, actual = estimate.loss, estimate.delayed, damage.actual(*LOSSES)
    return {
        "available": True,
        "fixed": bool(damage.fixed),
        "outage_seconds": estimate.outage_seconds,
        "text": amounts.about_all(loss),
        "undated_deals": estimate.undated_deals,
        "totals": [
            {
                "currency": currency,
                "loss_cents": loss.get(currency, 0),
                "delayed_cents": delayed.get(currency, 0),
                "actual_cents": actual.get(currency),
            }
            for currency in sorted({*loss, *actual})
        ],
        "items": [
            {"item": line.item, "label": line.label, "currency": line.currency, "cents": line.cents}
            for line in estimate.lines
        ],
    }


async def section(connection: Connection, incident_id: UUID, now: datetime | None = None) -> DocumentSection:
    """Build the section about the damage for an incident's document.

    ``now`` is the time up to which an open incident counts; the default is the database's time. Raises NotFound.
    """
    damage = await for_incident(connection, incident_id, now)
    estimate = damage.estimate
    if estimate is None:
        return DocumentSection(_TITLE, (Paragraph(_NO_DATA), *_actual_costs(damage)))
    lines = tuple(
        (line.label, line.formula, "Not estimated" if line.cents is None else money(line.cents, line.currency))
        for line in sorted(estimate.lines, key=lambda line: line.item == DELAYED)
    )
    assumed = tuple((each.label, each.text, SOURCES[each.source]) for each in estimate.assumptions)
    blocks: tuple[Block, ...] = (
        _facts(damage, estimate),
        *([Paragraph(estimate.undated_note)] if estimate.undated_deals else []),
        DocumentTable(("Item", "Formula", "Amount"), lines),
        *_actual_costs(damage),
        Subheading("Damage by product"),
        await _products(connection, estimate),
        Subheading("Assumptions"),
        DocumentTable(("Assumption", "Value", "Source"), assumed),
    )
    return DocumentSection(_TITLE, blocks)


def exact(cents_by_currency: Mapping[str, int]) -> str:
    """Format amounts in several currencies without rounding, such as ``€ 12.50 and $ 3.00``."""
    return " and ".join(money(cents, currency) for currency, cents in cents_by_currency.items())


def _facts(damage: EstimatedDamage, estimate: DamageEstimate) -> FactList:
    state = f"Counted up to {damage.situation.times.judged_at:%-d %b %Y, %H:%M} UTC; not fixed yet"
    if damage.fixed:
        state = f"Fixed on {damage.fixed[0]['created_at']:%-d %b %Y, %H:%M} UTC"
        state += "; its inputs have changed since" if damage.outdated else ""
    without = "".join(f", without {line.label.lower()}" for line in estimate.gaps)
    return FactList(
        (
            ("Estimated loss", amounts.about_all(estimate.loss) + without),
            ("Delayed orders (not a loss)", amounts.about_all(estimate.delayed) or "Not estimated"),
            ("Outage", amounts.duration(estimate.outage_seconds)),
            ("Estimate", state),
        )
    )


def _actual_costs(damage: EstimatedDamage) -> tuple[Block, ...]:
    rows = tuple(
        (label, exact(damage.estimate.sums(item) if damage.estimate else {}) or "None", exact(actual))
        for item, label in LOSSES.items()
        if (actual := damage.actual(item))
    )
    return (Subheading("Actual costs"), DocumentTable(("Item", "Estimated", "Actual"), rows)) if rows else ()


async def _products(connection: Connection, estimate: DamageEstimate) -> DocumentTable:
    shares = formulas.largest(estimate.products, _PRODUCTS)
    titles = await related.titles(connection, {"products": ids_of(shares)})
    names = PRODUCT_ROWS | {str(id_): title for id_, title in titles.items()}
    rows = tuple(
        (names.get(each.key, "Deleted product"), money(each.loss, each.currency), money(each.delayed, each.currency))
        for each in shares
    )
    return DocumentTable(("Product", "Loss", "Delayed orders"), rows)
