"""Computes what an outage costs. Pure.

Each line is one formula. Its result is rounded to a cent once, and then split among customers and, separately, among
products, so that both add up to the line exactly. A line has one currency, and sums are kept by currency.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.output.words import plural
from threefold_crm.model.written_numbers import money
from threefold_crm.readiness.damage.amounts import DAY_S, HOUR_S, WHOLE, allocate, divide, duration, percent
from threefold_crm.readiness.damage.assumptions import Assumed, AssumedValue

DELAYED: Final = "delayed_orders"  # not a loss
LOSSES: Final = {
    "lost_orders": "Lost orders",
    "credits": "Service credits",
    "staff": "Staff hours",
    "seats": "Extra seats",
    "other": "Other costs",
}
# Keys of shares, besides the ids of customers and products.
NONE: Final = ""  # no customer, or no product
REST: Final = "*"  # all that are not named
MAX_NAMED: Final = 1_000  # customers, and products, for each currency
_TIMES: Final = " \N{MULTIPLICATION SIGN} "


@dataclass(frozen=True, slots=True)
class Pool:
    """Deals or issues of one currency: their number, their value, and the weights of customers and products."""

    count: int
    cents: int
    customers: Mapping[str, int] = field(default_factory=dict)
    products: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Cost:
    """A cost that was entered by hand."""

    cents: int
    currency: str
    customer: str = NONE
    product: str = NONE


@dataclass(frozen=True, slots=True)
class Basis:
    """The facts of an estimate.

    ``response_seconds``: until the incident is resolved. ``selling_seconds`` and ``history_seconds``: the time in which
    orders arrive, within the outage and within the sales history. ``won``: the deals of that history, by currency.
    ``priced`` and ``unpriced``: the issues that miss a deadline, with and without the price of a product.
    ``undated_deals``: the number of won deals that are left out, because the day on which they were won is unknown.
    """

    outage_seconds: int
    response_seconds: int
    selling_seconds: int
    history_seconds: int
    won: Mapping[str, Pool] = field(default_factory=dict)
    priced: Mapping[str, Pool] = field(default_factory=dict)
    unpriced: Pool = Pool(0, 0)
    costs: Sequence[Cost] = ()
    undated_deals: int = 0


@dataclass(frozen=True, slots=True)
class DamageLine:
    """One item of an estimate, with its amount and its formula.

    ``cents`` is None if the CRM has no data for the line. ``formula`` then says what is missing.
    """

    item: str
    label: str
    currency: str
    cents: int | None
    formula: str


@dataclass(frozen=True, slots=True)
class Share:
    """The part of one customer or product in one currency."""

    key: str
    currency: str
    lost_orders: int = 0
    credits: int = 0
    other: int = 0  # staff, seats and other costs
    delayed: int = 0

    @property
    def loss(self) -> int:
        return self.lost_orders + self.credits + self.other


@dataclass(frozen=True, slots=True)
class DamageEstimate:
    """The database keeps this form for resolved incidents, so its field names are part of a format."""

    outage_seconds: int
    response_seconds: int
    lines: tuple[DamageLine, ...]
    customers: tuple[Share, ...]
    products: tuple[Share, ...]
    assumptions: tuple[Assumed, ...] = ()
    undated_deals: int = 0

    @property
    def undated_note(self) -> str:
        """The sentence about the won deals that are left out; empty if there are none."""
        if not self.undated_deals:
            return ""
        return f"{plural(self.undated_deals, 'won deal is', 'won deals are')} left out for lack of a date."

    @property
    def loss(self) -> dict[str, int]:
        """Cents by currency."""
        return self.sums(*LOSSES)

    @property
    def delayed(self) -> dict[str, int]:
        return self.sums(DELAYED)

    @property
    def gaps(self) -> list[DamageLine]:
        """The losses that the total leaves out."""
        return [line for line in self.lines if line.cents is None and line.item in LOSSES]

    def sums(self, *items: str) -> dict[str, int]:
        found: dict[str, int] = {}
        for line in self.lines:
            if line.item in items and line.cents is not None:
                found[line.currency] = found.get(line.currency, 0) + line.cents
        return dict(sorted(found.items()))


_Values = Mapping[str, AssumedValue]
_Part = tuple[DamageLine, Pool]
_UNATTRIBUTED: Final = Pool(0, 0)
_COLUMN_OF: Final = {"lost_orders": "lost_orders", "credits": "credits", DELAYED: "delayed"}


def estimate(basis: Basis, values: _Values, described: tuple[Assumed, ...] = ()) -> DamageEstimate:
    """Compute the lines of an estimate and its shares by customer and product. ``values`` has each assumption."""
    parts = [*_orders(basis, values), *_credits(basis, values), *_staff(basis, values), *_other(basis.costs)]
    return DamageEstimate(
        basis.outage_seconds,
        basis.response_seconds,
        tuple(line for line, _ in parts),
        _shares((line, pool.customers) for line, pool in parts),
        _shares((line, pool.products) for line, pool in parts),
        described,
        basis.undated_deals,
    )


def largest(shares: Iterable[Share], limit: int) -> tuple[Share, ...]:
    """Reduce the shares of each currency to the ``limit`` largest ones.

    One further share holds the rest, and one what belongs to no customer or product. Shares with the same key are added
    up.
    """
    merged = _added((share.currency, share.key, _columns(share)) for share in shares)
    kept: list[Share] = []
    for currency in sorted({share.currency for share in merged}):
        own = [share for share in merged if share.currency == currency]
        named = [share for share in own if share.key not in (NONE, REST)]
        named.sort(key=lambda share: (-share.loss, -share.delayed, share.key))
        rest = named[limit:] + [share for share in own if share.key == REST]
        kept += named[:limit] + _added((currency, REST, _columns(share)) for share in rest)
        kept += [share for share in own if share.key == NONE]
    return tuple(kept)


def working_seconds(seconds: int, working_day: int) -> int:
    """The staff time in a period: at most one working day in each 24 hours."""
    days, rest = divmod(seconds, DAY_S)
    return days * working_day + min(rest, working_day)


def _orders(basis: Basis, values: _Values) -> Iterator[_Part]:
    share, other, outage = values["lost_share"].number, values["other_orders"], duration(basis.selling_seconds)
    days = plural(values["history_days"].number, "day")
    sources = []
    for currency, pool in sorted(basis.won.items()) if basis.history_seconds else ():
        won = f"{money(pool.cents, currency)} ({plural(pool.count, 'deal')} won in {days})"
        rate = f"{won} \N{DIVISION SIGN} {duration(basis.history_seconds)}"
        sources.append(("", currency, pool, basis.history_seconds, rate))
    if other.number:
        rate = f"{money(other.number, other.currency)} per hour"
        sources.append((" outside the CRM", other.currency, Pool(0, other.number), HOUR_S, rate))
    if not sources:
        deal = "deal with a value and a date" if basis.undated_deals else "deal with a value"
        missing = f"no {deal} was won in {days}" if basis.history_seconds else f"no office hours in {days}"
        yield DamageLine("lost_orders", "Lost orders", other.currency, None, missing), _UNATTRIBUTED
    for suffix, currency, pool, period, rate in sources:
        for item, label, part in (("lost_orders", "Lost orders", share), (DELAYED, "Delayed orders", WHOLE - share)):
            cents = divide(pool.cents * basis.selling_seconds * part, period * WHOLE)
            yield DamageLine(item, label + suffix, currency, cents, _TIMES.join((rate, outage, percent(part)))), pool


def _credits(basis: Basis, values: _Values) -> Iterator[_Part]:
    share, flat, label = values["credit_share"].number, values["credit_flat"], LOSSES["credits"]
    for currency, pool in sorted(basis.priced.items()):
        prices = f"{money(pool.cents, currency)} (product prices of {plural(pool.count, 'late issue')})"
        cents = divide(pool.cents * share, WHOLE)
        yield DamageLine("credits", label, currency, cents, prices + _TIMES + percent(share)), pool
    count = basis.unpriced.count
    if count or not basis.priced:
        formula = plural(count, "late issue") + _TIMES + money(flat.number, flat.currency)
        label += " without a price" if count else ""
        yield DamageLine("credits", label, flat.currency, count * flat.number, formula), basis.unpriced


def _staff(basis: Basis, values: _Values) -> Iterator[_Part]:
    rate, day = values["hourly_cost"], values["working_day"].number
    per_hour = f"{money(rate.number, rate.currency)} per hour"
    for label, people, seconds, share in (
        ("Lost working time", values["employees"].number, basis.outage_seconds, values["idle_share"].number),
        ("Work on the incident", values["responders"].number, basis.response_seconds, WHOLE),
    ):
        worked = working_seconds(seconds, day)
        factors = [plural(people, "person", "people"), duration(worked), per_hour]
        factors += [percent(share)] if share != WHOLE else []
        cents = divide(people * worked * rate.number * share, HOUR_S * WHOLE)
        yield DamageLine("staff", label, rate.currency, cents, _TIMES.join(factors)), _UNATTRIBUTED
    seats, price, days = values["seats"].number, values["seat_cost"], -(-basis.response_seconds // DAY_S)
    formula = _TIMES.join((plural(seats, "seat"), plural(days, "started day"), money(price.number, price.currency)))
    yield DamageLine("seats", LOSSES["seats"], price.currency, seats * days * price.number, formula), _UNATTRIBUTED


def _other(costs: Sequence[Cost]) -> Iterator[_Part]:
    for currency in sorted({cost.currency for cost in costs}):
        own = [cost for cost in costs if cost.currency == currency]
        customers: dict[str, int] = {}
        products: dict[str, int] = {}
        for cost in own:
            customers[cost.customer] = customers.get(cost.customer, 0) + cost.cents
            products[cost.product] = products.get(cost.product, 0) + cost.cents
        pool = Pool(len(own), sum(cost.cents for cost in own), customers, products)
        formula = f"the sum of {plural(pool.count, 'cost')} entered by hand"
        yield DamageLine("other", LOSSES["other"], currency, pool.cents, formula), pool


def _shares(lines: Iterable[tuple[DamageLine, Mapping[str, int]]]) -> tuple[Share, ...]:
    parts = (
        (line.currency, key, {_COLUMN_OF.get(line.item, "other"): cents})
        for line, weights in lines
        for key, cents in allocate(line.cents or 0, weights).items()
        if cents
    )
    return largest(_added(parts), MAX_NAMED)


def _columns(share: Share) -> dict[str, int]:
    return {"lost_orders": share.lost_orders, "credits": share.credits, "other": share.other, "delayed": share.delayed}


def _added(parts: Iterable[tuple[str, str, Mapping[str, int]]]) -> list[Share]:
    """One share for each currency and key. ``parts``: a currency, a key, and cents by column."""
    sums: dict[tuple[str, str], dict[str, int]] = {}
    for currency, key, columns in parts:
        row = sums.setdefault((key, currency), {})
        for name, cents in columns.items():
            row[name] = row.get(name, 0) + cents
    return [Share(key, currency, **columns) for (key, currency), columns in sums.items()]
