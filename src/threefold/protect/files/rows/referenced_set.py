"""A set of files with its reference query, as a drill and an undo get it from the settings."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from threefold.protect.applications.database_pattern import includes
from threefold.protect.applications.known_applications import may_lack_files
from threefold.storage.files.set_stores import SetStores


@dataclass(frozen=True, slots=True)
class ReferencedSet:
    """A set together with the query ``references``, which names the files that the rows of ``database`` refer to.

    ``source`` is its path or its bucket's URL. ``paths`` says where production may have it, and is empty for a bucket.
    """

    stores: SetStores
    source: str
    paths: tuple[Path, ...]
    database: str | None = None
    references: str | None = None
    is_copy_here: bool = False  # at the first path, this machine has a standby's copy
    follow: tuple[str, ...] = ()
    without: tuple[str, ...] = ()  # the databases that a pattern in ``database`` does not stand for

    @property
    def name(self) -> str:
        """Return the name of the set of files, under which the stores keep it."""
        return self.stores.name

    @property
    def may_have_rows(self) -> bool:
        """Return whether rows can refer to its files. None do to the keys or the code of a known application."""
        return not may_lack_files([self.name])

    def belongs_to(self, database: str) -> bool:
        """Decide whether the set's `database` names this database, itself or by a pattern."""
        return includes(self.database, database, self.without)
