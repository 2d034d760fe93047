"""Reads a set's catalogue as people see it: its figures, a folder's entries, and one path. It sends no request."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.time_text import iso, read_moment
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import NO_LIMIT, Chosen, Why
from threefold.storage.files.version import Kind, Version, below, shown, sort_key, time_of


@dataclass(slots=True)
class SetSummary:
    """``incomplete``: why files may be missing."""

    name: str
    path: str
    files: int = 0
    bytes: int = 0
    deleted_files: int = 0
    changed: datetime | None = None
    incomplete: str = ""


@dataclass(slots=True)
class Entry:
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
    return f"{name}/{shown(path)}" if path else name


def milliseconds(at: datetime) -> str:
    """Write a time for ``--at``. It is rounded up to the millisecond, so that a version's time selects the version."""
    return f"{at.astimezone(UTC) + timedelta(microseconds=999):%Y-%m-%d %H:%M:%S.%f}"[:-3] + " UTC"


def known_at(catalogue: Catalogue, version: Version) -> datetime:
    """When the agent learned of a version. The time of the change itself is unknown if no agent was watching."""
    period = catalogue.unseen_period(version)
    return time_of(period.until_us) if period else version.changed


def changed_after(catalogue: Catalogue, version: Version) -> datetime | None:
    """The start of the interval of a version that changed while the agent was down. It ends with `known_at`."""
    period = catalogue.unseen_period(version)
    return time_of(period.since_us) if period and period.since_us else None


def selecting_time(catalogue: Catalogue, version: Version) -> str:
    """The time with which a restore gives this version. Empty if there is none, as in an abandoned history."""
    at = milliseconds(known_at(catalogue, version))
    chosen = next(catalogue.select(catalogue.moment_at(read_moment(at)), version.path), None)
    return at if chosen and chosen.version == version else ""


def version_with_id(catalogue: Catalogue, path: bytes, version_id: str) -> Chosen:
    """The version of a file or a link that `Version.id` selects, in any history. Raises NotFound, BadInput."""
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
    """The last content of each path, dated as in `known_at`, with the time of its deletion if it is deleted."""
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
    """The figures, and whether they cover the whole set."""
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
) -> Iterator[Entry]:
    """The entries of a folder from the path ``start`` on. At most ``max_paths`` are read of each subfolder."""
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
            entry, read = Entry(prefix + name, shown(name), kind, bool(deleted), deleted or version.changed), 0
        if (read := read + 1) > max_paths:
            entry.counted, walk = False, _walk(catalogue, path, at, below(entry.path)[1])
        else:
            _add(entry, version, deleted)
    if entry:
        yield entry


def deleted_entries(catalogue: Catalogue, path: bytes, at: datetime | None, *, start: bytes = b"") -> Iterator[Entry]:
    """The deleted files below a folder, at any depth, from the path ``start`` on."""
    for version, deleted in _walk(catalogue, path, at, sort_key(start)):
        if deleted and version.kind is not Kind.FOLDER and version.path != path:
            entry = Entry(version.path, shown(version.path[len(path) :].lstrip(b"/")), version.kind, True, deleted)
            _add(entry, version, deleted)
            yield entry


def _add(entry: Entry, version: Version, deleted: datetime | None) -> None:
    entry.changed = max(entry.changed, deleted or version.changed)
    if version.kind is Kind.FILE and entry.deleted == bool(deleted):
        entry.files += 1
        entry.size += version.size


def stored_path(catalogue: Catalogue, path: bytes) -> bytes:
    """A path that is written with the escapes of `shown`, as it is stored. A name with these characters comes first."""
    if b"\\" not in path or catalogue.versions(path):
        return path
    plain, depth = path.partition(b"\\")[0].rpartition(b"/")[0], path.count(b"/") + 1
    stored = (b"/".join(key.split(b"\0")[:depth]) for key, _ in catalogue.table.walk(plain))
    return next((each for each in stored if shown(each) == shown(path)), path)


def first(catalogue: Catalogue, path: bytes, at: datetime | None) -> Chosen:
    """The path itself, or the first entry below it, deleted or not. Raises NotFound."""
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
    """``found``: the result of `first` for the path."""
    return found.version.path != path or found.version.kind is Kind.FOLDER
