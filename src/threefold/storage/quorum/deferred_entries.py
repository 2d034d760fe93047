"""Decides which entries a joining store may receive after it has begun to vote. Pure.

A busy leader writes entries faster than they can be copied one by one, so a replacement must not wait for them. An
entry that both remaining stores hold is on a quorum of the new three already, if it stays there. A fenced leader of the
old three can still put a complete segment on one remaining store and the leaving one, and then trim the segment's
entries. So only entries from the last, incomplete segment on are deferred: no earlier leader can complete that one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from threefold.storage.quorum import object_keys
from threefold.storage.quorum.builder import SettledWal
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.objects import SEAL_BYTES, Header


def first_deferred_key(start: Header, recent: Sequence[SettledWal], segment_bytes: int) -> str:
    """Return the key of the first slot whose entry a joining store may receive after it has begun to vote.

    That is the first slot that no leader before this epoch can trim. ``start`` is the header of the epoch's slot 0, and
    ``recent`` is the settled WAL that was in no segment when the epoch began.
    """
    boundary = start.end - start.end % segment_bytes
    for wal in recent:
        if wal.timeline == start.timeline and wal.start + len(wal.data) > boundary:
            return object_keys.slot_key(wal.epoch, wal.slot)
    return object_keys.slot_key(start.epoch, 0)


def is_deferred(key: str, sizes: Iterable[int], first_key: str) -> bool:
    """Decide whether a joining store may begin to vote before it has a copy of the object ``key``.

    That holds for an entry from ``first_key`` on that two source stores have. ``sizes`` has the size of the object on
    each source. The size tells an entry from a seal in the same slot, which is no copy of the entry.
    """
    in_range = key.startswith(f"{object_keys.LOG}/") and key >= first_key
    return in_range and sum(size > SEAL_BYTES for size in sizes) >= QUORUM
