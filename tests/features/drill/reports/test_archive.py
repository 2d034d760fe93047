"""Reports in the folder and in the stores: other machines, stores that are away, and the schedule's commands."""

from __future__ import annotations

import asyncio
import json
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.sites.drill_reports import Machine, drill_result
from tests.support.waiting import pass_midnight
from threefold.features.drill.reports.report_verification import Selection, compare_with_stores, verify_files
from threefold.features.drill.reports.stored_reports import StoredReports
from threefold.kernel.errors import Unavailable
from threefold.protect.components import open_parts
from threefold.settings.sections.sections import load
from threefold.storage.quorum.documents import StoredDocuments

pytestmark = pytest.mark.slow


@pytest.fixture
def machines(stores, tmp_path: Path) -> list[Machine]:
    pass_midnight()
    return [Machine(tmp_path / name, stores, tmp_path.name) for name in ("main", "second")]


def _record(folder: Path) -> dict:
    return json.loads((folder / "report.json").read_text())


def _in_days(days: int) -> str:
    return (datetime.now(UTC) + timedelta(days=days)).date().isoformat()


async def test_the_reports_survive_their_machine_and_the_chain_continues(machines, stores, tmp_path: Path) -> None:
    main, second = machines
    assert "No drill has run yet." in main.drill("list").stdout
    first = await main.keep(drill_result(days_ago=3))
    assert (first.number, first.stored, first.warnings, first.next_due) == (1, True, (), _in_days(179))
    shutil.rmtree(main.home)

    assert second.drill("verify").code == 1  # the folder lacks a report
    kept = await second.keep(drill_result(recovery_s=21))
    assert _record(kept.folder)["previous"] == [{"name": first.name, "sha256": first.sha256}]
    assert second.drill("verify", "--json").result["compared_with_stores"]
    listed = second.drill("list", "--into", tmp_path / "audit").stdout
    assert all(each in listed for each in ("50 % shorter than in drill 1", "Fetched 2 reports", _in_days(182)))
    assert sorted(each.name for each in (tmp_path / "audit").iterdir()) == [first.name, kept.name]
    stored = [file.read_bytes() for store in stores for file in store.data.rglob("*") if file.is_file()]
    assert not any(word in each for each in stored for word in (b"passed", b"report.json"))


async def test_a_report_is_written_without_the_stores_and_joins_the_chain_later(machines, monkeypatch) -> None:
    monkeypatch.setattr("threefold.features.drill.reports.archive._LISTING_TIMEOUT_S", 1.0)
    main, second = machines
    await main.keep(drill_result(days_ago=5))
    main.connect(reachable=False)
    alone = await main.keep(drill_result("failed", days_ago=4))
    assert (alone.number, alone.stored, "only on this machine" in alone.warnings[0]) == (2, False, True)
    assert not _record(alone.folder)["stores_reached"]
    monkeypatch.undo()
    other = await second.keep(drill_result(days_ago=3))

    main.connect()
    async with main.archive() as archive:
        assert not (await archive.due()).run  # the daily check stores the report
    assert "the chain has forked" in second.drill("list", "--fetch").stderr
    assert "the chain has forked" in second.drill("verify").stderr
    joining = await main.keep()
    assert {each["name"] for each in _record(joining.folder)["previous"]} == {alone.name, other.name}
    assert (main.drill("verify").code, main.drill("verify").stderr) == (0, "")
    shutil.rmtree(alone.folder)
    assert f"missing   {alone.name}" in main.drill("verify", main.reports, "--public-key", main.public_key()).stdout


async def test_verify_fails_if_the_stores_cannot_show_the_newest_report(machines, monkeypatch) -> None:
    async def no_answer(_) -> None:
        raise Unavailable("too few stores answer")

    main, second = machines
    await main.keep()
    monkeypatch.setattr(StoredReports, "listing", no_answer)
    for machine in (main, second):  # with and without reports in the folder
        async with machine.archive() as archive:
            selection = Selection(tuple(machine.reports.glob("*")))
            found = verify_files(selection, archive.keys, follow_endorsements=False, links=True)
            await compare_with_stores(found, archive, single=False)
        assert ([each.kind for each in found.problems], found.compared) == (["unknown"], False)


async def test_two_machines_at_the_same_time_do_not_fork_silently(machines) -> None:
    kept = await asyncio.gather(*(machine.keep() for machine in machines))
    forked = kept[0].number == kept[1].number
    assert any("the chain has forked" in warning for each in kept for warning in each.warnings) == forked


async def test_a_changed_report_is_neither_replaced_nor_continued(machines) -> None:
    main, _ = machines
    first = await main.keep()
    (first.folder / "SHA256SUMS").write_text("changed")
    kept = await main.keep()
    assert "threefold drill verify" in kept.warnings[0]
    assert _record(kept.folder)["previous"][0]["sha256"] == first.sha256
    assert main.drill("verify").code == 1
    shutil.rmtree(first.folder)
    assert (main.drill("list", "--fetch").code, main.drill("verify").code) == (0, 0)


async def test_a_report_that_was_deleted_from_the_stores_is_found_and_stored_again(machines) -> None:
    main, _ = machines
    kept = await main.keep()
    async with open_parts(load(main.config)) as parts:
        await StoredDocuments(parts.stores, parts.keyring, parts.clock, "drills").remove(f"reports/{kept.name}")
    done = main.drill("verify")
    assert (done.code, "the stores no longer have it" in done.stdout) == (1, True)
    assert (main.drill("list", "--fetch").code, main.drill("verify").code) == (0, 0)


async def test_a_report_reaches_the_stores_if_the_folder_cannot_be_written(machines) -> None:
    main, second = machines
    (main.home / "drills").write_text("a file")
    kept = await main.keep()
    assert (kept.stored, "cannot write" in kept.warnings[-1]) == (True, True)
    assert second.drill("list", "--fetch", "--json").result["fetched"] == [kept.name]


async def test_the_schedule_is_shown_and_set(machines) -> None:
    main, _ = machines
    shown = main.drill("schedule").stdout
    assert all(each in shown for each in ("182 d (twice a year)", "none has passed", "service install", "run --if-due"))
    await main.keep(drill_result(days_ago=100))
    main.config.chmod(0o640)
    changed = main.drill("schedule", "--every", "Quarterly", "--json").result
    assert (changed["next_due"], changed["due"], changed["alert_from"]) == (_in_days(-9), True, _in_days(-7))
    changed = main.drill("schedule", "--next", _in_days(20), "--json").result
    assert (changed["next_due"], changed["due"], changed["alert_from"]) == (_in_days(20), False, _in_days(22))
    assert main.drill("schedule", "--next", "none", "--json").result["due"]

    before = main.config.read_text()
    assert ("# ours" in before, main.config.stat().st_mode & 0o777) == (True, 0o640)
    for option in (("--every", "6m"), ("--every", "often"), ("--next", "03/04/2031"), ("--next", "2001-01-01")):
        done = main.drill("schedule", *option)
        assert (done.code, "hint: " in done.stderr, main.config.read_text()) == (2, True, before)
