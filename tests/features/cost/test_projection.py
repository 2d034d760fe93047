"""Forecasts and alternatives follow the rules by which the stores get their copies."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from threefold.features.cost.measurements import YEAR_S, Growth, Measurements, YearlyTraffic
from threefold.features.cost.model import ProtectionPlan, total
from threefold.features.cost.projection import traffic_under
from threefold.features.cost.stores_outlook import DatabaseActivity, PlannedStore, forecast
from threefold.settings.price_table import shipped_prices
from threefold.storage.traffic.prices import guess_note, parse_prices
from threefold.storage.vault.retention import RetentionPolicy

_PRICES = parse_prices(shipped_prices(), "shipped")
_AWS, _OWN = _PRICES.providers["aws-s3"], _PRICES.providers["own"]
_NAMES = ("S1", "S2", "S3")
_FREE = ProtectionPlan("sync", "cold", (_OWN,) * 3, RetentionPolicy(timedelta(0)), 10.0, 0.0, _NAMES)
_ONE = _FREE.moved_to((_AWS, _OWN, _OWN))


def _measured(plan: ProtectionPlan, entries_s: tuple[float, ...], beacons_s: float) -> Measurements:
    flows = {
        store: {"log entries": YearlyTraffic(put=rate * YEAR_S), "beacons": YearlyTraffic(put=beacons_s * YEAR_S)}
        for store, rate in zip(_NAMES, entries_s, strict=True)
    }
    return Measurements(1e6, flows, Growth(), max(entries_s) * YEAR_S, setup=plan.setup)


def _writes_s(measured: Measurements, plan: ProtectionPlan) -> list[float]:
    return [round(total(traffic_under(measured, plan.setup, store)).put / YEAR_S, 1) for store in _NAMES]


@pytest.mark.parametrize(
    ("plan", "expected"),
    [
        (_FREE, [10.5, 10.5, 10.5]),
        (_ONE, [0.2, 10.0, 10.0]),
        (_FREE.moved_to((_AWS,) * 3), [0.2, 10.0, 10.0]),
        (replace(_ONE, at_site=frozenset({"S2"})), [10.0, 10.0, 10.0]),
        (replace(_FREE, durability="async"), [0.2, 0.2, 0.2]),
    ],
)
def test_alternatives_to_free_stores(plan: ProtectionPlan, expected: list[float]) -> None:
    assert _writes_s(_measured(_FREE, (10, 10, 10), 0.5), plan) == expected


def test_the_present_stores_are_priced_as_measured_also_if_none_has_lagged() -> None:
    assert _writes_s(_measured(_ONE, (10, 10, 10), 0.5), _ONE) == [10.5] * 3


def test_the_store_that_lags_changes_with_the_providers() -> None:
    assert _writes_s(_measured(_ONE, (0, 10, 10), 0), _ONE.moved_to((_OWN, _OWN, _AWS))) == [10.0, 10.0, 0.2]


def test_sync_is_priced_by_the_commits_and_not_by_the_gathered_entries() -> None:
    measured = replace(_measured(replace(_FREE, durability="async"), (0.2,) * 3, 0), commits_s=10)
    assert _writes_s(measured, _FREE) == [10.1] * 3


@pytest.mark.parametrize(
    ("third", "max_lag_s", "expected"),
    [
        (PlannedStore(_OWN, False, 0.06), None, 0.2),
        (PlannedStore(_OWN, True, 0.06), None, 10.2),
        (PlannedStore(_OWN, False, 0.3), None, 10.2),
        (PlannedStore(_OWN, True, 0.06), 10, 0.3),
    ],
)
def test_forecast_for_the_store_that_charges(third: PlannedStore, max_lag_s: float | None, expected: float) -> None:
    stores = {"S1": PlannedStore(_AWS, False, 0.06), "S2": PlannedStore(_OWN, False, 0.06), "S3": third}
    bill = forecast(stores, DatabaseActivity(10, 1e9, 1e9), max_lag_s=max_lag_s).stores["S1"]
    assert round(bill.writes_s, 1) == expected
    assert bill.requests == pytest.approx(bill.writes_s * 158, abs=10)


@pytest.mark.parametrize(
    ("label", "endpoint", "is_guessed"),
    [
        ("OVH", "https://s3.gra.io.cloud.ovh.net", True),
        ("own", "https://backup.example.com", False),
        ("", "https://192.168.1.5:9000", False),
        ("", "https://abc.r2.cloudflarestorage.com", False),
    ],
)
def test_a_provider_that_the_table_lacks_is_named(label: str, endpoint: str, is_guessed: bool) -> None:
    assert ("S1 are unknown" in guess_note({"S1": _PRICES.provider_of(label, "s3://b", endpoint)})) == is_guessed


def test_an_sftp_server_is_known_to_have_free_requests() -> None:
    assert not guess_note({"S1": _PRICES.provider_of("rented.example", "sftp://ann@rented.example/dr", None)})


def test_an_sftp_server_at_a_cloud_provider_does_not_have_the_prices_of_its_buckets() -> None:
    assert parse_prices(shipped_prices(), "").provider_of("azure", "sftp://dr@vm.example/dr", None).put == 0
