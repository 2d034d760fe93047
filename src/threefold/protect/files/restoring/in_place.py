"""What a restore into production's own folder needs: that folder, and the versions of the folders above a path."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime
from pathlib import Path

from threefold.kernel.errors import BadInput, NotFound
from threefold.protect.files.rows.referenced_set import ReferencedSet
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Chosen, Moment, Why
from threefold.storage.files.file_version import Kind, Version, sort_key


def live_root(files: ReferencedSet, *, is_file: bool = False) -> Path:
    """Return the path at which the application has the set on this machine, for a restore in place.

    ``is_file`` says that the set is one file. Raises BadInput for a bucket, and NotFound if the folder is not here, or
    is only a standby's copy.
    """
    if not files.paths:
        raise BadInput("the set is in a bucket", hint="get the files with `threefold files restore`, and upload them")
    root = files.paths[0]
    if not os.path.isdir(folder := root.parent if is_file else root):  # noqa: PTH112 - it never raises
        raise NotFound(f"this user finds no folder {folder} here", hint="run the command where the files are")
    if files.is_copy_here:
        raise NotFound(f"{root} on this machine is the standby's copy", hint="run the command at the active site")
    return root


def version_at(catalogue: Catalogue, moment: Moment, path: bytes) -> Version | None:
    """Return a path's version at the moment, its last one if it was deleted before, or None if it has neither."""
    first = next(catalogue.select(moment, under=path, deleted=True), None)
    return first.version if first and first.version.path == path else None


def stored_as_folders(catalogue: Catalogue, moment: Moment, links: Collection[bytes]) -> frozenset[bytes]:
    """Return those of the followed ``links`` that the moment has as folders, so that a restore may write through them.

    A restore must leave the targets of the other links alone.
    """
    found = (next(catalogue.select(moment, under=link), None) for link in links)
    return frozenset(links) & {each.version.path for each in found if each and each.version.kind is Kind.FOLDER}


def with_folders(catalogue: Catalogue, moment: Moment, versions: Mapping[bytes, Version]) -> Iterator[Chosen]:
    """Yield the given versions together with the moment's versions of the folders above them, in tree order.

    So a folder that was deleted with its files gets its owner and mode back.
    """
    for path in with_parents(versions):
        version = versions.get(path) or version_at(catalogue, moment, path)
        if version and (path in versions or version.kind is Kind.FOLDER):
            yield Chosen(version, Why.CURRENT)


def folders_above(catalogue: Catalogue, at: datetime | None, path: bytes) -> list[Chosen]:
    """Return the stored versions of the folders above a path at a time, from the set's root down."""
    found = (version_at(catalogue, catalogue.moment_at(at), each) for each in with_parents([path])[:-1])
    return [Chosen(each, Why.CURRENT) for each in found if each and each.kind is Kind.FOLDER]


def with_parents(paths: Iterable[bytes]) -> list[bytes]:
    """Return the paths together with all folders above them and the root, in tree order."""
    found = {b""}
    for path in paths:
        above = path
        while above not in found:
            found.add(above)
            above = above.rpartition(b"/")[0]
    return sorted(found, key=sort_key)
