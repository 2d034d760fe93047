"""Words a feed of the emergency desk for the terminal and for --json."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from decimal import Decimal
from typing import Any

from rich.markup import escape

from threefold.cli.init.terminal import wrapped
from threefold.features.desk.reading import Feed, Queries
from threefold.kernel.output.words import exact_duration
from threefold.kernel.protocols.desk_protocol import FeedResult
from threefold.settings.sections.sections import Settings


def facts(queries: Queries, feed: Feed) -> dict[str, Any]:
    return {"queries": asdict(queries), **feed.counts, "order_cents": dict(feed.cents)}


def contents(queries: Queries, feed: Feed) -> Iterator[str]:
    """Yield the lines that say what a feed contains."""
    counts = feed.counts
    yield _line("queries", f"from {queries.origin}, in the database {queries.database}")
    labels = {"without_email": "without a valid e-mail address", "blocked": "blocked", "erased": "more erased"}
    yield _line("customers", f"{counts['customers']:,}", *_counted(counts, labels))
    if not queries.orders:
        yield _line("orders", "there is no query, so the estimate of the damage lacks lost orders")
        return
    sums = [_amount(cents, currency) for currency, cents in sorted(feed.cents.items())]
    labels = {"without_date": "without a date", "orders_left_out": "left out for age or lack of an amount"}
    yield _line("orders", f"{counts['orders']:,}", *sums, *_counted(counts, labels))


def examples(feed: Feed) -> Iterator[str]:
    """Yield the first records, with every field that would be sent."""
    yield ""
    for customer in feed.examples["customers"]:
        yield _line("customer", *(name if value is True else value for name, value in customer.items()))
    for order in feed.examples["orders"]:
        buyer = f"customer {order['customer_id']}" if order["customer_id"] else "no customer"
        yield _line("order", order["id"], _amount(order["cents"], order["currency"]), order["date"] or "no date", buyer)
    yield ""


def changes(result: FeedResult) -> str:
    """Return the line that says what has changed at the desk."""
    labels = {name: name for name in ("added", "changed", "blocked", "removed", "erased")}
    labels["kept_out"] = "kept out by an erasure"
    of_customers = ", ".join(_counted(asdict(result), labels))
    parts = [f"customers: {of_customers}"] if of_customers else []
    if result.orders_changed:
        parts.append(f"orders: {result.orders_changed:,} written")
    return _line("at the desk", *(parts or ["nothing has changed"]))


def connected(url: str, settings: Settings) -> list[str]:
    return [
        "",
        f"The desk at [bold]{escape(url)}[/] is connected.",
        f"It is fed every {exact_duration(settings.desk.every.total_seconds())}, and notices if this site is silent.",
        "Next:  write the plan there, and invite the employees.",
        "       Print the recovery sheet again: threefold keys sheet",
    ]


def _counted(counts: Mapping[str, int], labels: Mapping[str, str]) -> list[str]:
    return [f"{counts[name]:,} {label}" for name, label in labels.items() if counts[name]]


def _amount(cents: int, currency: str) -> str:
    return f"{Decimal(cents) / 100:,.2f} {currency}"


def _line(label: str, *parts: str) -> str:
    return escape(wrapped("; ".join(parts), label))
