"""Properties of the damage model, and of its assumptions as people type them."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.kernel.parsing.json_records import from_json
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.pages.readiness import damage_typed
from threefold_crm.readiness.damage import amounts, formulas
from threefold_crm.readiness.damage.assumptions import ASSUMPTIONS, AssumedValue, Assumption, Unit
from threefold_crm.readiness.damage.formulas import Basis, Cost, DamageEstimate, Pool

CURRENCIES = st.sampled_from(("EUR", "USD", "CAD"))
KEYS = st.sampled_from((*"abcdefg", formulas.NONE, formulas.REST))
CENTS = st.integers(0, 10**13)
WEIGHTS = st.dictionaries(KEYS, CENTS)
POOLS = st.builds(Pool, st.integers(1, 1000), CENTS, WEIGHTS, WEIGHTS)
SECONDS = st.integers(0, 90 * amounts.DAY_S)
BY_CURRENCY = st.dictionaries(CURRENCIES, POOLS)
COSTS = st.lists(st.builds(Cost, CENTS, CURRENCIES, KEYS, KEYS), max_size=4)
BASES = st.builds(Basis, SECONDS, SECONDS, SECONDS, SECONDS, BY_CURRENCY, BY_CURRENCY, POOLS, COSTS)


def _values(assumption: Assumption) -> st.SearchStrategy[AssumedValue]:
    numbers = st.integers(assumption.minimum, assumption.maximum)
    if assumption.unit is Unit.DURATION:
        numbers = numbers.map(lambda seconds: seconds - seconds % 60)
    return st.builds(AssumedValue, numbers, CURRENCIES if assumption.unit is Unit.AMOUNT else st.just(""))


VALUES = st.fixed_dictionaries({name: _values(each) for name, each in ASSUMPTIONS.items()})


@given(CENTS, WEIGHTS.filter(lambda weights: any(weights.values())))
def test_each_part_is_within_a_cent_of_its_share(cents: int, weights: dict[str, int]) -> None:
    parts = amounts.allocate(cents, weights)
    assert sum(parts.values()) == cents
    assert all(abs(parts[key] - Fraction(cents * each, sum(weights.values()))) < 1 for key, each in weights.items())


@given(BASES, VALUES, st.integers(0, 8))
def test_customers_and_products_add_up_in_each_currency(
    basis: Basis, values: dict[str, AssumedValue], limit: int
) -> None:
    estimate = formulas.estimate(basis, values)
    for shares in (formulas.largest(estimate.customers, limit), formulas.largest(estimate.products, limit)):
        for currency, loss in estimate.loss.items():
            own = [share for share in shares if share.currency == currency]
            assert len(own) <= limit + 2
            assert sum(share.loss for share in own) == loss
            assert sum(share.delayed for share in own) == estimate.delayed.get(currency, 0)


@given(BASES, VALUES, SECONDS)
def test_a_longer_outage_never_costs_less(basis: Basis, values: dict[str, AssumedValue], more: int) -> None:
    times = {name: getattr(basis, name) + more for name in ("outage_seconds", "response_seconds", "selling_seconds")}
    longer = formulas.estimate(replace(basis, **times), values).loss
    assert all(longer[currency] >= cents for currency, cents in formulas.estimate(basis, values).loss.items())


@given(BASES, VALUES, POOLS)
def test_one_currency_does_not_change_another(basis: Basis, values: dict[str, AssumedValue], pounds: Pool) -> None:
    wider = formulas.estimate(replace(basis, priced={**basis.priced, "GBP": pounds}), values).loss
    assert all(wider.get(currency, 0) == cents for currency, cents in formulas.estimate(basis, values).loss.items())


@given(BASES, VALUES)
def test_delayed_orders_are_no_loss(basis: Basis, values: dict[str, AssumedValue]) -> None:
    values |= {"lost_share": AssumedValue(0)}
    loss = formulas.estimate(basis, values).loss
    without = formulas.estimate(replace(basis, selling_seconds=0), values).loss
    assert loss == without


@given(BASES, VALUES)
def test_a_stored_estimate_is_read_back(basis: Basis, values: dict[str, AssumedValue]) -> None:
    estimate = formulas.estimate(basis, values)
    assert from_json(DamageEstimate, json.loads(json.dumps(asdict(estimate)))) == estimate


@given(VALUES, CURRENCIES)
def test_saving_an_unchanged_form_keeps_the_values(values: dict[str, AssumedValue], currency: str) -> None:
    form = {name: damage_typed.field_text(ASSUMPTIONS[name].unit, value) for name, value in values.items()}
    assert damage_typed.assumptions(form, currency) == values


@pytest.mark.parametrize(
    ("name", "texts", "value"),
    [
        ("lost_share", ("12.5", "12,5 %", "12.50%", "%12,5", "12.5 percent"), AssumedValue(1250)),
        ("working_day", ("7.5", "7,5 h", "7:30", "7h30", "450 min", "7 hours 30 minutes"), AssumedValue(27_000)),
        ("catch_up", ("0", "0 h", "0 min"), AssumedValue(0)),
        ("hourly_cost", ("1250", "1.250,00 €", "EUR 1,250.00", "1 250"), AssumedValue(1250_00, "EUR")),
        ("hourly_cost", ("$45", "45 usd"), AssumedValue(45_00, "USD")),
        ("employees", ("1200", "1,200", "1.200"), AssumedValue(1200)),
    ],
)
def test_values_are_read_as_people_type_them(name: str, texts: tuple[str, ...], value: AssumedValue) -> None:
    assert [damage_typed.assumptions({name: text}, "EUR")[name] for text in texts] == [value] * len(texts)


@pytest.mark.parametrize(
    "sent",
    [
        {"lost_share": "€ 20"},
        {"lost_share": "-1"},
        {"lost_share": "0.1"},
        {"working_day": "25"},
        {"hourly_cost": "1,250"},
        {"hourly_cost": "9" * 50},
        {"history_days": "0"},
        {"office_only": "2"},
    ],
)
def test_unclear_or_impossible_values_are_refused(sent: dict[str, str]) -> None:
    with pytest.raises(Invalid) as raised:
        damage_typed.assumptions(sent, "EUR")
    assert raised.value.fields.keys() == sent.keys()


def test_a_headline_has_two_significant_digits() -> None:
    texts = [amounts.about(cents, "EUR") for cents in (0, 95, 4_49, 52_50, 2_349_99, 995_000_00)]
    assert texts == ["€ 0", "less than € 1", "about € 4", "about € 53", "about € 2,300", "about € 1,000,000"]
