"""Recovery targets, the choice of the snapshot and timeline, and overridden settings."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.support.storage.replay_inputs import MB16, T0, Extent, snapshot_at
from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.lsn import Lsn
from threefold.recover import conf_overrides
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Immediate, Latest, Position, RestorePoint, Time, parse_target
from threefold.recover.postgresql_conf import parse


def test_targets_are_parsed_from_their_printed_form() -> None:
    for text, target in (
        ("latest", Latest()),
        ("immediate", Immediate()),
        ("16/B374D848", Position(Lsn(0x16B374D848))),
        ("name:before the import", RestorePoint("before the import")),
        ("2026-11-22T10:00:00+00:00", Time(T0)),
    ):
        assert parse_target(text) == target
        assert parse_target(str(target)) == target
    assert parse_target("2026-11-22T15:00:00+05:00") == Time(T0)
    assert parse_target("20261122100000Z") == Time(T0)
    assert parse_target("2026-11-22 10:00 UTC") == Time(T0)
    for lsn in ("16/b374d848", "LSN 16/B374D848", "lsn: 16/b374d848", " \u201c16/B374D848\u201d"):
        assert parse_target(lsn) == Position(Lsn(0x16B374D848))
    assert parse_target("LATEST ") == Latest()
    with pytest.raises(BadInput, match="has no zone"):
        parse_target("18/12/2026 10:15")
    for wrong in ("yesterday", "2026-11-22T10:00:00", "name:", "name:" + "x" * 64, "16/", "", "G/1"):
        with pytest.raises(BadInput):
            parse_target(wrong)


def test_the_newest_snapshot_before_the_target_is_chosen() -> None:
    snapshots = [snapshot_at(30.25), snapshot_at(10.25), snapshot_at(20.25)]
    for target, chosen, end in (
        (Latest(), 30.25, 100 * MB16),
        (Immediate(), 30.25, int(30.75 * MB16)),
        (Position(Lsn(20 * MB16)), 10.25, 20 * MB16),
        (Position(Lsn(int(20.75 * MB16))), 20.25, int(20.75 * MB16)),
        (Position(Lsn(int(20.75 * MB16) - 1)), 10.25, int(20.75 * MB16) - 1),
        (Time(T0 + timedelta(hours=25)), 20.25, 100 * MB16),
        (RestorePoint("x"), 10.25, 100 * MB16),
    ):
        plan = choose(snapshots, Extent(), target)
        assert (plan.snapshot.id, plan.end) == (f"s{chosen:04}", end)
        assert plan.start == int(chosen) * MB16  # the start of its first segment
    assert choose(snapshots, Extent(), Latest(), snapshot="s10.25").snapshot.id == "s10.25"


def test_snapshots_and_targets_outside_the_log_are_not_used() -> None:
    cases = [
        (Extent(end=Lsn(30 * MB16)), 20.25),  # the newest snapshot needs later WAL
        (Extent(start=Lsn(10 * MB16 + 1)), 30.25),
    ]
    snapshots = [snapshot_at(10.25), snapshot_at(20.25), snapshot_at(30.25)]
    for extent, chosen in cases:
        assert choose(snapshots, extent, Latest()).snapshot.id == f"s{chosen:04}"
    for extent, why in (
        (Extent(start=Lsn(31 * MB16)), "the log begins at"),
        (Extent(end=Lsn(30 * MB16)), "the log ends at"),
        (Extent(system_identifier=8), "another database cluster"),
    ):
        with pytest.raises(NotFound, match=why):
            choose([snapshot_at(30.25)], extent, Latest())
    with pytest.raises(NotFound, match="the stores have no snapshot"):
        choose([], Extent(), Latest())
    with pytest.raises(BadInput, match="snapshot x not found"):
        choose(snapshots, Extent(), Latest(), snapshot="x")
    with pytest.raises(BadInput, match="before the first"):
        choose(snapshots, Extent(), Position(Lsn(10 * MB16)))
    with pytest.raises(BadInput, match="after the last"):
        choose(snapshots, Extent(), Position(Lsn(100 * MB16 + 1)))


def test_the_timeline_follows_the_history() -> None:
    forked = Extent(timeline=3, history_files={3: b"1\t0/14000000\tx\n2\t0/1E000000\ty\n"})  # segments 20 and 30
    old, middle, new = snapshot_at(10.25, timeline=1), snapshot_at(25.25, timeline=2), snapshot_at(35.25, timeline=3)
    abandoned = snapshot_at(20.25, timeline=1)  # on timeline 1, after the fork
    assert choose([old, middle, new], forked, Latest()).timeline == 3
    assert choose([old, abandoned], forked, Latest()).snapshot == old
    for target, snapshot, timeline in (
        (Position(Lsn(15 * MB16)), old, 1),
        (Position(Lsn(20 * MB16)), old, 1),  # the previous byte belongs to timeline 1
        (Position(Lsn(20 * MB16 + 1)), old, 2),
        (Position(Lsn(26 * MB16)), middle, 2),
        (Position(Lsn(36 * MB16)), new, 3),
    ):
        plan = choose([old, abandoned, middle, new], forked, target)
        assert (plan.snapshot, plan.timeline) == (snapshot, timeline)
    assert choose([old], forked, Immediate()).timeline == 1


def test_overrides_replace_settings_and_those_for_the_replay_are_removed() -> None:
    before = "port = '1'\nWork_Mem = 5MB\n"
    final = conf_overrides.appended(before, {**conf_overrides.SEVERED, "work_mem": "it's"})
    assert final.startswith("port = '1'\n#")
    assert "work_mem = 'it''s'\n" in final
    assert conf_overrides.appended(final, {"work_mem": "it's"}).count("work_mem") == 1
    replaying = conf_overrides.while_replaying("false", {"max_connections": "100"})
    laid_over = conf_overrides.appended(final, replaying)
    assert set(dict(parse(laid_over))) == {*dict(parse(final)), *replaying}
    # Removing these needs a restart, so the replay must not set them.
    postmaster = {"hot_standby", "recovery_target_action", "recovery_target_timeline", "recovery_target_time"}
    assert not postmaster & replaying.keys()


def test_settings_with_paths_of_the_primarys_machine_are_commented_out() -> None:
    removed = (
        "data_directory = '/srv/pg' # ours\n",
        "\tHBA_File '/etc/pg/hba'\n",
        "ident_file='it''s'\n",
        "external_pid_file /run/pg.pid\n",
        "include = '/etc/pg/common.conf'\n",
        "include_if_exists 'gone.conf'\n",
    )
    kept = (
        "# hba_file = 'x'\n",
        "port = 1\n",
        "include_dir = 'conf.d'\n",
        "include 'it''s here.conf'\n",
        "include_=1\n",
    )
    local = conf_overrides.localized("".join([*removed, *kept]), lambda path: path in {"conf.d", "it's here.conf"})
    assert local.removed == tuple(line.strip() for line in removed)
    assert local.includes == (("include_dir", "conf.d"), ("include", "it's here.conf"))
    lines = local.text.splitlines(keepends=True)
    assert lines == [*(f"# Taken out by threefold recover: {line.strip()}\n" for line in removed), *kept]
    assert conf_overrides.localized(local.text, lambda _: False).removed == tuple(line.strip() for line in kept[2:4])
