"""The log that a snapshot needs, checked against a prune that runs at the same time.

A prune that started before the snapshot's manifest was written does not know the snapshot. It may delete the log up to
the start of the oldest snapshot that it keeps. That can be later than this snapshot's start, if this one took longer
than the [retention] period and others were taken in the meantime. The order of steps that protects a snapshot's packs
protects its log as well (vault/delete_intents.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import takewhile

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import segment_no, segment_start
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.quorum.recovery_reader import Extent, expected_segments, read_extent
from threefold.storage.quorum.slot_view import Keep
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.presence import Presence, has_one, presence_of


class SnapshotLog:
    """The segments of the log that one snapshot needs, according to an extent that was read. It is a `NeededLog`."""

    def __init__(self, stores: Mapping[str, ObjectStore], extent: Extent, start: Lsn, stop: Lsn) -> None:
        """Determine the segments for a base backup that ran from the LSN ``start`` to ``stop``."""
        self._stores = stores
        self._begin = segment_start(segment_no(start, extent.segment_size), extent.segment_size)
        self._segment_bytes = extent.format.segment_bytes
        self._part = extent.part
        self._segments = segments_between(extent, self._begin, stop)

    def needs(self, key: str) -> bool:
        """Decide whether ``key`` is a segment that the snapshot needs: of its part, and not before its first byte."""
        at = object_keys.segment_of(key)
        same_part = at is not None and part_of(at[0]) == self._part
        return same_part and self._start_of(key) + self._segment_bytes > self._begin

    async def presence(self, *, enough: int) -> Mapping[str, Presence]:
        """Find out which stores have each segment that the snapshot needs to become consistent, by the segment's key.

        Only segments that existed when the extent was read are checked. Later ones are too young to be pruned.
        """
        found = await presence_of(self._stores, self._segments, has_one, enough=enough)
        return {each[0]: presence for each, presence in found.items()}

    def _start_of(self, key: str) -> int:
        """Return the LSN at which the range of the segment with this object key begins."""
        return object_keys.segment_start(key, self._segment_bytes) or 0


def segments_between(extent: Extent, start: Lsn, stop: Lsn) -> list[tuple[str, ...]]:
    """Return the possible keys of each segment that must exist for the WAL from ``start`` to ``stop``."""

    def is_before_stop(keys: tuple[str, ...]) -> bool:
        """Decide whether the segment begins before ``stop``."""
        return (object_keys.segment_start(keys[0], extent.format.segment_bytes) or 0) < stop

    return list(takewhile(is_before_stop, expected_segments(extent, start)))


async def snapshot_log(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, start: Lsn, stop: Lsn
) -> SnapshotLog:
    """Read the extent of the log, and return the log that a base backup from ``start`` to ``stop`` needs.

    Raises like `read_extent`, and Refused if the backup needs WAL from before this part of the log.
    """
    extent = await read_extent(stores, keyring, clock, keeps=Keep.HEADER)
    if start < extent.start:
        raise Refused(
            f"the snapshot cannot be recovered: it needs WAL from {start} on, and this part of the log begins at "
            f"{extent.start}",
            hint="threefold snapshot --from primary",
        )
    return SnapshotLog(stores, extent, start, stop)
