"""Builds the sets of files for a drill and an undo."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from threefold.assembly.bootstrap.components import Components
from threefold.assembly.bootstrap.file_paths import files_folder, path_at
from threefold.assembly.settings.files import FileSet
from threefold.assembly.settings.sections import Settings, Site
from threefold.engine.files.referenced_set import ReferencedSet
from threefold.engine.standby.files_copy import marker_of
from threefold.storage.files.set_stores import SetStores


def referenced_sets(parts: Components, sites: Sequence[Site]) -> tuple[ReferencedSet, ...]:
    """Each set with its paths at ``sites``. Raises BadInput."""
    found = []
    for each in parts.settings.files:
        paths = [path_at(parts.settings, site, each) for site in sites]
        stores = SetStores(parts.stores, parts.keyring, parts.clock, each.name)
        local = () if each.is_bucket else tuple(map(Path, dict.fromkeys(paths)))
        is_copy = _is_copy_here(parts.settings, each, paths[0])
        found.append(ReferencedSet(stores, paths[0], local, each.database, each.references, is_copy))
    return tuple(found)


def _is_copy_here(settings: Settings, files: FileSet, path: str) -> bool:
    """Both sites can use one path, each on its own machine."""
    sites = (each for each in settings.sites() if each.data_dir and path_at(settings, each, files) == path)
    return files.is_copied and any(os.path.lexists(marker_of(files_folder(each), files.name)) for each in sites)
