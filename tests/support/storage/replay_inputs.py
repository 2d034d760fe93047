"""The log and the snapshots from which a replay is planned."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.history import EarlierPart
from threefold.storage.vault.manifest import Summary

MB16 = 16 * 2**20
T0 = datetime(2026, 11, 22, 10, tzinfo=UTC)


@dataclass
class Extent:
    end: Lsn = field(default=Lsn(100 * MB16))
    start: Lsn = field(default=Lsn(MB16))
    timeline: int = 1
    system_identifier: int = 7
    history_files: Mapping[int, bytes] = field(default_factory=dict)
    notes: Sequence[str] = ()
    part: int = 0
    earlier: Sequence[EarlierPart] = ()


def snapshot_at(segment: float, *, timeline: int = 1, system: int = 7) -> Summary:
    """A snapshot that starts in this segment and stops half a segment later, ``segment`` hours after T0."""
    start = Lsn(int(segment * MB16))
    at = T0 + timedelta(hours=segment)
    return Summary(f"s{segment:04}", "", system, 18, MB16, timeline, start, Lsn(start + MB16 // 2), at, at, 0, 0)
