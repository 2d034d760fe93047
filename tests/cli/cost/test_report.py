"""The report of `threefold cost` with incomplete measurements, and during a store replacement."""

from __future__ import annotations

import io
from argparse import Namespace
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import cast

import pytest
from rich.console import Console
from rich.table import Table

from tests.support.storage.changing_database import DAY, changing_database
from threefold.cli.cost.run import _report_lines
from threefold.features.cost.cost_report import CostReport, facts, report_of
from threefold.features.cost.measurements import Growth, Measurements, YearlyTraffic
from threefold.features.cost.measuring import _stored, priced_stores
from threefold.features.cost.objectives import Objectives
from threefold.protect.components import Components
from threefold.settings.sections.sections import load
from threefold.storage.traffic.prices import parse_prices

PRICES = parse_prices((files("threefold.storage.traffic") / "prices.toml").read_text(), "shipped")
SETTINGS = """
[system]
name = "crm"
dsn = "host=db.example user=threefold dbname=postgres"
durability = "async"
max_lag = "5s"
[keys]
master = "file:keys/master.key"
"""
STORE = """
[[store]]
name = "{name}"
url = "s3://bucket-{name}/threefold"
provider = "{name}"
"""
PUTS = YearlyTraffic(put=1e6)


def reported(home: Path, wanted: Objectives, read_bytes_s: float = 0.0, **flows: YearlyTraffic) -> CostReport:
    """The report for S1 at AWS and S2 and S3 on own disks, with these requests per year."""
    path = home / "threefold.toml"
    path.write_text(SETTINGS + "".join(STORE.format(name=name) for name in ("S1", "S2", "S3")))
    measured = Measurements(
        1e6,
        {name: {"log entries": flow} for name, flow in flows.items()},
        Growth(base=1e9),
        entries=365.25 * 86400 * 4,
        read_bytes_s=read_bytes_s,
    )
    at = {name: PRICES.providers[key] for name, key in (("S1", "aws-s3"), ("S2", "own"), ("S3", "own"))}
    return report_of(load(path), measured, at, PRICES, wanted, [])


def shown(report: CostReport) -> str:
    """The report as a terminal shows it, with colours."""
    console = Console(file=io.StringIO(), width=200, force_terminal=True, color_system="standard")
    for part in _report_lines(report):
        console.print(part)
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


@pytest.mark.parametrize("wanted", [Objectives(), Objectives(rpo_s=0.0)])
def test_an_option_with_an_unknown_recovery_time_is_not_the_cheapest(tmp_path: Path, wanted: Objectives) -> None:
    report = reported(tmp_path, wanted, S1=PUTS, S2=PUTS, S3=PUTS)
    values = facts(report)
    assert values["cheapest"]["standby"] == "warm"
    assert values["ways"]["sync, cold"]["rto_seconds"] is None
    assert values["ways"]["sync, warm"]["rto_seconds"] > 0
    assert values["ways"]["sync, cold"]["total"] < values["ways"]["sync, warm"]["total"]  # although it costs less
    assert all(each["rto_known"] is (each["standby"] == "warm") for each in values["considered"])
    green = [line for line in shown(report).splitlines() if "\x1b[32m" in line]
    assert [line.split("\x1b[32m")[1].split()[:2] for line in green] == [["async,", "warm\x1b[0m"]]
    assert "downtime is not included" in shown(report)
    known = reported(tmp_path, wanted, 1e8, S1=PUTS, S2=PUTS, S3=PUTS)
    assert facts(known)["cheapest"]["standby"] == "cold"
    assert "downtime is not included" not in shown(known)


def test_requests_are_billed_at_the_price_of_their_store(tmp_path: Path) -> None:
    """Only S1, at AWS, bills requests: 5 for a million puts."""
    report = reported(tmp_path, Objectives(), S2=PUTS.times(9), S3=PUTS.times(9), S1=PUTS)
    assert facts(report)["year"]["requests"] == pytest.approx(5.0)
    purposes = next(
        part for part in _report_lines(report) if isinstance(part, Table) and "Requests by purpose" in str(part.title)
    )
    assert list(purposes.columns[-1].cells) == ["5.00"]


def test_three_stores_are_counted_during_a_replacement() -> None:
    assert priced_stores(("S1", "S2", "S3"), ("S1", "S2", "S3")) == ("S1", "S2", "S3")
    assert priced_stores(("S1", "S2", "S3"), ("S1", "S2", "S3", "S4")) == ("S1", "S2", "S3")  # S4 is being filled
    assert priced_stores(("S1", "S2", "S4"), ("S1", "S2", "S3", "S4")) == ("S1", "S2", "S4")  # S4 has replaced S3
    assert priced_stores(("S1", "S2"), ("S1", "S2", "S4")) == ("S1", "S2", "S4")  # S3 was removed from the settings


def test_async_durability_reports_the_changes_that_may_be_lost(tmp_path: Path) -> None:
    report = reported(tmp_path, Objectives(), S1=PUTS, S2=PUTS, S3=PUTS)
    assert facts(report)["lost_changes_at_least"] == pytest.approx(20)  # four entries per second for five seconds
    assert "may be lost, at least 20.00 changes" in shown(report)


async def test_a_repacked_snapshot_counts_once() -> None:
    system = await changing_database(12)
    await system.take()
    for day in range(5):
        system.clock.at += DAY
        await system.take({day, day + 5})
    parts = cast("Components", Namespace(stores=system.stores(), clock=system.clock))
    before = (await _stored(parts, [])).snapshots
    report = await system.prune()
    assert report is not None
    assert report.repack.revised
    assert (await _stored(parts, [])).snapshots == before


@pytest.mark.parametrize(("seconds", "missing"), [(42.0, "59 min 18 s"), (3000.0, "10 min")])
def test_costs_are_reported_only_after_an_hour_of_measurements(tmp_path: Path, seconds: float, missing: str) -> None:
    whole = reported(tmp_path, Objectives(0.0, 900.0), S1=PUTS, S2=PUTS, S3=PUTS)
    early = replace(whole, measured=replace(whole.measured, seconds=seconds))
    text = shown(early)
    assert "Not enough measured yet" in text
    assert "In all" not in text
    assert "cheapest" not in text
    assert missing in text
    assert facts(early).keys() == facts(whole).keys()
    assert facts(early)["missing_seconds"] == 3600 - seconds
    assert "Not enough" not in shown(replace(whole, measured=replace(whole.measured, seconds=3600.0)))


def test_an_existing_system_is_told_what_single_moments_would_save(tmp_path: Path) -> None:
    quiet = reported(tmp_path, Objectives(), S1=PUTS, S2=PUTS, S3=PUTS)
    assert "would save" not in shown(quiet)
    measured = replace(quiet.measured, growth=Growth(base=1e9, wal_day=1e9))
    providers = dict(zip(quiet.plan.stores, quiet.plan.providers, strict=True))
    report = report_of(load(tmp_path / "threefold.toml"), measured, providers, quiet.prices, Objectives(), [])
    saving = facts(report)["saving_without_log"]
    assert 290e9 < saving["bytes"] < 360e9
    assert saving["storage"] > 50
    assert "[system] log_between_copies = false" in shown(report)
