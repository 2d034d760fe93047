"""The page of the stores and the previews of a scrub and a repair, without servers."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.cli.cost.test_report import PRICES, PUTS, reported
from tests.support.statuses import NOW, status_of
from threefold.features.console.actions import scrub_actions
from threefold.features.console.actions.action import Preview
from threefold.features.console.console_visit import TEMPLATES
from threefold.features.console.pages.stores_page import rows_of
from threefold.features.console.store_facts import StoredContents
from threefold.features.cost.objectives import Objectives
from threefold.health.rules.protection import LeaderSeen
from threefold.settings.sections.sections import Settings, load
from threefold.storage.traffic.prices import money
from threefold.upkeep.prune.merged_listing import StoreListing
from threefold.upkeep.scrub.inventory import StoreStatus
from threefold.upkeep.scrub.scrub_record import ScrubRecord

MARKUP = '<img src=x onerror="alert(1)">'


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    """Three stores at AWS."""
    reported(tmp_path, Objectives(), S1=PUTS)
    return load(tmp_path / "threefold.toml")


def _html(template: str, **context: Any) -> str:
    return TEMPLATES.get_template(template).render(context, visit=SimpleNamespace(is_operator=True, base="/l/s/crm"))


def test_a_store_takes_writes_only_while_it_answers_and_the_leader_runs(settings: Settings) -> None:
    ended = LeaderSeen("streaming", "", 1.0, ended="(process 7) has ended")
    states = [
        [row.state.lead for row in rows_of(settings, status)]
        for status in (None, status_of(silent=("S3",)), status_of(seen=ended), status_of(seen=ended, stores=()))
    ]
    assert states == [["measuring"] * 3, ["takes writes"] * 2 + ["no answer"], ["answers"] * 3, ["unknown"] * 3]


def test_the_message_of_a_store_stays_text(settings: Settings) -> None:
    html = _html("stores_state.html", rows=rows_of(settings, status_of(silent=("S3",), reason=MARKUP)))
    assert "&lt;img" in html
    assert "<img" not in html


def test_the_costs_of_the_stores_add_up_to_those_of_the_command(tmp_path: Path) -> None:
    report = reported(tmp_path, Objectives(), S1=PUTS, S2=PUTS.times(2), S3=PUTS)
    stores = sum(costs.running for _, costs in report.by_store.values())
    assert stores + 12 * (PRICES.draas + (report.plan.standby == "warm") * PRICES.standby) == pytest.approx(
        report.costs.running
    )
    assert f">{money(report.by_store['S1'][1].running)}<" in _html("stores_cost.html", report=report, money=money)


async def test_previews_estimate_time_and_cost(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    held = {"S1": StoreListing(6000, 72 * 10**9), "S2": StoreListing(5000, 60 * 10**9)}
    stores = {name: StoreStatus(name, {"packs": each}) for name, each in held.items()}

    async def contents(_: object) -> StoredContents:
        return StoredContents(NOW, stores, {"S3": "timed out"}, ScrubRecord(), 0.0)

    monkeypatch.setattr(scrub_actions, "contents_of", contents)
    visit: Any = SimpleNamespace(system=SimpleNamespace(settings=settings))
    previews: list[Preview] = [await action.prepare(visit, {"store": "S2"}) for action in scrub_actions.ACTIONS]
    whole, repair = previews
    assert whole.takes.startswith("About 1 h.")
    aws = PRICES.providers["aws-s3"]
    assert f"{132 * aws.egress + 11_000 * aws.get / 1e6:.2f} USD" in whole.costs
    assert repair.arguments == ["store", "repair", "S2", "--rate=20MB/s"]
    assert "12 GB in 1,000 objects" in repair.happens[1].replace(".0 GB", " GB")
    assert repair.takes.startswith("About 10 min")
