"""Which step of an upgrade may be taken, and what `threefold upgrade check` lists."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from tests.support.postgres.cluster import binaries
from threefold.cli.shared.terminal import Terminal
from threefold.cli.upgrade import run as upgrade
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.features import Feature
from threefold.kernel.lsn import Lsn
from threefold.kernel.version import version
from threefold.postgres.binaries import find_binaries
from threefold.postgres.wal.timed_records import TimedKind, TimedRecord
from threefold.protect.primary.commit_wait import GOES_ON
from threefold.protect.production.standing import DescribedServer
from threefold.protect.registry.known_processes import KnownProcess
from threefold.storage.quorum.upgrade_notice import UpgradeNotice
from threefold.upkeep.upgrade import upgrade_rules
from threefold.upkeep.upgrade.steps import dump_steps, postgresql_steps, threefold_steps
from threefold.upkeep.upgrade.upgrade_rules import RunningCluster, Situation, StoredCluster

NOW, SIZE = "2026-05-04T10:00:00+00:00", 16 * 2**20
SETTINGS = {
    "synchronous_standby_names": 'ANY 2 (threefold, "o\'[red]")',
    "synchronous_commit": "on",
    "max_slot_wal_keep_size": "10GB",
    "data_checksums": "off",
}
OLD = RunningCluster(7, 15, "15.4", Lsn(100), SIZE, ("crm", "postgres"), streams=True, settings=SETTINGS)
NEW = replace(OLD, system_identifier=8, major=18, version="18.1", position=Lsn(200))
IDLE = Situation([], UpgradeNotice(), StoredCluster((7,), 0, Lsn(100), SIZE, 15, has_snapshot=True, majors=(15,)), OLD)
BEGUN = replace(IDLE, notice=upgrade_rules.begin(IDLE, 18, NOW))
STARTED = replace(BEGUN, primary=NEW)
ACCEPTED = replace(STARTED, notice=upgrade_rules.accept(STARTED, NOW))
READY = replace(ACCEPTED, stored=replace(IDLE.stored, systems=(7, 8), part=1, major=18))
SHUTDOWN = TimedRecord(TimedKind.CHECKPOINT, datetime.fromisoformat(NOW), Lsn(0), Lsn(100), shutdown=True)
EARLIER = [
    KnownProcess("agent-eu", "standby", (), "eu1", NOW),
    KnownProcess("earlier-builds", "prune", (), seen=NOW),
    KnownProcess("leader", "protect", (), "db1", NOW),
    KnownProcess("sentinel-office", "sentinel", ()),
]


@pytest.mark.parametrize(
    ("other", "why"),
    [
        ({"major": 15}, "not newer"),
        ({"databases": ("postgres",)}, "lacks the database crm"),
        ({"position": Lsn(99)}, "before the end"),
    ],
)
def test_a_wrong_cluster_needs_force(other: dict[str, Any], why: str) -> None:
    seen = replace(BEGUN, primary=replace(NEW, **other))
    with pytest.raises(Refused, match=why):
        upgrade_rules.accept(seen, NOW)
    with pytest.raises(Refused, match="never protected"):
        upgrade_rules.accept(seen, NOW, back=True)
    assert upgrade_rules.accept(seen, NOW, force=True).ends(0)


@pytest.mark.parametrize(
    ("seen", "why"),
    [
        (BEGUN, "nothing to accept"),
        (replace(STARTED, primary=replace(NEW, segment_size=2 * SIZE)), "wal_segment_size"),
        (replace(STARTED, processes=EARLIER[3:]), "unknown to sentinel-office"),
        (replace(STARTED, switching=True), "switch"),
        (replace(READY, primary=OLD), "earlier cluster"),
    ],
)
def test_force_does_not_accept_everything(seen: Situation, why: str) -> None:
    with pytest.raises(Refused, match=why):
        upgrade_rules.accept(seen, NOW, force=True)


def test_transaction_ids_are_compared_across_the_wraparound() -> None:
    seen = replace(STARTED, stored=replace(IDLE.stored, checkpoint=replace(SHUTDOWN, next_xid=2**32 + 10)))
    for first in (10, 11):
        assert upgrade_rules.accept(replace(seen, primary=replace(NEW, first_xid=first)), NOW).ends(0)
    for first in (9, 2**32 - 5):
        with pytest.raises(Refused, match="older copy"):
            upgrade_rules.accept(replace(seen, primary=replace(NEW, first_xid=first)), NOW)


@pytest.mark.parametrize(
    ("new", "shutdown", "is_complete"),
    [
        ({"next_oid": 30_000}, True, True),
        ({"next_oid": 29_999}, True, False),
        ({"next_oid": 30_100}, True, False),  # the restore of a small schema can take more than the old cluster
        ({"next_oid": 38_192}, True, True),
        ({"next_oid": 22_000}, False, True),  # a running server has counted some in advance
        ({"next_oid": 17_000}, False, False),
        ({"predecessor": DescribedServer(7, 1, wal_end=100), "has_finished_hook": True}, True, True),
        ({"predecessor": DescribedServer(7, 1, wal_end=100), "next_oid": 30_000}, True, False),
    ],
)
def test_an_interrupted_upgrade_needs_force(new: dict[str, Any], shutdown: bool, is_complete: bool) -> None:
    stored = replace(IDLE.stored, checkpoint=replace(SHUTDOWN, next_oid=30_000, shutdown=shutdown))
    seen = replace(STARTED, stored=stored, primary=replace(NEW, **new))
    if not is_complete:
        with pytest.raises(Refused, match="interrupted"):
            upgrade_rules.accept(seen, NOW)
    assert upgrade_rules.accept(seen, NOW, force=not is_complete).ends(0)


def test_a_minor_upgrade_needs_new_agents_and_a_major_one_all_processes() -> None:
    assert upgrade_rules.begin(replace(IDLE, processes=EARLIER[1:]), 0, NOW).in_progress
    for processes, major in ((EARLIER[:1], 0), (EARLIER[1:], 18)):
        with pytest.raises(Refused, match="postgresql-upgrades"):
            upgrade_rules.begin(replace(IDLE, processes=processes), major, NOW)
    with pytest.raises(BadInput):
        upgrade_rules.begin(IDLE, 15, NOW)


def test_finish_waits_for_the_stream_and_the_agents() -> None:
    for change in ({"alarmed_agents": ["eu"]}, {"primary": None}, {"primary": replace(NEW, streams=False)}):
        with pytest.raises(Unavailable):
            upgrade_rules.finish(replace(READY, **change))


def test_finish_withdraws_only_an_unused_acceptance() -> None:
    assert upgrade_rules.finish(READY).ends(0)
    assert not upgrade_rules.finish(replace(ACCEPTED, primary=OLD)).ends(0)


@pytest.mark.parametrize(
    ("seen", "left"),
    [
        (IDLE, ["begin --to 18", "accept", "finish"]),
        (replace(BEGUN, primary=None), ["accept", "finish"]),
        (STARTED, ["accept", "finish"]),
        (ACCEPTED, ["accept", "finish"]),
        (READY, ["finish"]),
        (replace(READY, primary=OLD), ["accept --back", "finish"]),
    ],
)
def test_the_remaining_commands(seen: Situation, left: list[str]) -> None:
    commands = [step.command.partition("threefold upgrade ")[2] for step in postgresql_steps(seen, 18)]
    assert list(filter(None, commands)) == left


def test_a_newer_process_asks_to_upgrade_this_host() -> None:
    newer = KnownProcess("crm@web", "crm", (), version="0.10.0", features=frozenset(Feature))
    assert "Upgrade this host" in threefold_steps([newer], "0.9.0")[0].text
    assert threefold_steps([replace(newer, version=version())], version()) == []
    assert "unknown which is newer" in threefold_steps([replace(newer, version="0.2.0+srca")], "0.2.0+srcb")[0].text


def test_the_report_has_the_steps_in_order(capsys: pytest.CaptureFixture[str]) -> None:
    for part in upgrade._check_lines(replace(IDLE, processes=EARLIER), 18, {15: "15.4", 18: None}):
        Terminal(width=80).print(part)
    text = capsys.readouterr().out
    expected = ["Restart sentinel-office", "Restart agent-eu", "Restart leader", "forget earlier-builds"]
    expected += ["18 is missing", "--no-data-checksums", "\"o''[red]\"", "begin --to 18"]
    assert sorted(expected, key=text.index) == expected


def test_one_setting_names_the_programs_of_each_version(tmp_path: Path) -> None:
    (tmp_path / "pgsql-18").symlink_to(binaries(18).bin_dir)
    configured = tmp_path / "pgsql-{major}"
    assert find_binaries(18, configured) == find_binaries(None, configured) == binaries(18)
    with pytest.raises(BadInput) as missing:
        find_binaries(16, configured)
    assert "postgresql-16" in missing.value.hint


@pytest.mark.parametrize("seen", [IDLE, BEGUN, STARTED, ACCEPTED, READY])
def test_a_major_upgrade_makes_the_copy_of_a_source_again(seen: Situation) -> None:
    assert "source" not in str(postgresql_steps(seen, 18))
    steps = postgresql_steps(replace(seen, has_source=True), 18)
    assert [each.command for each in steps[-2:]] == ["threefold source init --again", "threefold source run"]
    assert ("ends the copy" in str(steps)) == (seen in (IDLE, BEGUN))


def test_the_new_copy_is_a_remaining_step_after_finish() -> None:
    seen = replace(READY, notice=upgrade_rules.finish(READY), has_source=True, copy_ended=True)
    commands = [each.command for each in postgresql_steps(seen, 0)]
    assert commands == ["threefold source init --again", "threefold source run"]
    assert "Remaining steps:" in list(upgrade._check_lines(seen, 0, {}))
    assert "source" not in str(postgresql_steps(replace(seen, copy_ended=False), 0))


@pytest.mark.parametrize(("major", "needs_newer_threefold"), [(14, False), (99, True)])
def test_the_hint_for_an_unsupported_version(major: int, needs_newer_threefold: bool) -> None:
    with pytest.raises(BadInput) as raised:
        upgrade._supported(major)
    assert ("upgrade Threefold" in raised.value.hint) is needs_newer_threefold


@pytest.mark.parametrize(
    ("config", "rules_in", "name", "steps_before"),
    [
        ("/etc/postgresql/15/main", "/etc/postgresql/15/main", "main", 0),
        ("/etc/postgresql/15/shop", "/srv/15/data", "shop", 1),
        ("/srv/15/data", "/srv/15/data", "CLUSTER", 0),
    ],
)
def test_pg_upgradecluster_gets_the_primarys_cluster(config: str, rules_in: str, name: str, steps_before: int) -> None:
    files = {"config_file": f"{config}/postgresql.conf", "ident_file": f"{rules_in}/pg_ident.conf"}
    files["data_directory"] = "/srv/15/data"
    steps = dump_steps(replace(IDLE, primary=replace(OLD, settings=files)), 18)
    assert steps[steps_before].command.endswith(f"pg_upgradecluster -v 18 15 {name}")


def test_a_guard_that_has_not_left_yet_does_not_keep_an_upgrade_from_finishing() -> None:
    assert not upgrade_rules.finish(replace(READY, primary=replace(NEW, problems=(GOES_ON,)))).in_progress


@pytest.mark.parametrize(("timeline", "checkpoint", "is_newest"), [(2, 9000, True), (2, 8000, False), (1, 9000, False)])
def test_a_cluster_of_the_hook_needs_force_only_if_the_log_went_on(
    timeline: int, checkpoint: int, is_newest: bool
) -> None:
    dumped = replace(
        NEW, position=Lsn(1), predecessor=DescribedServer(7, timeline, wal_end=checkpoint), has_finished_hook=True
    )
    seen = replace(IDLE, stored=replace(IDLE.stored, timeline=2, end=Lsn(9120)), primary=dumped)
    if not is_newest:
        with pytest.raises(Refused, match="the log has changes that its old cluster lacked"):
            upgrade_rules.accept(seen, NOW)
    assert upgrade_rules.accept(seen, NOW, force=not is_newest).ends(0)
