"""The delay and the price that `threefold init` predicts, and the stores at the site. No store gets a request."""

from __future__ import annotations

import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.support import ROOT
from threefold.cli.init.prompts import wrapped
from threefold.cli.init.store_report import outlook_lines
from threefold.features.cost.stores_outlook import StoresOutlook, outlook_of
from threefold.health.checks.store_requirements import check_keys
from threefold.health.requirements.activity import ASSUMED, DAY_S, Activity
from threefold.host.init.for_database.store_trial import StoreTrial, Trial
from threefold.kernel.output.finding import Severity
from threefold.settings.price_table import terms_of
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.keeping import DEFAULT_PERIOD, Keeping
from threefold.storage.terms import worth_sparing

CLOUDS = AWS, _, _ = {"url": "s3://a", "region": "eu-west-1"}, {"url": "gs://b"}, {"url": "az://c"}
RENTED = {"url": "s3://a", "endpoint": "https://rented.example"}
NAS = {"url": "s3://a", "endpoint": "https://192.168.1.5"}


def _settings(*stores: dict) -> Settings:
    tables = [{"name": f"S{number}", **each} for number, each in enumerate(stores, 1)]
    system = {"name": "crm", "dsn": "host=db", "log_between_copies": False}  # as `init` writes it
    return Settings(system=system, keys={"master": "file:key"}, store=tables)


def _outlook(*stores: dict, times_ms: tuple[int, ...] = (40, 40, 40), commits_s: float = 1.0) -> StoresOutlook:
    tests = {f"S{number}": StoreTrial(each / 1000) for number, each in enumerate(times_ms, 1)}
    return outlook_of(_settings(*stores), Trial(tests, replace(ASSUMED, commits_s=commits_s), 10e9))


def test_a_high_price_names_a_choice_that_has_the_promised_price() -> None:
    (advice,) = _outlook(*CLOUDS, commits_s=10).advice
    replaced, price = re.search(r"instead of (.*), rented servers with SFTP.* about (\d+) USD", advice).groups()
    better = _outlook(*(RENTED if f"S{n}" in replaced else each for n, each in enumerate(CLOUDS, 1)), commits_s=10)
    assert (round(better.bill.total), better.advice) == (int(price), [])


def test_only_a_store_that_keeps_is_priced_with_its_deleted_objects() -> None:
    trial = Trial({name: StoreTrial(0.04) for name in ("S1", "S2", "S3")}, ASSUMED, 10e9)
    keeping = (Keeping(store="S1", keeps=True, period=DEFAULT_PERIOD, expires=True), Keeping(store="S2", keeps=False))
    plain = outlook_of(_settings(*CLOUDS), trial).bill.stores
    kept = outlook_of(_settings(*CLOUDS), replace(trial, keeping=keeping)).bill.stores
    assert [name for name in plain if kept[name].storage > plain[name].storage] == ["S1"]


def test_a_quiet_database_gets_no_advice() -> None:
    assert _outlook(*CLOUDS, commits_s=0.05).advice == []


def test_a_bucket_beside_a_nas_pays_for_each_commit() -> None:
    assert "instead of S3, a rented server" in _outlook(NAS, RENTED, AWS, commits_s=10).advice[0]
    assert worth_sparing(terms_of(_settings(NAS, RENTED, AWS))) == []
    assert worth_sparing(terms_of(_settings(NAS | {"at_site": False}, RENTED, AWS))) == ["S3"]


@pytest.mark.parametrize(
    ("times_ms", "named"),
    [((20, 30, 900), []), ((20, 300, 200), ["S2"]), ((300, 200, 150), ["S1", "S2"])],
)
def test_a_save_waits_for_the_second_store(times_ms: tuple[int, ...], named: list[str]) -> None:
    outlook = _outlook(RENTED, RENTED, RENTED, times_ms=times_ms)
    assert outlook.delay_s == sorted(times_ms)[1] / 1000
    assert re.findall(r"S\d", " ".join(outlook.advice)) == named


@pytest.mark.parametrize(
    ("activity", "text"),
    [
        (ASSUMED, "at 1 save a second (assumed)"),
        (Activity(9.66, 0, "sample", 5.2), "at 9.7 saves a second (over 5 s)"),
        (Activity(0.01, 0, "statistics", 30 * DAY_S), "at 864 saves a day (over 30 days)"),
    ],
)
def test_two_lines_say_how_the_rate_is_known(activity: Activity, text: str) -> None:
    lines = outlook_lines(Trial({}, activity), _outlook(*CLOUDS, commits_s=10))
    delay, price = "\n".join(wrapped(line, label) for label, line in lines).splitlines()
    assert delay.endswith("about 40 ms longer")
    assert price.endswith(text)


@pytest.mark.parametrize(
    ("stores", "severity"),
    [
        (CLOUDS, None),
        ((NAS, NAS, NAS), None),
        ((NAS, RENTED, AWS), Severity.NOTE),
        ((NAS, NAS, AWS), Severity.WARNING),
        ((NAS, RENTED | {"at_site": True}, AWS), Severity.WARNING),
        ((NAS, NAS, AWS, RENTED | {"replaces": "S2"}), Severity.NOTE),
        ((NAS, RENTED, AWS, NAS | {"replaces": "S2"}), Severity.WARNING),
    ],
)
async def test_two_stores_at_the_site_are_a_finding(stores: tuple[dict, ...], severity: Severity | None) -> None:
    parts = SimpleNamespace(settings=_settings(*stores), keyring=SimpleNamespace(prepared=False, key_id=1), stores={})
    found = {each.id: each.severity for each in await check_keys(SimpleNamespace(parts=parts))}
    assert found.get("stores-at-site") == severity


def test_the_prices_of_the_manual_are_those_of_init() -> None:
    choices = {
        "two rented servers and a bucket": (RENTED, RENTED, AWS),
        "a NAS, a rented server and a bucket": (NAS, RENTED, AWS),
        "AWS, Google and Azure": CLOUDS,
    }
    page = (ROOT / "docs/howto/stores/README.md").read_text()
    for name, stores in choices.items():
        stated = re.search(rf"\| {name} \|(.*)\|", page)[1].replace(",", "").split("|")
        computed = [_outlook(*stores, commits_s=rate).bill.total for rate in (0.1, 1, 10)]
        assert list(map(float, stated)) == pytest.approx(computed, rel=0.1), name
