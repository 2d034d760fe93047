"""The three views of `threefold files list`: the sets, a folder, and one file's versions. Each gives JSON and text."""

from __future__ import annotations

import shlex
import stat
from collections.abc import Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Any

from rich.console import RenderableType
from rich.markup import escape
from rich.segment import Segment, Segments
from rich.style import Style

from threefold.cli.shared.words import moment, table
from threefold.kernel.output.words import plural, sentence, shown_path, size
from threefold.protect.files.restoring import browse
from threefold.protect.files.restoring.browse import Entry, SetSummary, full_name, milliseconds
from threefold.storage.files import attributes
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.version import Kind, Version, shown
from threefold.storage.quorum.parts import part_of, timeline_of

View = tuple[dict[str, Any], list[RenderableType]]


class _Lines(Segments):
    """Text that is printed as it is. A table would cut long names, and take minutes for a large folder."""

    soft_wrap = True


def _verbatim(line: str, *, bold: bool = False) -> _Lines:
    """Keep a line with a file's name from being completed like a hint."""
    return _Lines([Segment(line, Style(bold=bold)), Segment.line()])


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
    entries = list((browse.deleted_entries if only_deleted else browse.entries)(catalogue, path, at))
    facts, where = {"entries": list(map(_entry_facts, entries))}, full_name(catalogue.stores.name, path)
    if not entries:
        return facts, [_verbatim(f"{where} has no deleted files." if only_deleted else f"{where} is empty.")]
    deleted_count = sum(each.deleted for each in entries)
    total = plural(len(entries), "entry", "entries") + (f", {deleted_count:,} deleted" if deleted_count else "")
    return facts, [_Lines([Segment("".join(map(_line, entries)))]), _verbatim(f"{where}: {total}.")]


def _entry_facts(entry: Entry) -> dict[str, Any]:
    return {
        "path": entry.name,
        "kind": entry.kind.name.lower(),
        "deleted": entry.deleted,
        "changed": entry.changed,
        "bytes": entry.size,
        "files": entry.files,
    }


def _line(entry: Entry) -> str:
    name = entry.name + {Kind.FOLDER: "/", Kind.LINK: " (link)"}.get(entry.kind, "")
    return f"{moment(entry.changed)}  {size(entry.size):>8}  {'deleted' if entry.deleted else '':7}  {name}\n"


def versions(catalogue: Catalogue, path: bytes, at: datetime | None) -> View:
    """All versions, also those of abandoned histories. The one that a restore for ``at`` gives is marked."""
    history, name = catalogue.versions(path), full_name(catalogue.stores.name, path)
    chosen = browse.first(catalogue, path, at).version
    rows = table("", "changed", "size", "version", "mode", "owner", "timeline", spare=("mode", "owner", "timeline"))
    for each in history:
        owner = escape(f"{shown(each.user) or each.uid}:{shown(each.group) or each.gid}")
        content = size(each.size) if each.kind is Kind.FILE else each.kind.name.lower()
        details = (f"{stat.S_IMODE(each.mode):04o}", owner) if each.kind else ("", "")
        mark, changed = "*" if each == chosen else "", milliseconds(browse.known_at(catalogue, each))
        if after := browse.changed_after(catalogue, each):
            changed += f"\nor earlier, but after\n{moment(after.replace(microsecond=0))}"
        rows.add_row(mark, changed, content, each.id if each.kind else "", *details, str(timeline_of(each.line)))
    time = browse.selecting_time(catalogue, chosen)
    option = f"--at '{time}'" if time else f"--version {chosen.id}"
    command = f"threefold files restore {shlex.quote(name)} --into DIR {option}"
    facts = [{**_version_facts(catalogue, each), "chosen": each == chosen} for each in history]
    lines = [f"To restore the version with *:\n  {escape(command)}"]
    lines += ["For another one, give its time with --at, or its version with --version."] * (len(history) > 1)
    return {"versions": facts}, [_verbatim(name, bold=True), rows, *lines]


def _version_facts(catalogue: Catalogue, version: Version) -> dict[str, Any]:
    return {
        "version": version.id,
        "changed": browse.known_at(catalogue, version),
        "changed_after": browse.changed_after(catalogue, version),
        "kind": version.kind.name.lower(),
        "bytes": version.size,
        "mode": f"{stat.S_IMODE(version.mode):04o}",
        "user": shown(version.user),
        "uid": version.uid,
        "group": shown(version.group),
        "gid": version.gid,
        "attributes": [shown(name) for name in attributes.unpack(version.attributes) if attributes.is_stored(name)],
        "target": shown(version.target) if version.kind is Kind.LINK else None,
        "part": part_of(version.line),
        "timeline": timeline_of(version.line),
    }
