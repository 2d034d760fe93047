"""Notices when the log that is being fetched has passed a target time. Pure.

The proof is a record with a later time, as in stop_point.py, which then finds the exact position. A record that this
search misses only makes the recovery fetch more.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import PAGE_BYTES
from threefold.postgres.wal.timed_records import TimedKind, timed_backwards
from threefold.storage.vault.manifest import Summary

_KEPT_BYTES: Final = 8 * PAGE_BYTES  # for a record that continues in the next piece


class TargetWatch:
    """Watches the WAL that is being fetched for a record that is later than the target time ``moment``.

    It has to receive the log without a gap, from the start of a page on.
    """

    def __init__(self, snapshot: Summary, moment: datetime) -> None:
        self._snapshot = snapshot
        self._moment = moment
        self._kept = b""

    def has_passed(self, at: Lsn, data: bytes) -> bool:
        """Take the next piece of WAL, at the LSN ``at``, and decide whether the log has passed the target time.

        The fetch can then stop. A record from before the snapshot's end does not count, because the replay needs the
        WAL up to there.
        """
        start = Lsn(at - len(self._kept))
        wal = self._kept + data
        self._kept = wal[-(len(wal) % PAGE_BYTES + _KEPT_BYTES) :]
        for record in timed_backwards(wal, start=start, segment_size=self._snapshot.segment_size):
            if record.at > self._moment:
                return record.start >= self._snapshot.stop
            if record.kind is not TimedKind.CHECKPOINT:  # a checkpoint has the time of its start
                break
        return False
