"""A set of files with its reference query, as a drill and an undo get it from the settings."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from threefold.storage.files.set_stores import SetStores


@dataclass(frozen=True, slots=True)
class ReferencedSet:
    """``source``: its path or its bucket's URL. ``paths``: where production may have it; none for a bucket."""

    stores: SetStores
    source: str
    paths: tuple[Path, ...]
    database: str | None = None
    references: str | None = None
    is_copy_here: bool = False  # at the first path, this machine has a standby's copy
    follow: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return self.stores.name
