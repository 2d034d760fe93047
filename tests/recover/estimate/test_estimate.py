"""The estimate of a recovery's time, the rates that a drill gives, and their words."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

import pytest

from tests.support.statuses import NOW, status_of
from tests.support.storage.replay_inputs import MB16
from threefold.health.status.recovery_outlook import basis, brief_sentences
from threefold.kernel.lsn import Lsn
from threefold.protect.reports.files_beacon import AgentStatus, SetStatus, WantedSet
from threefold.recover.estimate.current_estimate import NO_FILES, ReportedFiles, outlook_of, snapshots_of, stored_files
from threefold.recover.estimate.estimate import (
    DEFAULT_RATES,
    Rate,
    Sizes,
    Times,
    about,
    estimate,
    measured_times,
    rates_after,
    rates_from,
    rates_sentences,
)
from threefold.storage.vault.manifest import DamagedFile, Summary

LARGE = Sizes(3 * 10**9, 2 * 10**9, 15_000, 800 * 10**6)
JANUARY, JULY = "2027-01-05T02:00:00+00:00", "2027-07-06T02:00:00+00:00"


def _snapshot(segment: int, **more) -> Summary:
    start = Lsn(segment * MB16 + 40)
    return replace(Summary(f"s{segment}", "", 1, 18, MB16, 1, start, Lsn(start + 500), NOW, NOW, 10**9, 1), **more)


def test_the_estimate_adds_the_fixed_time_and_each_size_by_its_rate():
    assert estimate(LARGE, DEFAULT_RATES) == Times(total=68, fixed=3, snapshot=20, log=25, files=10 + 10)


def test_a_slow_line_bounds_each_part_and_the_protection_is_added():
    snapshot = _snapshot(1, stored=250 * 10**6, download_rate=12_500_000)
    outlook = outlook_of([snapshot], Lsn(MB16 + 200 * 10**6), ReportedFiles(1500, 500 * 10**6), DEFAULT_RATES)
    assert outlook.seconds == Times(total=83, fixed=3, snapshot=20, log=4, files=1 + 40, protection=15)
    assert brief_sentences(outlook) == [
        "It would take about 1 min 30 s until people work, on a line of 100 Mbit/s.",
        "Add the time to install a new machine and to start the application.",
    ]


def test_a_line_that_was_never_measured_is_named():
    outlook = outlook_of([_snapshot(1)], Lsn(2 * MB16), NO_FILES, DEFAULT_RATES)
    assert brief_sentences(outlook)[0].endswith("plus the download: no drill has measured the line.")
    assert "Without the download: no drill has measured the line." in basis(outlook)


def test_the_rate_of_a_drill_replaces_the_line_and_a_small_drill_does_not_count_the_line_twice():
    on_line = replace(DEFAULT_RATES, download=12_500_000)
    large = replace(LARGE, stored_snapshot_bytes=10**9)
    measured = measured_times(total_s=73, snapshot_s=10, log_s=53, files_s=10)
    assert estimate(large, rates_after(on_line, large, measured, JANUARY, "dr-1")) == measured

    small = Sizes(300 * 10**6, 0, stored_snapshot_bytes=100 * 10**6)
    rates = rates_after(on_line, small, measured_times(total_s=13, snapshot_s=8, log_s=1, files_s=0), JANUARY, "dr-1")
    assert estimate(small, rates) == Times(total=13, fixed=5, snapshot=8, log=0, files=0)


def test_the_rates_of_a_drill_estimate_that_drill():
    measured = measured_times(total_s=73, snapshot_s=10, log_s=53, files_s=10)
    rates = rates_after(DEFAULT_RATES, LARGE, measured, JANUARY, "dr-1")
    assert estimate(LARGE, rates) == measured == Times(73, 3, 10, 50, 10)
    assert rates.log_bytes == Rate(40e6, JANUARY, "dr-1")
    assert rates_from(json.loads(json.dumps(asdict(rates)))) == rates


def test_a_fast_start_does_not_inflate_the_rate_of_the_log():
    measured = measured_times(total_s=3.1, snapshot_s=0, log_s=3.1, files_s=0)
    assert rates_after(DEFAULT_RATES, Sizes(0, 310 * 10**6), measured, JANUARY, "").log_bytes.per_second == 200e6


def test_too_little_data_keeps_the_earlier_rate_and_the_words_name_each_origin():
    first = rates_after(DEFAULT_RATES, Sizes(10**6, 2 * 10**9, 9, 900), Times(54, 3, 0.5, 50, 0.5), JANUARY, "dr-1")
    second = rates_after(first, Sizes(3 * 10**9, 10**6, 9, 900), Times(14, 3, 10, 0.5, 0.5), JULY, "dr-2")
    assert rates_sentences(second, LARGE) == [
        "Rates of the drill of 2027-07-06, on its machine dr-2: snapshot 300 MB/s, 4 s fixed.",
        "Rates of the drill of 2027-01-05, on its machine dr-1: log 40.0 MB/s.",
        "Default rates, not measured: 1,500 files/s and 80.0 MB/s.",
    ]


def test_a_slow_drill_with_little_data_gives_the_fixed_time_and_a_fast_one_does_not_lower_it():
    small = Sizes(150 * 10**6, 16 * 10**6)
    slow = rates_after(DEFAULT_RATES, small, measured_times(16, 6, 9, 0), JANUARY, "dr-1")
    assert (estimate(small, slow).total, slow.log_bytes) == (16, DEFAULT_RATES.log_bytes)
    assert rates_after(slow, small, measured_times(2, 0.5, 1, 0), JULY, "dr-1") == DEFAULT_RATES


@pytest.mark.parametrize("record", [None, {}, "fast", asdict(replace(DEFAULT_RATES, files=Rate(0)))])
def test_invalid_rates_are_the_defaults(record):
    assert rates_from(record) == DEFAULT_RATES


def test_an_estimate_is_rounded():
    texts = [about(each).removeprefix("about ") for each in (0.2, 12.4, 43, 131, 1490, 9000.5)]
    assert texts == ["1 s", "12 s", "45 s", "2 min", "25 min", "2 h 30 min"]


def test_the_log_counts_from_the_snapshot_that_a_recovery_would_choose():
    leader = replace(status_of().leader, settled=Lsn(20 * MB16))
    damaged = _snapshot(12, damaged_pages=(DamagedFile("base/5/1259", 1),))
    snapshots = [_snapshot(14, part=1), damaged, _snapshot(13, system_identifier=2), _snapshot(10), _snapshot(2)]
    outlook = outlook_of(snapshots_of(leader, snapshots), leader.settled, NO_FILES, DEFAULT_RATES, 1.0)
    assert (outlook.sizes.log_bytes, outlook.log_too_long) == (10 * MB16, True)
    assert outlook_of([], leader.settled, NO_FILES, DEFAULT_RATES) is None


def test_a_set_without_a_report_is_named_and_a_lost_agent_still_gives_its_sizes():
    sets = [WantedSet(name, "/", "threefold_files", True) for name in ("media", "keys")]
    reports = SetStatus("media", "/", True, files=7, bytes=7000), SetStatus("keys", "/", True, starting=True)
    files = stored_files(sets, {"threefold_files": (AgentStatus("", "", 1, "", "stopped", sets=reports), True)})
    assert files == ReportedFiles(7, 7000, ("keys",))
    assert basis(outlook_of([_snapshot(1)], Lsn(2 * MB16), files, DEFAULT_RATES))[:2] == [
        "1.0 GB of snapshot, 16.8 MB of log, 7 files (7.0 kB).",
        "Without the files of keys: their size is unknown.",
    ]
