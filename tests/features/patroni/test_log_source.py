"""Which replicas the log can complete, and from which position."""

from __future__ import annotations

from dataclasses import replace

import pytest

from threefold.features.patroni.log_source import LogView, ReplicaState, first_missing
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import parse_history

FIRST = LogView(7, 2**20, 1, 1, Lsn(0x100), Lsn(0x520), Lsn(0x500), {})
SECOND = replace(FIRST, line=2, timeline=2, history_files={2: b"1\t0/300\t\n"})


def _replica(replayed: int, received: int = 0, fork: int = 0, timeline: int = 2, **more) -> ReplicaState:
    history = parse_history(timeline, b"1\t0/%X\t\n" % fork) if fork else parse_history(1, None)
    return ReplicaState(7, history, Lsn(replayed), Lsn(received), **more)


@pytest.mark.parametrize(
    ("replica", "log", "start"),
    [
        (_replica(0x200), FIRST, 0x200),
        (_replica(0x200, received=0x400), FIRST, 0x400),
        (_replica(0x500), FIRST, None),  # the log ends inside a record
        (_replica(0x900, delay_ms=1), FIRST, None),
        (_replica(0x900, fork=0x500), FIRST, None),
        (_replica(0x200, received=0x400), SECOND, 0x200),  # it may have received the abandoned timeline
        (_replica(0x300), SECOND, 0x300),
        (_replica(0x400, fork=0x300), SECOND, 0x400),
    ],
)
def test_first_missing_position(replica: ReplicaState, log: LogView, start: int | None) -> None:
    assert first_missing(replica, log) == start


@pytest.mark.parametrize(
    ("replica", "log", "reason"),
    [
        (replace(_replica(0x900), system_identifier=8), FIRST, "another cluster"),
        (_replica(0x900, fork=0x400), FIRST, "left the log's history at 0/400"),
        (_replica(0x900), SECOND, "left the log's history at 0/300"),
        (_replica(0x900, fork=0x280), SECOND, "left the log's history at 0/280"),
        (_replica(0x900, fork=0x300, timeline=3), SECOND, "left the log's history at 0/300"),
        (_replica(0x80), FIRST, "the log begins at 0/100"),
        (_replica(0x200, delay_ms=1), FIRST, "recovery_min_apply_delay"),
        (_replica(0x200, target="recovery_target_time"), FIRST, "recovery_target_time "),
        (_replica(0x200, follows_latest=False), SECOND, "recovery_target_timeline"),
    ],
)
def test_refusals(replica: ReplicaState, log: LogView, reason: str) -> None:
    with pytest.raises(Refused, match=reason):
        first_missing(replica, log)


def test_view_survives_json() -> None:
    view = replace(SECOND, warnings=("one",), ready=True)
    assert LogView.from_json(view.to_json() | {"later": 1}) == view
