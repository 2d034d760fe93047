"""Chooses the packs to repack: those in which most bytes are unneeded. Pure.

Prune deletes a pack when no kept snapshot references it. One referenced chunk keeps the whole pack of several MB,
so data that rarely changes can keep old packs for years. A chunk is *live* if a kept snapshot references it; a pack is
*sparse* if less than the fraction ``below`` of its bytes is live. The plan takes the sparsest packs first and copies at
most ``max_copied`` bytes. It is empty unless it frees at least ``min_gain`` bytes in addition to the size of the
manifests that must be rewritten.

Chunks are identified by their position in the pack, not by their name: a chunk stored twice in a pack counts twice. The
header, index and trailer of a pack count neither as live nor as dead, so a newly written pack is never sparse.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from threefold.storage.vault.manifest import Manifest
from threefold.storage.vault.pack import FRAME_BYTES, RECORD_BYTES, pack_key

MIB: Final = 2**20


@dataclass(frozen=True, slots=True)
class Thresholds:
    """Limits from [retention] in the settings. ``below`` 0 disables repacking. Byte counts are for one store."""

    below: float = 0.5
    min_gain: int = 64 * MIB
    max_copied: int = 16 * 1024 * MIB


@dataclass(frozen=True, slots=True)
class Sparse:
    """A sparse pack with its ``live`` and ``dead`` bytes, without header, index and trailer."""

    pack: str
    live: int
    dead: int


@dataclass(frozen=True, slots=True)
class RepackPlan:
    """The ``packs`` to repack and the ``snapshots`` whose manifests reference them. Byte counts are for one store."""

    packs: tuple[Sparse, ...] = ()
    snapshots: tuple[str, ...] = ()
    copied: int = 0
    won: int = 0


def plan_repack(
    manifests: Mapping[str, Manifest],
    sizes: Mapping[str, int],
    pinned: Collection[str],
    manifest_bytes: Mapping[str, int],
    thresholds: Thresholds,
) -> RepackPlan:
    """Choose the packs to repack, the sparsest first. The plan is empty if it would free too little.

    ``manifests`` holds the latest revision of each kept snapshot, and ``manifest_bytes`` the sizes of these objects.
    ``sizes`` holds the sizes of packs that have the same size on all stores. ``pinned`` names the packs that other kept
    manifests also reference, so that repacking them would free nothing.
    """
    live: dict[str, dict[int, int]] = {}  # pack → offset → bytes
    for manifest in manifests.values():
        for place in manifest.places:
            live.setdefault(place.pack, {})[place.offset] = place.stored + RECORD_BYTES
    sparse = []
    for pack, chunks in live.items():
        size = sizes.get(pack_key(pack))
        if size is None or pack in pinned:
            continue
        alive = sum(chunks.values())
        dead = size - FRAME_BYTES - alive
        if dead > 0 and alive < thresholds.below * (alive + dead):
            sparse.append(Sparse(pack, alive, dead))
    chosen: list[Sparse] = []
    copied = 0
    for each in sorted(sparse, key=lambda one: (one.live / (one.live + one.dead), one.pack)):
        if copied + each.live <= thresholds.max_copied:
            chosen.append(each)
            copied += each.live
    names = {each.pack for each in chosen}
    snapshots = tuple(sorted(name for name, manifest in manifests.items() if not names.isdisjoint(manifest.packs())))
    won = sum(each.dead for each in chosen)
    if not chosen or won < thresholds.min_gain + sum(manifest_bytes[name] for name in snapshots):
        return RepackPlan()
    return RepackPlan(tuple(chosen), snapshots, copied, won)
