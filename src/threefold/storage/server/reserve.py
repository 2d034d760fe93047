"""Decides which puts may use the reserve of a full disk (``--min-free``). Pure.

`threefold prune` has to write before it may delete. Only its objects may use the reserve, so the log cannot use it up.
"""

from __future__ import annotations

import re
from typing import Final

_MARK_OR_INTENT: Final = re.compile(r"(^|/)prune/\d{8}T[^/]+$")
# Old versions of files become unneeded only by a new manifest, which has a claim and packs of its own.
_FILES_MANIFEST: Final = re.compile(r"(^|/)files/((claims|manifests)/[^/]+/|packs/[^/]+/m)[^/]+$")
_REPACKED: Final = re.compile(r"(^|/)(packs/[^/]+-r|snapshots/[^/]+\.\d{4}-[0-9a-f]{8})$")  # upkeep/prune/repack.py


def usable_reserve(key: str, reserve_bytes: int) -> int:
    """Return how many bytes of the reserve a put of ``key`` may use."""
    if is_mark(key):
        return reserve_bytes
    is_rewritten = _FILES_MANIFEST.search(key) or _REPACKED.search(key)
    return reserve_for_rewrites(reserve_bytes) if is_rewritten else 0


def reserve_for_rewrites(reserve_bytes: int) -> int:
    """Return the part of the reserve for a prune's new packs and manifests. The rest stays for marks and deletes."""
    return reserve_bytes // 2


def is_mark(key: str) -> bool:
    """Decide whether ``key`` is a mark or a delete intent of a prune (vault/delete_intents.py), under any prefix."""
    return _MARK_OR_INTENT.search(key) is not None
