"""Whether a primary continues the log, or a new part of the log begins."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from threefold.health.requirements.log_check import finding
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Severity
from threefold.postgres.replication.slots import reason_of
from threefold.postgres.wal.timeline import lines_before, parse_history
from threefold.protect.leader.continuity import (
    LogContinuation,
    NewPart,
    continuation,
    history_mismatch,
    require_same_system,
)
from threefold.protect.leader.part_snapshot import recoverable_range
from threefold.protect.leader.snapshot_process import error_of
from threefold.protect.primary.primary_facts import base_unit
from threefold.storage.quorum.history import EarlierPart, Span
from threefold.storage.quorum.log_parts import line_of
from threefold.storage.vault.manifest import Summary

SECOND = parse_history(2, b"1\t0/64\tno recovery target specified\n")
THIRD = parse_history(3, b"1\t0/64\tx\n\n2\t0/C8\ty\n")


@pytest.mark.parametrize(
    ("timeline", "end", "flushed", "history", "record", "expected"),
    [
        (1, 100, 100, parse_history(1, None), None, LogContinuation(1, Lsn(100))),
        (1, 100, 99, parse_history(1, None), None, True),
        (1, 100, 300, SECOND, None, LogContinuation(2, Lsn(100))),  # the fork is at the log's end
        (1, 90, 300, SECOND, None, LogContinuation(1, Lsn(90))),  # the fork is after the log's end
        (1, 110, 300, SECOND, None, LogContinuation(2, Lsn(100))),  # the fork is before the log's end, within a record
        (1, 150, 300, SECOND, 120, True),  # complete records follow the fork
        (1, 100, 300, THIRD, None, LogContinuation(2, Lsn(100))),
        (2, 200, 300, THIRD, None, LogContinuation(3, Lsn(200))),
        (2, 200, 300, parse_history(1, None), None, True),
        (4, 200, 300, THIRD, None, True),
    ],
)
def test_a_primary_without_all_complete_records_begins_a_new_part(
    timeline: int, end: int, flushed: int, history: object, record: int | None, expected: object
) -> None:
    found = continuation(
        timeline,
        Lsn(end),
        flushed=Lsn(flushed),
        history=history,  # type: ignore[arg-type]
        whole_record_from=lambda _: None if record is None else Lsn(record),
    )
    if expected is True:
        assert isinstance(found, NewPart)
        assert found.lacks
    else:
        assert found == expected


def test_another_database_system_is_refused() -> None:
    require_same_system(7, 7)
    with pytest.raises(Refused, match="another database") as refused:
        require_same_system(7, 8)
    assert "[system] name" in refused.value.hint


def test_histories_with_the_same_timeline_and_another_fork_differ() -> None:
    other = parse_history(2, b"1\t0/65\tno recovery target specified\n")
    other_reason = parse_history(2, b"1\t0/64\tbefore 2026-01-01\n")
    assert history_mismatch(2, SECOND, SECOND) is None
    assert history_mismatch(2, SECOND, other_reason) is None  # the same fork with another reason
    assert history_mismatch(2, SECOND, THIRD) is None
    assert history_mismatch(2, other, SECOND) is not None
    assert history_mismatch(2, other, THIRD) is not None
    assert history_mismatch(5, other, THIRD) is None  # not an ancestor: for `continuation`


def test_an_ancestors_history_is_the_start_of_the_newest_history_file() -> None:
    content = b"1\t0/64\tx\n\n2\t0/C8\ty\n"
    assert parse_history(2, lines_before(content, 2)).switches == SECOND.switches[:0] + THIRD.switches[:1]
    assert lines_before(content, 1) == b""


def test_the_recoverable_range_is_reported_with_its_command() -> None:
    summary = Summary(
        "20260101T000000Z-aa", "", 7, 18, 2**24, 1, Lsn(10), Lsn(20), datetime(2026, 1, 1, tzinfo=UTC),
        datetime(2026, 1, 1, tzinfo=UTC), 0, 0,
    )  # fmt: skip
    part = EarlierPart((Span(1, 3, 1, Lsn(0), Lsn(100)),), 2, "", "")
    text, command = recoverable_range(part, [summary, replace(summary, id="other", part=1)])
    assert "2026-01-01T00:00:00+00:00" in text
    assert "0/64" in text
    assert command.startswith("threefold recover --snapshot 20260101T000000Z-aa --to 0/64 ")
    second = EarlierPart((Span(2, 3, line_of(1, 1), Lsn(0), Lsn(100)),), 3, "", "")
    assert recoverable_range(second, [summary]) == ("nothing: it has no snapshot", "threefold list")


def test_check_reports_whether_the_log_continues() -> None:
    continues = finding(LogContinuation(1, Lsn(100)), "idle_timeout")
    assert continues.severity is Severity.OK
    assert "idle_timeout" in continues.text
    new_part = finding(NewPart("of a reason", lacks=True), "")
    assert new_part.severity is Severity.WARNING
    assert "new part" in new_part.text
    assert "of a reason" in new_part.text
    assert finding(None, "").severity is Severity.OK


def test_slot_states_settings_and_json_errors_are_parsed() -> None:
    assert reason_of("lost", None) == "wal_removed"
    assert reason_of("lost", "idle_timeout") == "idle_timeout"
    assert reason_of("unreserved", None) == reason_of("reserved", None) == reason_of(None, None) == ""
    assert [base_unit(text) for text in ("30s", "1min", "0", "on", "250ms")] == ["30000", "60000", "0", "on", "250"]
    output = b'{"type": "progress"}\n{"type": "error", "error": "full", "hint": "make room"}\nnonsense\n'
    assert error_of(output) == "full; hint: make room"
    assert error_of(b"") == ""
