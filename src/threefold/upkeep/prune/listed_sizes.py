"""Reads the sizes of objects from a survey's listings, for prune's report and its plan of a repack."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from threefold.storage.vault.manifest import snapshot_key
from threefold.upkeep.prune.reachability import Survey


def manifest_bytes(survey: Survey, names: Iterable[str]) -> dict[str, int]:
    """Return the size of each named snapshot's manifest: the largest that a store lists."""
    return {name: max(survey.listed["snapshots"][snapshot_key(name)].values()) for name in names}


def uniform_sizes(survey: Survey) -> dict[str, int]:
    """Return the sizes of the packs whose listed copies all have the same size."""
    found = {key: set(sizes.values()) for key, sizes in survey.listed["packs"].items()}
    return {key: sizes.pop() for key, sizes in found.items() if len(sizes) == 1}


def total_bytes(survey: Survey, keys: Sequence[str]) -> int:
    """Add up the listed sizes of these objects over all stores."""
    return sum(sum(survey.listed[key.partition("/")[0]].get(key, {}).values()) for key in keys)
