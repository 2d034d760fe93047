"""The log that a snapshot needs, checked against a prune that runs at the same time.

A prune that started before the snapshot's manifest was written does not know the snapshot. It may delete the log up to
the start of the oldest snapshot that it keeps. That can be later than this snapshot's start, if this one took longer
than the [retention] period and others were taken in the meantime. The order of steps that protects a snapshot's packs
protects its log as well (vault/delete_intents.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused
from threefold.kernel.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.layout import segment_no, segment_start
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.parts import part_of
from threefold.storage.quorum.recovery_reader import Extent, expected_segments, read_extent
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.presence import Presence, has_one, presence_of


class SnapshotLog:
    """Implements the vault's NeededLog for the extent of the log as it was read."""

    def __init__(self, stores: Mapping[str, ObjectStore], extent: Extent, start: Lsn, stop: Lsn) -> None:
        """``start`` and ``stop`` are those of the base backup."""
        self._stores = stores
        self._begin = segment_start(segment_no(start, extent.segment_size), extent.segment_size)
        self._segment_bytes = extent.format.segment_bytes
        self._part = extent.part
        self._segments = [each for each in expected_segments(extent, self._begin) if self._start_of(each[0]) < stop]

    def needs(self, key: str) -> bool:
        """Whether the object holds log that the snapshot needs: of its part, and not before its first byte."""
        at = object_keys.segment_of(key)
        same_part = at is not None and part_of(at[0]) == self._part
        return same_part and self._start_of(key) + self._segment_bytes > self._begin

    async def presence(self, *, enough: int) -> Mapping[str, Presence]:
        """Where the segments are that existed when the extent was read. Later ones are too young to be pruned."""
        found = await presence_of(self._stores, self._segments, has_one, enough=enough)
        return {each[0]: presence for each, presence in found.items()}

    def _start_of(self, key: str) -> int:
        return object_keys.segment_start(key, self._segment_bytes) or 0


async def snapshot_log(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, start: Lsn, stop: Lsn
) -> SnapshotLog:
    """Raises like `read_extent`, and Refused if the backup needs WAL from before this part of the log."""
    extent = await read_extent(stores, keyring, clock)
    if start < extent.start:
        raise Refused(
            f"the snapshot cannot be recovered: it needs WAL from {start} on, and this part of the log begins at "
            f"{extent.start}",
            hint="threefold snapshot --from primary",
        )
    return SnapshotLog(stores, extent, start, stop)
