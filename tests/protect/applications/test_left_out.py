"""Sets and keys that the settings leave out, in the state, the texts, the console and the leader's alerts."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.features.console.test_overview import _overview
from tests.health.rules.test_files_condition import WITHOUT_FILES, _text
from tests.support.monitoring.simulation import Node, World, world
from threefold.cli.status import details, plugin_line
from threefold.health.checks.coverage import OF_SETS, check_sets
from threefold.health.facts.fact_cache import FactCache
from threefold.health.rules.judgement import Core, Surroundings, judge
from threefold.health.rules.protection import Commits, StoreSeen
from threefold.health.status.json_form import systems_json
from threefold.health.status.status_checks import read_applications
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.clock import SystemClock
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.applications.left_out import Coverage
from threefold.protect.files.wiring.files_rows import coverage_of
from threefold.protect.reports.check_results import Check
from threefold.settings.sections.files_section import FileSet
from threefold.storage.files import set_keys

__all__ = ["world"]  # a fixture

DJANGO, REDMINE = Application(presets()["django"], "shop"), Application(presets()["redmine"], "redmine_default")
TOOL = Application(presets()["django"], "tool")


def _status(coverage: Coverage) -> ProtectionStatus:
    stores = tuple(StoreSeen(name, "voting", True, 0.1) for name in ("S1", "S2", "S3"))
    left_out = coverage.forgotten_sets(["uploads"])
    health = judge(Core(Commits(()), WITHOUT_FILES.leader_seen, stores, snapshots=1), Surroundings(left_out=left_out))
    return replace(WITHOUT_FILES, assessment=health.whole, database=health.database, left_out=left_out)


def test_a_forgotten_set_degrades_the_state() -> None:
    status = _status(Coverage())
    for text in (_text(details.protection_lines(status, None)), _overview(status)):
        assert "set:uploads" in text
        assert "no save would be lost" not in text
    assert "database: 0; files that no set protects would be lost" in _text(details.protection_lines(status, None))
    assert plugin_line.of_one(status)[1] == 1
    facts = systems_json([status])
    assert (facts["protection"], facts["protected"]) == ("degraded", False)


def test_a_note_is_shown_and_changes_no_state() -> None:
    status = replace(WITHOUT_FILES, files_notes=("not checked whether",))
    assert "not checked whether" in _text(details.protection_lines(status, None))
    assert plugin_line.of_one(status)[1] == 0


def test_an_accepted_set_stays_visible() -> None:
    status = _status(Coverage(accept=["set:up*"]))
    assert plugin_line.of_one(status)[1] == 0
    for text in (_text(details.protection_lines(status, None)), _overview(status)):
        assert "except the accepted gaps" in text
        assert "uploads, accepted: the stores have" in text


@pytest.mark.parametrize(
    ("sets", "keys"),
    [
        (["media"], ["keys:shop"]),
        (["attachments"], ["keys:redmine_default"]),
        (["media", "keys", "attachments-redmine-default"], ["keys:redmine_default"]),
        (["media", "keys", "attachments-redmine-default", "configuration-redmine-default"], []),
        (["media", "keys", "media-tool"], ["keys:tool"]),
        (["media", "keys", "media-tool", "keys-tool"], []),
        (["media", "etc"], []),
        ([], []),
    ],
)
def test_each_protected_application_needs_its_own_keys(sets: list[str], keys: list[str]) -> None:
    assert [each.key for each in Coverage(sets).missing_keys([DJANGO, REDMINE, TOOL])] == keys


@pytest.mark.parametrize(
    ("other", "keys"),
    [
        (FileSet(name="bucket", path="s3://bucket"), ["keys:shop"]),
        (FileSet(name="uploads", path="/x", database="tool", references="q"), ["keys:shop", "keys:tool"]),
        (FileSet(name="etc", path="/x", database="tool"), ["keys:shop"]),
        (FileSet(name="keys", path="/x", database="tool"), ["keys:shop"]),
    ],
)
def test_a_set_for_attachments_or_for_another_database_holds_no_keys(other: FileSet, keys: list[str]) -> None:
    coverage = coverage_of([FileSet(name="media", path="/media"), other], ())
    assert [each.key for each in coverage.missing_keys([DJANGO, TOOL])] == keys


async def test_a_failed_search_for_applications_is_a_note() -> None:
    clock = SystemClock()
    seen = await read_applications(Coverage(), "port=none", FactCache(clock), clock)
    assert (seen.gaps, [each.startswith("not checked whether") for each in seen.notes]) == ((), [True])
    (note,) = Coverage(accept=["elsewhere:a"]).not_recognised(["a", "b"])
    assert "cannot read 1 database (b)" in note


def test_a_database_that_answers_late_gets_no_advice_on_rights() -> None:
    late, refused = Coverage().not_recognised(["a", "b"], silent=["a"])
    assert ("(a) in time" in late, "GRANT" in late) == (True, False)
    assert ("(b)" in refused, "GRANT" in refused) == (True, True)


async def test_the_leader_reports_a_forgotten_set_until_it_is_known_to_be_accepted(world: World) -> None:
    def lead(*accept: str) -> Node:
        node = Node(world, leads=True)
        context = Mock(parts=Mock(stores=node.links), present_settings=Mock(files=(), system=Mock(accept=accept)))
        node.run_checks(Check("sets", "", lambda: check_sets(context), OF_SETS, 3600))
        return node

    for store in world.stores.values():
        await store.write(set_keys.numbered(set_keys.RUNS, "uploads", 1), b"claim")
    leader = lead()
    assert await world.after(60) == ["left-out/set/uploads began"]
    assert (leader.state(), leader.value("protected")) == ("degraded", True)
    leader.links["S1"].requests = 0
    await world.after(300)
    assert leader.links["S1"].requests <= 15
    leader.task.cancel()
    lead("set:uploads")
    assert await world.after(100) == ["left-out/set/uploads ended"]
