"""The versions of an object in a bucket, as versions.py lists them. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, slots=True)
class Version:
    """One version of an object, or a delete marker. ``at`` is when it was written, by the store's clock."""

    key: str
    id: str
    at: datetime
    size: int = 0
    is_marker: bool = False
    is_current: bool = False


# The versions of one key, the oldest first. The last one is the current one.
History = tuple[Version, ...]
