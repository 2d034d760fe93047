"""Decides which puts may use the reserve of a full disk (``--min-free``). Pure.

`threefold prune` has to write before it may delete. Only its objects may use the reserve, so the log cannot use it up.
"""

from __future__ import annotations

import re
from typing import Final

_MARK_OR_INTENT: Final = re.compile(r"(^|/)prune/\d{8}T[^/]+$")
# Old versions of files become unneeded only by a new manifest, which has a claim and packs of its own.
_FILES_MANIFEST: Final = re.compile(r"(^|/)files/((claims|manifests)/[^/]+/|packs/[^/]+/m)[^/]+$")


def usable_reserve(key: str, reserve_bytes: int) -> int:
    """Return how many bytes of the reserve a put of ``key`` may use. A manifest leaves half of it for the marks."""
    if is_mark(key):
        return reserve_bytes
    return reserve_bytes // 2 if _FILES_MANIFEST.search(key) else 0


def is_mark(key: str) -> bool:
    """Decide whether ``key`` is a mark or a delete intent of a prune (vault/delete_intents.py), under any prefix."""
    return _MARK_OR_INTENT.search(key) is not None
