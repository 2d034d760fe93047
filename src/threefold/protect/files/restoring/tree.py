"""Completes a choice of paths to a tree. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from threefold.storage.files.version import sort_key


def with_parents(paths: Iterable[bytes]) -> list[bytes]:
    """Return the paths together with all folders above them and the root, in tree order."""
    found = {b""}
    for path in paths:
        above = path
        while above not in found:
            found.add(above)
            above = above.rpartition(b"/")[0]
    return sorted(found, key=sort_key)
