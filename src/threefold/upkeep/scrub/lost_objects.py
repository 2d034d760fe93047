"""Finds the newest recovery point that is still available when objects are lost on all stores. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.history import Piece
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.vault.manifest import Summary


@dataclass(frozen=True, slots=True)
class RecoveryPoint:
    """A state that can be recovered: ``snapshot``, replayed up to ``lsn``."""

    snapshot: str
    lsn: Lsn


def newest_point(
    snapshots: Mapping[str, Summary],
    packs_of: Mapping[str, Collection[str]],
    lost: Collection[str],
    pieces: Sequence[Piece],
    segment_bytes: int,
) -> RecoveryPoint | None:
    """Return the newest point that can be recovered without the ``lost`` objects, or None if there is none.

    A snapshot counts if none of its packs is lost and its log reaches the end of its backup. It can be replayed up to
    the first lost segment. ``packs_of`` holds the pack keys of each snapshot with a readable manifest, and ``pieces``
    the pieces of all parts of the log. A point in a later part is newer, whatever its LSN.
    """
    points = []
    for name, packs in packs_of.items():
        if not set(packs).isdisjoint(lost):
            continue
        snapshot = snapshots[name]
        own = [piece for piece in pieces if part_of(piece.timeline) == snapshot.part]
        end = own[-1].end if own else Lsn(0)
        holes = sorted(_holes(lost, own, segment_bytes))
        reach = next((start for start, stop in holes if stop > snapshot.wal_begin), end)
        if snapshot.is_single:
            reach = min(reach, snapshot.stop)
        if reach >= snapshot.stop:
            points.append(RecoveryPoint(name, Lsn(reach)))

    def age(point: RecoveryPoint) -> tuple[int, Lsn, Lsn]:
        """Return the sort key by which the newest point is the greatest."""
        snapshot = snapshots[point.snapshot]
        return snapshot.part, point.lsn, snapshot.stop

    return max(points, key=age, default=None)


def _holes(lost: Collection[str], pieces: Sequence[Piece], segment_bytes: int) -> list[tuple[int, int]]:
    """Return the byte ranges of the log that only lost segments held."""
    holes = []
    for key in lost:
        found = object_keys.segment_of(key)
        if found is None:
            continue
        timeline, start = found[0], found[1] * segment_bytes
        for piece in pieces:
            one, two = max(piece.start, start), min(piece.end, start + segment_bytes)
            if piece.timeline == timeline and one < two:
                holes.append((int(one), int(two)))
    return holes
