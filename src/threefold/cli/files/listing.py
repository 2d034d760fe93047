"""The three views of `threefold files list`: the sets, a folder, and one file's versions. Each gives JSON and text."""

from __future__ import annotations

import shlex
import stat
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from rich.console import RenderableType
from rich.markup import escape
from rich.segment import Segment, Segments

from threefold.cli.shared.words import moment, table
from threefold.engine.recover.destination import shown_path
from threefold.kernel.words import plural, sentence, size
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Why
from threefold.storage.files.version import Kind, Version, shown
from threefold.storage.quorum.parts import part_of, timeline_of

View = tuple[dict[str, Any], list[RenderableType]]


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
class _Entry:
    """A line of a folder's list. A folder has the sum of its files, and the newest time."""

    path: str
    kind: str
    deleted: bool
    changed: datetime
    bytes: int = 0
    files: int = 0


class _Lines(Segments):
    """Text that is printed as it is. A table would cut long names, and take minutes for a large folder."""

    soft_wrap = True


def full_name(name: str, path: bytes) -> str:
    return f"{name}/{shown(path)}" if path else name


def exact(version: Version) -> str:
    """The version's time, rounded up to the millisecond, so that ``--at`` with it selects the version."""
    return f"{version.changed.astimezone(UTC) + timedelta(microseconds=999):%Y-%m-%d %H:%M:%S.%f}"[:-3] + " UTC"


def _walk(catalogue: Catalogue, path: bytes, at: datetime | None) -> Iterator[tuple[Version, datetime | None]]:
    """The last content of each path, with the time of its deletion if it is deleted."""
    for version, why in catalogue.select(catalogue.moment_at(at), path, deleted=True):
        if why is Why.DELETED:
            history = catalogue.versions(version.path)
            yield version, next((each for each in history[history.index(version) :] if not each.kind), version).changed
        else:
            yield version, None


def summary(catalogue: Catalogue, at: datetime | None) -> SetSummary:
    found = SetSummary(
        catalogue.stores.name, catalogue.source, incomplete=catalogue.incomplete(catalogue.moment_at(at))
    )
    for version, deleted in _walk(catalogue, b"", at):
        found.changed = max(filter(None, (found.changed, deleted or version.changed)))
        if version.kind is Kind.FILE and deleted:
            found.deleted_files += 1
        elif version.kind is Kind.FILE:
            found.files += 1
            found.bytes += version.size
    return found


def sets(found: Sequence[SetSummary]) -> View:
    facts = {"sets": list(map(asdict, found))}
    if not found:
        return facts, ["No files are protected. Add \\[\\[files]] to the settings, and start `threefold files run`."]
    rows = table("set", "files", "size", "deleted", "last change", "path", title="Files", spare=("path", "deleted"))
    for each in found:
        figures = f"{each.files:,}", size(each.bytes), f"{each.deleted_files:,}"
        rows.add_row(each.name, *figures, moment(each.changed) if each.changed else "", escape(shown_path(each.path)))
    warnings = [f"[yellow]{escape(sentence(each.incomplete))}[/]" for each in found if each.incomplete]
    return facts, [rows, *warnings, f"To look inside:  threefold files list {found[0].name}"]


def folder(catalogue: Catalogue, path: bytes, at: datetime | None, *, only_deleted: bool) -> View:
    """The entries of a folder; with ``only_deleted``, the deleted files at any depth."""
    entries: dict[bytes, _Entry] = {}
    for version, deleted in _walk(catalogue, path, at):
        inner = version.path[len(path) :].lstrip(b"/")
        if not inner or (only_deleted and (not deleted or version.kind is Kind.FOLDER)):
            continue
        name, changed = inner if only_deleted else inner.partition(b"/")[0], deleted or version.changed
        kind = version.kind if name == inner else Kind.FOLDER
        entry = entries.setdefault(name, _Entry(shown(name), kind.name.lower(), bool(deleted), changed))
        entry.changed = max(entry.changed, changed)
        if version.kind is Kind.FILE and entry.deleted == bool(deleted):
            entry.files += 1
            entry.bytes += version.size
    facts, where = {"entries": list(map(asdict, entries.values()))}, escape(full_name(catalogue.stores.name, path))
    if not entries:
        return facts, [f"{where} has no deleted files." if only_deleted else f"{where} is empty."]
    deleted_count = sum(each.deleted for each in entries.values())
    total = plural(len(entries), "entry", "entries") + (f", {deleted_count:,} deleted" if deleted_count else "")
    return facts, [_Lines([Segment("".join(map(_line, entries.values())))]), f"{where}: {total}."]


def _line(entry: _Entry) -> str:
    name = entry.path + {"folder": "/", "link": " (link)"}.get(entry.kind, "")
    return f"{moment(entry.changed)}  {size(entry.bytes):>8}  {'deleted' if entry.deleted else '':7}  {name}\n"


def versions(catalogue: Catalogue, path: bytes, at: datetime | None) -> View:
    """All versions, also those of abandoned histories. The one that a restore for ``at`` gives is marked."""
    history, name = catalogue.versions(path), full_name(catalogue.stores.name, path)
    chosen = next(catalogue.select(catalogue.moment_at(at), path, deleted=True)).version
    rows = table("", "changed", "size", "mode", "owner", "timeline", spare=("mode", "owner"))
    for each in history:
        owner = escape(f"{shown(each.user) or each.uid}:{shown(each.group) or each.gid}")
        content = size(each.size) if each.kind is Kind.FILE else each.kind.name.lower()
        details = (f"{stat.S_IMODE(each.mode):04o}", owner) if each.kind else ("", "")
        rows.add_row("*" if each == chosen else "", exact(each), content, *details, str(timeline_of(each.line)))
    command = f"threefold files restore {shlex.quote(name)} --into DIR --at '{exact(chosen)}'"
    facts = [{**_version_facts(each), "chosen": each == chosen} for each in history]
    return {"versions": facts}, [
        f"[bold]{escape(name)}[/]",
        rows,
        f"To restore the version with *:\n  {escape(command)}",
    ]


def _version_facts(version: Version) -> dict[str, Any]:
    return {
        "changed": version.changed,
        "kind": version.kind.name.lower(),
        "bytes": version.size,
        "mode": f"{stat.S_IMODE(version.mode):04o}",
        "user": shown(version.user),
        "uid": version.uid,
        "group": shown(version.group),
        "gid": version.gid,
        "target": shown(version.target) if version.kind is Kind.LINK else None,
        "part": part_of(version.line),
        "timeline": timeline_of(version.line),
    }
