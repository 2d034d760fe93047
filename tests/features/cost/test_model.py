"""Properties of the cost model: more data, requests or retention never cost less, and the parts match the total."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from importlib.resources import files

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.features.cost.measurements import (
    YEAR_S,
    Growth,
    Measurements,
    StoreContents,
    YearlyTraffic,
    bandwidth,
    growth,
    last_recovery,
    yearly,
)
from threefold.features.cost.model import (
    Assumptions,
    ProtectionPlan,
    costs,
    quorum_loss_probability,
    recovery_bytes,
    retained_data,
    storage_cost,
    transfer_cost,
)
from threefold.features.cost.objectives import Objectives, cheapest, price_plans, rto_cold, rto_warm
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Damaged
from threefold.storage.stores.health import StoreOperation, Traffic
from threefold.storage.traffic.prices import Provider, parse_prices
from threefold.storage.traffic.request_counts import (
    Count,
    Recovered,
    TrafficRecord,
    cells,
    new_counts,
    purpose_of,
)
from threefold.storage.traffic.traffic_recorder import counts_beacon
from threefold.storage.vault.retention import RetentionPolicy

PRICES = parse_prices((files("threefold.storage.traffic") / "prices.toml").read_text(), "shipped")
NOW = datetime(2026, 11, 30, 12, tzinfo=UTC)
KEYRING = Keyring(bytes(32))

amounts = st.floats(0, 1e12)
flows = st.builds(YearlyTraffic, put=amounts, get=amounts, list=amounts, bytes_out=amounts, bytes_in=amounts)
growths = st.builds(
    Growth,
    base=st.floats(0, 1e12),
    delta=st.floats(0, 1e10),
    interval_days=st.floats(0.3, 40),
    wal_day=st.floats(0, 1e11),
    short_lived_day=st.floats(0, 1e11),
    other=st.floats(0, 1e9),
)
policies = st.builds(
    RetentionPolicy,
    pitr=st.integers(0, 90).map(lambda days: timedelta(days=days)),
    daily=st.integers(0, 40),
    weekly=st.integers(0, 20),
    monthly=st.integers(0, 24),
)
providers = st.sampled_from(list(PRICES.providers.values()))


@st.composite
def measurements(draw: st.DrawFn) -> Measurements:
    purposes = {"log entries": draw(flows), "beacons": draw(flows)}
    if draw(st.booleans()):
        purposes["warm standby"] = draw(flows)
    return Measurements(
        1e6, dict.fromkeys(("S1", "S2", "S3"), purposes), draw(growths), draw(st.floats(0, 1e9)), 1e9, 1e8
    )


choices = st.builds(
    ProtectionPlan,
    durability=st.sampled_from(["sync", "async"]),
    standby=st.sampled_from(["warm", "cold"]),
    providers=st.tuples(providers, providers, providers),
    retention=policies,
    lag_s=st.floats(0, 60),
    rto_s=st.floats(0, 1e5),
    stores=st.just(("S1", "S2", "S3")),
)


@given(growths, policies, st.integers(0, 60), st.sampled_from(["pitr", "daily", "weekly", "monthly"]))
def test_longer_retention_never_keeps_less(grows: Growth, policy: RetentionPolicy, more: int, which: str) -> None:
    longer = timedelta(days=more) if which == "pitr" else more
    wider = replace(policy, **{which: getattr(policy, which) + longer})
    assert retained_data(grows, wider).bytes >= retained_data(grows, policy).bytes * (1 - 1e-9)
    assert retained_data(grows, wider).snapshots >= retained_data(grows, policy).snapshots


@given(measurements(), choices, st.floats(1, 10))
def test_more_data_or_requests_never_cost_less(measured: Measurements, choice: ProtectionPlan, factor: float) -> None:
    assumed = Assumptions()
    before = costs(measured, choice, PRICES, assumed)
    assert before.total == pytest.approx(before.starting + before.running + before.disasters)
    assert min(before.starting, before.processing, before.storage, before.requests, before.transfer) >= 0
    busier = replace(
        measured,
        flows={
            name: {purpose: flow.times(factor) for purpose, flow in each.items()}
            for name, each in measured.flows.items()
        },
    )
    least = 1 - 1e-9
    assert costs(busier, choice, PRICES, assumed).running >= before.running * least
    slower = costs(measured, replace(choice, rto_s=choice.rto_s * factor), PRICES, assumed)
    assert slower.disasters >= before.disasters * least
    riskier = replace(assumed, disasters_per_year=assumed.disasters_per_year * factor)
    assert costs(measured, choice, PRICES, riskier).disasters >= before.disasters * least
    assert (
        costs(measured, replace(choice, durability="sync"), PRICES, assumed).disasters
        <= costs(measured, replace(choice, durability="async"), PRICES, assumed).disasters / least
    )
    warm = costs(measured, replace(choice, standby="warm"), PRICES, assumed)
    assert warm.processing > costs(measured, replace(choice, standby="cold"), PRICES, assumed).processing


@given(st.floats(0, 0.5), st.permutations(["aws", "gcs", "r2"]))
def test_one_failure_domain_is_never_safer_than_three(each: float, apart: list[str]) -> None:
    three, two, one = (quorum_loss_probability(names, each) for names in (apart, [*apart[:2], apart[0]], apart[:1] * 3))
    assert 0 <= three <= two + 1e-12
    assert two <= one + 1e-12
    assert one == pytest.approx(each)
    assert three == pytest.approx(3 * each**2 * (1 - each) + each**3)


@given(measurements(), choices, st.floats(0, 100), st.floats(0, 1e4))
def test_cheapest_plan_meets_the_objectives(
    measured: Measurements, choice: ProtectionPlan, rpo: float, rto: float
) -> None:
    rtos = {
        "warm": rto_warm(measured, automatic=False, notices_s=600, detects_s=8),
        "cold": rto_cold(measured, notices_s=600),
    }
    found = price_plans(measured, choice, PRICES, Assumptions(), rtos, Objectives(rpo, rto))
    best = cheapest(found)
    if best is not None:
        assert best.choice.rpo_s <= rpo
        seconds = rtos[best.choice.standby].seconds
        assert seconds is not None
        assert seconds <= rto
        assert all(each.misses for each in found if each.costs.total < best.costs.total)
    else:
        assert all(each.misses for each in found)
    for each in found:
        if each.choice.providers != choice.providers:
            assert len({at.key for at in each.choice.providers}) == 3
            assert all(at.may_vote for at in each.choice.providers)


def test_cost_of_a_million_puts_and_a_tebibyte() -> None:
    """Calculated by hand: AWS at 5 USD per million puts, 0.023 per GiB and month, 0.09 per GiB out."""
    aws = PRICES.providers["aws-s3"]
    grows = Growth(base=2**40)
    measured = Measurements(YEAR_S, {"S1": {"log entries": YearlyTraffic(put=1e6, bytes_in=2**30)}}, grows)
    choice = ProtectionPlan("sync", "cold", (aws,), RetentionPolicy(timedelta(0)), 0.0, 3600.0, ("S1",))
    none = Assumptions(setup_hours=0, disasters_per_year=1, hour_of_downtime=100, store_lost_per_year=0)
    found = costs(measured, choice, PRICES, none)
    assert found.requests == pytest.approx(5.0)
    assert found.storage == pytest.approx(1024 * 0.023 * 12, rel=1e-4)
    assert found.transfer == pytest.approx(0.09, rel=1e-4)
    assert found.recovered == pytest.approx(100 + 1024 * 0.09, rel=1e-4)
    assert found.processing == pytest.approx(12 * PRICES.draas)


def test_minimum_charges_of_a_provider() -> None:
    wasabi, b2 = PRICES.providers["wasabi"], PRICES.providers["b2"]
    assert storage_cost(1e9, Growth(), wasabi) == pytest.approx(7.99 * 12, rel=1e-4)  # the minimum size
    busy = Growth(short_lived_day=100e9)  # deleted within minutes, billed for 90 days
    assert storage_cost(1e9, busy, wasabi) == pytest.approx(9001 * wasabi.storage * 12)
    assert transfer_cost(YearlyTraffic(bytes_in=30e9), b2, 1e9) == 0  # free up to three times the stored size per month
    assert transfer_cost(YearlyTraffic(bytes_in=46e9), b2, 1e9) == pytest.approx(10 * b2.egress)


def test_log_is_kept_from_the_oldest_snapshot() -> None:
    year = retained_data(Growth(wal_day=1e9), RetentionPolicy(timedelta(days=7), 7, 4, 12))
    week = retained_data(Growth(wal_day=1e9), RetentionPolicy(timedelta(days=7)))
    assert 7 <= week.wal_days <= 10
    assert year.wal_days > 300
    assert year.bytes == pytest.approx(year.wal_days * 1e9)


def test_single_moments_keep_a_week_of_log_and_a_segment_each() -> None:
    policy = RetentionPolicy(timedelta(days=7), 7, 4, 12, log_between_copies=False)
    monthly, yearly_too = (retained_data(Growth(wal_day=1e9), replace(policy, yearly=count)) for count in (0, 5))
    assert monthly.wal_days == yearly_too.wal_days == 8
    assert 8e9 < monthly.bytes < yearly_too.bytes < 8.5e9
    assert yearly_too.snapshots == monthly.snapshots + 3


def test_counts_are_stored_and_added() -> None:
    record = TrafficRecord()
    cell = ("S1", "log entries", StoreOperation.CREATE)
    day = timedelta(days=1)
    record.add(NOW - day / 2, NOW, {cell: Count(5, 1, 100, 0, 50, 0.5)})
    record.add(NOW, NOW + day / 3, {cell: Count(1, 0, 10, 0, 0, 0.0)}, [Recovered("2026", 4.0, 9)])
    again = counts_beacon("protect").decode(counts_beacon("protect").encode(record, KEYRING, bytes(12)), KEYRING)
    assert again == record
    assert again.days["2026-11-30"][cell] == Count(6, 1, 110, 0, 50, 0.5)
    with pytest.raises(Damaged):
        counts_beacon("standby").decode(counts_beacon("protect").encode(record, KEYRING, bytes(12)), KEYRING)
    seconds, found = yearly({"protect": record}, NOW + day)
    assert seconds == 86400 * 5 / 6  # from the start of its process until its last addition
    assert found["S1"]["log entries"].put == pytest.approx(6 * YEAR_S / seconds)
    seconds, found = yearly({"protect": record, "snapshot": again}, NOW + day)
    assert seconds == 86400 * 5 / 6
    both = 6 * YEAR_S / seconds + 6 * YEAR_S / (1.5 * 86400)  # the other command runs occasionally
    assert found["S1"]["log entries"].put == pytest.approx(both)
    assert bandwidth([record]) == pytest.approx(100.0)
    assert last_recovery([TrafficRecord(), record]) == Recovered("2026", 4.0, 9)
    assert last_recovery([TrafficRecord()]) is None


def test_files_add_their_size_and_the_requests_of_an_agent_that_is_mostly_idle() -> None:
    record = TrafficRecord()
    record.add(NOW, NOW + timedelta(hours=1), {("S1", purpose_of("files", "files"), StoreOperation.CREATE): Count(10)})
    assert yearly({"files": record}, NOW + timedelta(days=10))[1]["S1"]["files"].put == pytest.approx(365.25)
    assert purpose_of("protect", "files") == "files"
    grows = growth(StoreContents(files=5000), {})
    assert retained_data(grows, RetentionPolicy(timedelta(days=7))).bytes == recovery_bytes(grows) == 5000


def test_old_days_are_removed_with_their_time() -> None:
    record = TrafficRecord()
    for day in range(40):
        record.add(NOW, NOW + timedelta(days=day), {("S1", "beacons", StoreOperation.WRITE): Count(86400)})
    assert len(record.days) == 30
    now = NOW + timedelta(days=39)
    seconds, found = yearly({"protect": record}, now)
    assert 29 * 86400 < seconds <= 30 * 86400
    assert found["S1"]["beacons"].put == pytest.approx(YEAR_S, rel=0.05)


def test_occasional_command_is_counted_over_thirty_calendar_days() -> None:
    """It runs every two weeks for a year, next to a daily one. Thirty days with entries would span more than a year."""
    prune, snapshot = TrafficRecord(), TrafficRecord()
    cell = ("S1", "retention", StoreOperation.DELETE)
    for day in range(0, 365, 14):
        prune.add(NOW + timedelta(days=day), NOW + timedelta(days=day), {cell: Count(14)})
    for day in range(365):
        at = NOW + timedelta(days=day)
        snapshot.add(at, at, {("S1", "snapshots", StoreOperation.CREATE): Count(1)})
    now = NOW + timedelta(days=364)
    assert len(prune.days) <= 3
    _, found = yearly({"prune": prune, "snapshot": snapshot}, now)
    assert found["S1"]["snapshots"].put == pytest.approx(365.25, rel=0.05)
    assert found["S1"]["retention"].delete == pytest.approx(3 * 14 * 365.25 / 29.5, rel=0.01)  # it ran three times


def test_counts_older_than_thirty_days_are_ignored() -> None:
    old, new = TrafficRecord(), TrafficRecord()
    cell = ("S1", "log entries", StoreOperation.CREATE)
    old.add(NOW - timedelta(days=50), NOW - timedelta(days=40), {cell: Count(10**6)})
    new.add(NOW - timedelta(days=2), NOW, {cell: Count(100)})
    assert yearly({"protect": old}, NOW)[1] == {}
    seconds, found = yearly({"protect": new, "standby": old}, NOW)
    assert seconds == pytest.approx(2 * 86400)
    assert found["S1"].keys() == {"log entries"}
    assert found["S1"]["log entries"].put == pytest.approx(50 * 365.25)


def test_store_is_billed_for_its_own_requests() -> None:
    """S2 has no counts yet, and S3 is at another provider. Calculated by hand: AWS, 5 USD per million puts."""
    aws, own = PRICES.providers["aws-s3"], PRICES.providers["own"]
    measured = Measurements(
        YEAR_S, {"S1": {"log entries": YearlyTraffic(put=1e6)}, "S3": {"log entries": YearlyTraffic(put=3e6)}}, Growth()
    )

    def paid(*at: Provider) -> float:
        choice = ProtectionPlan("sync", "cold", at, RetentionPolicy(timedelta(0)), 0.0, 0.0, ("S1", "S2", "S3"))
        return costs(measured, choice, PRICES, Assumptions()).requests

    assert paid(aws, own, own) == pytest.approx(5.0)
    assert paid(own, own, aws) == pytest.approx(15.0)
    assert paid(own, aws, own) == pytest.approx(10.0)  # the average of the other stores


@pytest.mark.parametrize("wanted", [Objectives(), Objectives(rpo_s=0.0), Objectives(0.0, 1e9)])
def test_plan_with_unknown_recovery_time_is_never_the_cheapest(wanted: Objectives) -> None:
    measured = Measurements(1e6, {"S1": {"log entries": YearlyTraffic(put=1e6)}}, Growth(base=1e9))
    own = PRICES.providers["own"]
    choice = ProtectionPlan(
        "sync", "cold", (own, own, own), RetentionPolicy(timedelta(0)), 5.0, 0.0, ("S1", "S2", "S3")
    )
    rtos = {
        "warm": rto_warm(measured, automatic=True, notices_s=600, detects_s=8),
        "cold": rto_cold(measured, notices_s=600),
    }
    assert rtos["cold"].seconds is None
    found = price_plans(measured, choice, PRICES, Assumptions(), rtos, wanted)
    best = cheapest(found)
    assert best is not None
    assert best.choice.standby == "warm"
    assert all("the RTO is unknown" in " ".join(each.misses) for each in found if each.choice.standby == "cold")


def test_only_new_counts_are_added() -> None:
    traffic = [
        Traffic("S1", StoreOperation.READ, "log", 3, 0, 0, 30),
        Traffic("S1", StoreOperation.READ, "wal", 1, 0, 0, 9),
    ]
    first = cells("protect", traffic)
    assert new_counts(first, first) == {}
    assert new_counts(first, {})[("S1", "segments", StoreOperation.READ)].bytes_in == 9
    assert cells("recover", traffic) == {("S1", "recovery", StoreOperation.READ): Count(4, 0, 0, 39)}
    assert purpose_of("standby", "beacons") == "warm standby"
    assert purpose_of("protect", "epochs") == "coordination"


def test_growth_is_derived_from_packs_and_snapshots() -> None:
    packs = [(NOW, 500), (NOW + timedelta(hours=3), 500), (NOW + timedelta(days=1), 30), (NOW + timedelta(days=2), 10)]
    taken = [NOW + timedelta(days=day) for day in range(3)]
    found = growth(StoreContents(packs, taken, 7, 1.0), {"log entries": YearlyTraffic(bytes_out=365.25 * 40)})
    assert (found.base, found.delta, found.interval_days, found.other) == (1000, 20, 1, 7)
    assert found.wal_day == pytest.approx(40)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("storage = 0.015", "storage = -1", "invalid price"),
        ("storage = 0.015", 'storage = "much"', "invalid price"),
        ("storage = 0.015", "storage = nan", "invalid price"),
        ("storage = 0.015\n", "", "storage is missing"),
        ("storage = 0.015", "storage = 1\nstorag = 1", "unknown key"),
        ("dated = 2026-09-20", "", "not a date"),
        ("dated = 2026-09-20", "dated = 5 6", "not valid TOML"),
    ],
)
def test_invalid_price_is_named(old: str, new: str, said: str) -> None:
    text = (files("threefold.storage.traffic") / "prices.toml").read_text()
    assert old in text
    with pytest.raises(BadInput, match=said) as error:
        parse_prices(text.replace(old, new, 1), "prices.toml")
    assert error.value.hint


def test_price_of_a_store_is_found() -> None:
    def key(label: str, url: str, endpoint: str | None = None) -> str:
        found: Provider = PRICES.provider_of(label, url, endpoint)
        return found.key

    assert key("", "s3://b/p") == "aws-s3"
    assert key("", "gs://b/p") == "gcs"
    assert key("", "az://b/p") == "azure"
    assert key("whoever", "s3://b/p", "https://abc.r2.cloudflarestorage.com") == "r2"
    assert key("own-S1", "s3://b", "http://127.0.0.1:9101") == "own"
    assert key("AWS", "s3://b", "http://127.0.0.1:9101") == "aws-s3"
    assert key("aws", "sftp://ann@rented/dr") == "own"
    assert key("Wasabi", "s3://b", "https://elsewhere") == "wasabi"


def test_a_store_that_keeps_is_billed_for_what_its_period_has_deleted() -> None:
    at = replace(PRICES.providers["aws-s3"], storage=1.0)
    grows = Growth(delta=1e9, interval_days=0.5, wal_day=3e9, short_lived_day=5e9, overwritten_day=1e9)
    assert storage_cost(100e9, grows, at, 14) - storage_cost(100e9, grows, at) == pytest.approx((14 * 10 + 2) * 12)

    with_minimum = replace(at, minimum_days=90)  # the entries are billed for 90 days anyway
    more = storage_cost(100e9, grows, with_minimum, 14) - storage_cost(100e9, grows, with_minimum)
    assert more == pytest.approx((14 * 5 + 2) * 12)
