"""Revisions: further manifests of a snapshot, for the same chunks in other packs. Pure.

A manifest contains the location of every chunk, and is never overwritten. So when a repack moves chunks
(upkeep/prune/repack.py), it writes another manifest: with the same summary, files and chunk names, new locations, and a
new id.

    snapshots/20261130T023000Z-9f86d081                   the original
    snapshots/20261130T023000Z-9f86d081.0001-60303ae2     its first revision

The part before the dot identifies the snapshot permanently. After it come the revision's number and eight random
digits, so that two simultaneous repacks write two different objects.

Each revision is a complete manifest, valid as long as its packs exist. A program version without support for revisions
can use it like any other snapshot. Prune deletes an earlier revision on each store before it deletes a pack that only
this revision uses (upkeep/prune/reachability.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

_DOT: Final = "."
_RANDOM_DIGITS: Final = 8


def original(snapshot: str) -> str:
    """Return the permanent id of a snapshot, given its own id or the id of one of its revisions."""
    return snapshot.partition(_DOT)[0]


def revised_id(snapshot: str, random_hex: str) -> str:
    """Return an id for the revision that follows ``snapshot``. It sorts after the ids of the earlier revisions.

    ``random_hex`` must have at least 8 new random digits.
    """
    taken, _, revision = snapshot.partition(_DOT)
    number = int(revision.partition("-")[0] or 0) + 1
    return f"{taken}{_DOT}{number:04d}-{random_hex[:_RANDOM_DIGITS]}"


def by_original(snapshots: Iterable[str]) -> Mapping[str, list[str]]:
    """Group the ids of manifests by the id of their original snapshot, with the newest revision last."""
    found: dict[str, list[str]] = {}
    for snapshot in sorted(snapshots):
        found.setdefault(original(snapshot), []).append(snapshot)
    return found
