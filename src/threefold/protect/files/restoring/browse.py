"""Reads a set's catalogue as people see it: its figures, a folder's entries, and one path. It sends no request."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.parsing.time_text import iso, read_moment
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import NO_LIMIT, Chosen, Why
from threefold.storage.files.file_version import Kind, Version, below, shown, sort_key, time_of


@dataclass(slots=True)
class SetSummary:
    """The figures of one set at a moment, for a list of sets. ``incomplete`` says why files may be missing."""

    name: str
    path: str
    files: int = 0
    bytes: int = 0
    deleted_files: int = 0
    changed: datetime | None = None
    incomplete: str = ""


@dataclass(slots=True)
class BrowsedEntry:
    """A line of a folder's list. A folder has the sum of its files, and the newest time."""

    path: bytes  # in the set
    name: str  # in the listed folder
    kind: Kind
    deleted: bool
    changed: datetime
    size: int = 0
    files: int = 0
    counted: bool = True  # False: the folder has more than these figures say


def full_name(name: str, path: bytes) -> str:
    """Return a path as users write it: the set's name, followed by the path in the set, such as ``uploads/a/b``."""
    return f"{name}/{shown(path)}" if path else name


def milliseconds(at: datetime) -> str:
    """Write a time for ``--at``. It is rounded up to the millisecond, so that a version's time selects the version."""
    return f"{at.astimezone(UTC) + timedelta(microseconds=999):%Y-%m-%d %H:%M:%S.%f}"[:-3] + " UTC"


def known_at(catalogue: Catalogue, version: Version) -> datetime:
    """Return the time at which the agent learned of a version.

    That is the time of the change, or the end of the period in which it happened while no agent was watching.
    """
    period = catalogue.unseen_period(version)
    return time_of(period.until_us) if period else version.changed


def changed_after(catalogue: Catalogue, version: Version) -> datetime | None:
    """Return the earliest time at which a version can have changed while the agent was down.

    That interval ends with `known_at`. Returns None for any other version, and if the start is unknown.
    """
    period = catalogue.unseen_period(version)
    return time_of(period.since_us) if period and period.since_us else None


def selecting_time(catalogue: Catalogue, version: Version) -> str:
    """Return the value of ``--at`` with which a restore gives this version, or "" as in an abandoned history."""
    at = milliseconds(known_at(catalogue, version))
    chosen = next(catalogue.select(catalogue.moment_at(read_moment(at)), version.path), None)
    return at if chosen and chosen.version == version else ""


def version_with_id(catalogue: Catalogue, path: bytes, version_id: str) -> Chosen:
    """Find the version of a file or a link that has this `Version.id`, in any history.

    Raises NotFound if there is none, and BadInput if the id selects a folder or a deletion.
    """
    where = full_name(catalogue.stores.name, path)
    found = next((each for each in catalogue.versions(path) if each.id == version_id.lower()), None)
    hint = f"`threefold files list {shlex.quote(where)}` shows the versions of a file"
    if found is None:
        raise NotFound(f"version {shown(os.fsencode(version_id))} of {where} not found", hint=hint)
    if found.kind not in {Kind.FILE, Kind.LINK}:
        raise BadInput(f"version {found.id} of {where} is a {'folder' if found.kind else 'deletion'}", hint=hint)
    return Chosen(found, Why.CURRENT)


def _walk(
    catalogue: Catalogue, path: bytes, at: datetime | None, start: bytes = b""
) -> Iterator[tuple[Version, datetime | None]]:
    """Yield the last content up to ``at`` of each path at and below ``path``, with the time of its deletion or None.

    Times are as in `known_at`. ``start`` is the sort key at which the walk begins.
    """
    for version, why in catalogue.select(catalogue.moment_at(at), path, deleted=True, start=start):
        if why is Why.DELETED:
            history = catalogue.versions(version.path)
            deletion = next((each for each in history[history.index(version) :] if not each.kind), version)
            yield version, known_at(catalogue, deletion)
        elif period := catalogue.unseen_period(version):
            yield version._replace(changed_us=period.until_us), None
        else:
            yield version, None


def summary(catalogue: Catalogue, at: datetime | None, max_paths: int = NO_LIMIT) -> tuple[SetSummary, bool]:
    """Count a set's files, bytes and deleted files at a time, or in its newest state if ``at`` is None.

    Returns the figures, and whether they cover the whole set: the count stops after ``max_paths``.
    """
    found = SetSummary(
        catalogue.stores.name, catalogue.source, incomplete=catalogue.incomplete(catalogue.moment_at(at))
    )
    for number, (version, deleted) in enumerate(_walk(catalogue, b"", at)):
        if number >= max_paths:
            return found, False
        found.changed = max(filter(None, (found.changed, deleted or version.changed)))
        if version.kind is Kind.FILE and deleted:
            found.deleted_files += 1
        elif version.kind is Kind.FILE:
            found.files += 1
            found.bytes += version.size
    return found, True


def entries(
    catalogue: Catalogue, path: bytes, at: datetime | None, *, start: bytes = b"", max_paths: int = NO_LIMIT
) -> Iterator[BrowsedEntry]:
    """Yield the lines of a folder's list at a time, from the path ``start`` on, including the deleted entries.

    At most ``max_paths`` are read of each subfolder to sum up its files.
    """
    prefix, entry, read = path + b"/" if path else b"", None, 0
    walk = _walk(catalogue, path, at, sort_key(start))
    while found := next(walk, None):
        version, deleted = found
        if version.path == path:
            continue
        name = version.path.removeprefix(prefix).partition(b"/")[0]
        if entry is None or entry.path != prefix + name:
            if entry:
                yield entry
            kind = version.kind if version.path == prefix + name else Kind.FOLDER
            entry, read = BrowsedEntry(prefix + name, shown(name), kind, bool(deleted), deleted or version.changed), 0
        if (read := read + 1) > max_paths:
            entry.counted, walk = False, _walk(catalogue, path, at, below(entry.path)[1])
        else:
            _add(entry, version, deleted)
    if entry:
        yield entry


def deleted_entries(
    catalogue: Catalogue, path: bytes, at: datetime | None, *, start: bytes = b""
) -> Iterator[BrowsedEntry]:
    """Yield the deleted files below a folder, at any depth, from the path ``start`` on."""
    for version, deleted in _walk(catalogue, path, at, sort_key(start)):
        if deleted and version.kind is not Kind.FOLDER and version.path != path:
            entry = BrowsedEntry(
                version.path, shown(version.path[len(path) :].lstrip(b"/")), version.kind, True, deleted
            )
            _add(entry, version, deleted)
            yield entry


def _add(entry: BrowsedEntry, version: Version, deleted: datetime | None) -> None:
    """Add a version at or below a list's entry to the entry's figures and newest time.

    An existing folder counts only its existing files, and a deleted folder its deleted ones.
    """
    entry.changed = max(entry.changed, deleted or version.changed)
    if version.kind is Kind.FILE and entry.deleted == bool(deleted):
        entry.files += 1
        entry.size += version.size


def stored_path(catalogue: Catalogue, path: bytes) -> bytes:
    """Translate a path that a user has written with the escapes of `shown` into the bytes that are stored.

    A stored name that really contains these characters comes first. A path without a match is returned unchanged.
    """
    if b"\\" not in path or catalogue.versions(path):
        return path
    plain, depth = path.partition(b"\\")[0].rpartition(b"/")[0], path.count(b"/") + 1
    stored = (b"/".join(key.split(b"\0")[:depth]) for key, _ in catalogue.table.walk(plain))
    return next((each for each in stored if shown(each) == shown(path)), path)


def first(catalogue: Catalogue, path: bytes, at: datetime | None) -> Chosen:
    """Return the version of a path at a time, or else that of the first entry below it, deleted or not.

    Raises NotFound, with a hint, if the set has neither.
    """
    if found := next(catalogue.select(catalogue.moment_at(at), path, deleted=True), None):
        return found
    name, later = catalogue.stores.name, catalogue.versions(path)
    where = full_name(name, path)
    if later and at:
        hint = f"its first version is from {milliseconds(known_at(catalogue, later[0]))}"
        raise NotFound(f"{where} not found at {iso(at)}", hint=hint)
    folder = full_name(name, path.rpartition(b"/")[0])
    hint = catalogue.incomplete(catalogue.moment_at(at)) or f"`threefold files list {folder}` shows that folder"
    raise NotFound(f"{where} not found", hint=hint)


def is_folder(found: Chosen, path: bytes) -> bool:
    """Decide whether a path is a folder, from ``found``, the result of `first` for that path."""
    return found.version.path != path or found.version.kind is Kind.FOLDER
