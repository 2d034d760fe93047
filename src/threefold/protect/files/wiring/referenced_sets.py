"""Builds the sets of files for a drill, an undo and a restore in place."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from threefold.kernel.errors import NotFound
from threefold.protect.components import Components, active_site_reader
from threefold.protect.files.restoring.in_place import live_root
from threefold.protect.files.rows.lacking_files import lacking_file
from threefold.protect.files.rows.referenced_set import ReferencedSet
from threefold.protect.files.wiring.files_rows import other_databases
from threefold.settings.file_paths import files_folder, marker_of, path_at
from threefold.settings.sections.files_section import FileSet
from threefold.settings.sections.sections import Settings, Site
from threefold.storage.files.file_version import Kind, Version, shown
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.stores.store import ObjectStore


def referenced_sets(parts: Components, sites: Sequence[Site]) -> tuple[ReferencedSet, ...]:
    """Each set with its paths at ``sites``. Raises BadInput."""
    found = []
    for each in parts.settings.files:
        paths = [path_at(parts.settings, site, each) for site in sites]
        stores = SetStores(parts.stores, parts.keyring, parts.clock, each.name)
        local = () if each.is_bucket else tuple(map(Path, dict.fromkeys(paths)))
        is_copy = _is_copy_here(parts.settings, each, paths[0])
        without = other_databases(each, parts.settings)
        lacking = lacking_file(parts.settings.folder, parts.settings.system.name, each.name)
        query = each.database, each.references
        found.append(ReferencedSet(stores, paths[0], local, *query, is_copy, each.follow, without, lacking))
    return tuple(found)


async def live_sets(parts: Components) -> tuple[ReferencedSet, ...]:
    """Each set with its path at the active site."""
    if not parts.settings.files:
        return ()
    active = await active_site_reader(parts)()
    first, second = parts.settings.sites()
    return referenced_sets(parts, [second if active.site == second.name else first])


async def live_root_of(parts: Components, name: str, version: Version) -> Path:
    """Where the application has the set of this version, on this machine. Raises BadInput, NotFound."""
    for each in await live_sets(parts):
        if each.name == name:
            return live_root(each, is_file=not version.path and version.kind is not Kind.FOLDER)
    raise NotFound(f"the settings have no set {name}", hint="restore a copy with --into")


async def require_set(parts: Components, stores: Mapping[str, ObjectStore], name: str) -> None:
    """Check that the stores or the settings have a set of files with this name. Raises NotFound."""
    if name not in (names := sorted({*await stored_sets(stores), *(each.name for each in parts.settings.files)})):
        hint = f"the sets are {', '.join(names)}" if names else "no files are protected: add [[files]] to the settings"
        raise NotFound(f"set {shown(os.fsencode(name))} not found", hint=hint)


def _is_copy_here(settings: Settings, files: FileSet, path: str) -> bool:
    """Decide whether ``path`` on this machine is a standby site's copy of the set.

    The path alone does not tell: both sites can use one path, each on its own machine.
    """
    sites = (each for each in settings.sites() if each.data_dir and path_at(settings, each, files) == path)
    return files.is_copied and any(os.path.lexists(marker_of(files_folder(each), files.name)) for each in sites)
