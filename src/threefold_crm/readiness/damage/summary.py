"""The damage of an incident for its review, for the export and for reports.

These copies go where no erasure reaches them, so they have sums alone: no customers, and no text that people typed.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from threefold.ui.printing.document import Block, DocumentSection, DocumentTable, FactList, Paragraph, Subheading
from threefold_crm.model.money import money
from threefold_crm.readiness.damage import amounts, estimates, model
from threefold_crm.readiness.damage.estimates import Damage
from threefold_crm.readiness.damage.model import DELAYED, LOSSES, Estimate
from threefold_crm.records import related
from threefold_crm.request_context import Connection

_TITLE: Final = "Damage"
_NO_DATA: Final = "There is no estimate: the CRM has no won deals and no issues, and no assumption was entered."
_PRODUCTS: Final = 10
SOURCES: Final = {"default": "Default", "plan": "Set in the plan", "incident": "Set for this incident"}
PRODUCT_ROWS: Final = {model.NONE: "No product", model.REST: "All other products"}


async def figures(connection: Connection, incident_id: UUID) -> dict[str, Any]:
    """The sums for JSON. ``available``: false if the CRM has no data for an estimate. Raises NotFound."""
    damage = await estimates.for_incident(connection, incident_id)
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
    damage = await estimates.for_incident(connection, incident_id, now)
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


def _facts(damage: Damage, estimate: Estimate) -> FactList:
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


def _actual_costs(damage: Damage) -> tuple[Block, ...]:
    rows = tuple(
        (label, exact(damage.estimate.sums(item) if damage.estimate else {}) or "None", exact(actual))
        for item, label in LOSSES.items()
        if (actual := damage.actual(item))
    )
    return (Subheading("Actual costs"), DocumentTable(("Item", "Estimated", "Actual"), rows)) if rows else ()


async def _products(connection: Connection, estimate: Estimate) -> DocumentTable:
    shares = model.largest(estimate.products, _PRODUCTS)
    titles = await related.titles(connection, {"products": estimates.ids_of(shares)})
    names = PRODUCT_ROWS | {str(id_): title for id_, title in titles.items()}
    rows = tuple(
        (names.get(each.key, "Deleted product"), money(each.loss, each.currency), money(each.delayed, each.currency))
        for each in shares
    )
    return DocumentTable(("Product", "Loss", "Delayed orders"), rows)
