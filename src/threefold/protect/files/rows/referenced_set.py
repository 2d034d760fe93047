"""A set of files with its reference query, as a drill and an undo get it from the settings."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from threefold.protect.applications.database_pattern import includes
from threefold.protect.applications.known_applications import may_lack_files
from threefold.protect.applications.settings_folders import holds_settings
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
    lacking: Path | None = None  # where a recovery on this machine lists the files that rows lacked

    @property
    def name(self) -> str:
        """Return the name of the set of files, under which the stores keep it."""
        return self.stores.name

    def needs_query(self, content: Path | None = None) -> bool:
        """Decide whether rows can refer to its files. None do to a single file, or to settings, keys or code. Blocks.

        ``content`` has the files, if they are elsewhere than at the set's first path.
        """
        if may_lack_files([self.name]):
            return False
        if not self.paths:  # a bucket
            return True
        return not (os.path.isfile(content or self.paths[0]) or holds_settings(self.paths[0], content))  # noqa: PTH113

    def belongs_to(self, database: str) -> bool:
        """Decide whether the set's `database` names this database, itself or by a pattern."""
        return includes(self.database, database, self.without)
