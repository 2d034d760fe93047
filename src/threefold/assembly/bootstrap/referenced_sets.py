"""Builds the sets of files for a drill and an undo."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from threefold.assembly.bootstrap.components import Components
from threefold.assembly.bootstrap.file_paths import path_at
from threefold.assembly.settings.sections import Site
from threefold.engine.files.referenced_set import ReferencedSet
from threefold.storage.files.set_stores import SetStores


def referenced_sets(parts: Components, sites: Sequence[Site]) -> tuple[ReferencedSet, ...]:
    """Each set with its paths at ``sites``. Raises BadInput."""
    found = []
    for each in parts.settings.files:
        paths = [path_at(parts.settings, site, each) for site in sites]
        stores = SetStores(parts.stores, parts.keyring, parts.clock, each.name)
        local = () if each.is_bucket else tuple(map(Path, dict.fromkeys(paths)))
        found.append(ReferencedSet(stores, paths[0], local, each.database, each.references))
    return tuple(found)
