"""The tables of a damage estimate, for its page and for CSV."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from threefold_crm.exchange import import_cells
from threefold_crm.exchange.exports import BOM
from threefold_crm.readiness.damage import estimates, model
from threefold_crm.readiness.damage.estimates import PRODUCT_ROWS, SOURCES, Damage
from threefold_crm.readiness.damage.model import LOSSES, Estimate, Share
from threefold_crm.records import related
from threefold_crm.request_context import Connection

_Cells = Sequence[str | int | None]
_UNNAMED: Final = {"customer": {model.NONE: "No customer", model.REST: "All other customers"}, "product": PRODUCT_ROWS}
_KINDS: Final = {"customer": ("accounts", "contacts"), "product": ("products",)}


@dataclass(frozen=True, slots=True)
class NamedShare:
    """A row of a damage table: the share of a customer or a product, with its name.

    ``href`` is the record's page. It is empty for a row that stands for no record or for many.
    """

    name: str
    href: str
    share: Share


@dataclass(frozen=True, slots=True)
class Comparison:
    """The estimated and the actual cost of an item. None: there is no such figure."""

    label: str
    currency: str
    estimated: int | None
    actual: int | None


async def named_shares(connection: Connection, estimate: Estimate, by: str, limit: int) -> list[NamedShare]:
    """Return the largest shares of an estimate, with the names of their customers or products.

    ``by`` is "customer" or "product". The names are today's, so an erased person has none.
    """
    shares = model.largest(estimate.customers if by == "customer" else estimate.products, limit)
    names = {key: (name, "") for key, name in _UNNAMED[by].items()}
    for kind in _KINDS[by]:
        titles = await related.titles(connection, {kind: estimates.ids_of(shares)})
        names |= {str(id_): (title, f"/records/{kind}/{id_}") for id_, title in titles.items()}
    return [NamedShare(*names.get(share.key, (f"Deleted {by}", "")), share) for share in shares]


def comparisons(damage: Damage) -> list[Comparison]:
    rows = []
    for item, label in LOSSES.items():
        estimated, actual = damage.estimate.sums(item) if damage.estimate else {}, damage.actual(item)
        rows += [Comparison(label, each, estimated.get(each), actual.get(each)) for each in {**estimated, **actual}]
    return sorted(rows, key=lambda row: row.currency)


def shares_csv(by: str, rows: Sequence[NamedShare]) -> bytes:
    head = (by, "id", "currency", "lost_orders_cents", "credits_cents", "other_cents", "loss_cents", "delayed_cents")
    return _csv([head, *map(_share_cells, rows)])


def items_csv(damage: Damage, estimate: Estimate) -> bytes:
    """The lines with their formulas, the actual costs and the assumptions."""
    rows: list[_Cells] = [("part", "item", "detail", "currency", "cents")]
    for line in estimate.lines:
        part = "loss" if line.item in LOSSES else "not a loss"
        rows.append((part, line.label, line.formula, line.currency, line.cents))
    if estimate.undated_deals:
        rows.append(("left out", "Won deals", estimate.undated_note, None, None))
    actual = [cost for cost in damage.situation.costs if cost["actual"]]
    rows += [("actual", LOSSES[cost["item"]], cost["label"], cost["currency"], cost["cents"]) for cost in actual]
    rows += [
        ("assumption", each.label, f"{each.text} ({SOURCES[each.source].lower()})", None, None)
        for each in estimate.assumptions
    ]
    return _csv(rows)


def _share_cells(row: NamedShare) -> _Cells:
    share = row.share
    figures = (share.lost_orders, share.credits, share.other, share.loss, share.delayed)
    return (row.name, share.key if row.href else "", share.currency, *figures)


def _csv(rows: Sequence[_Cells]) -> bytes:
    """Amounts are in cents, because spreadsheets disagree about the decimal separator."""
    text = io.StringIO(newline="")
    csv.writer(text).writerows(
        [import_cells.escape(cell) if isinstance(cell, str) else cell for cell in row] for row in rows
    )
    return BOM + text.getvalue().encode()
