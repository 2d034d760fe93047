"""`threefold files list` and `threefold files restore`: read the stored files without the database.

The list has three views: the sets, a folder, and one file's versions. Each gives JSON and text.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict
from datetime import datetime
from itertools import chain
from pathlib import Path
from typing import Any

from rich.console import RenderableType
from rich.markup import escape
from rich.segment import Segment, Segments
from rich.style import Style

from threefold.cli.files.options import FilesListOptions, FilesRestoreOptions
from threefold.cli.shared.terminal_format import moment, table
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, Unavailable
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.output.words import plural, sentence, shown_path, size
from threefold.kernel.parsing.time_text import read_moment
from threefold.protect.components import Components
from threefold.protect.files.restoring import browse
from threefold.protect.files.restoring.browse import BrowsedEntry, SetSummary, full_name, milliseconds
from threefold.protect.files.restoring.files_doubts import Doubts, doubts_of
from threefold.protect.files.restoring.files_restore import Existing, restore_files
from threefold.protect.files.restoring.in_place import folders_above
from threefold.protect.files.restoring.restore_result import Restored, unstored_lines
from threefold.protect.files.sources.folder_source import followed_folders
from threefold.protect.files.wiring.referenced_sets import live_root_of, require_set
from threefold.recover.plan.recovery_log import only_store
from threefold.settings.sections.sections import Settings
from threefold.storage.files import extended_attributes
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Chosen, Why
from threefold.storage.files.file_version import Kind, Version, is_safe, shown
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.files.single_files import open_with_single_copies
from threefold.storage.quorum.log_parts import part_of, timeline_of

View = tuple[dict[str, Any], list[RenderableType]]


class _Lines(Segments):
    """Text that is printed as it is. A table would cut long names, and take minutes for a large folder."""

    soft_wrap = True


def _verbatim(line: str, *, bold: bool = False) -> _Lines:
    """Keep a line with a file's name from being completed like a hint."""
    return _Lines([Segment(line, Style(bold=bold)), Segment.line()])


def _sets_view(found: Sequence[SetSummary]) -> View:
    facts = {"sets": list(map(asdict, found))}
    if not found:
        return facts, ["No files are protected. Add \\[\\[files]] to the settings, and start `threefold files run`."]
    rows = table("set", "files", "size", "deleted", "last change", "path", title="Files", spare=("path", "deleted"))
    for each in found:
        figures = f"{each.files:,}", size(each.bytes), f"{each.deleted_files:,}"
        rows.add_row(each.name, *figures, moment(each.changed) if each.changed else "", escape(shown_path(each.path)))
    warnings = [f"[yellow]{escape(sentence(each.incomplete))}[/]" for each in found if each.incomplete]
    return facts, [rows, *warnings, f"To look inside:  threefold files list {found[0].name}"]


def _folder_view(catalogue: Catalogue, path: bytes, at: datetime | None, *, only_deleted: bool) -> View:
    """The entries of a folder; with ``only_deleted``, the deleted files at any depth."""
    entries = list((browse.deleted_entries if only_deleted else browse.entries)(catalogue, path, at))
    facts, where = {"entries": list(map(_entry_facts, entries))}, full_name(catalogue.stores.name, path)
    if not entries:
        return facts, [_verbatim(f"{where} has no deleted files." if only_deleted else f"{where} is empty.")]
    deleted_count = sum(each.deleted for each in entries)
    total = plural(len(entries), "entry", "entries") + (f", {deleted_count:,} deleted" if deleted_count else "")
    return facts, [_Lines([Segment("".join(map(_line, entries)))]), _verbatim(f"{where}: {total}.")]


def _entry_facts(entry: BrowsedEntry) -> dict[str, Any]:
    return {
        "path": entry.name,
        "kind": entry.kind.name.lower(),
        "deleted": entry.deleted,
        "changed": entry.changed,
        "bytes": entry.size,
        "files": entry.files,
    }


def _line(entry: BrowsedEntry) -> str:
    name = entry.name + {Kind.FOLDER: "/", Kind.LINK: " (link)"}.get(entry.kind, "")
    return f"{moment(entry.changed)}  {size(entry.size):>8}  {'deleted' if entry.deleted else '':7}  {name}\n"


def _versions_view(catalogue: Catalogue, path: bytes, at: datetime | None) -> View:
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
        "attributes": [
            shown(name)
            for name in extended_attributes.unpack(version.attributes)
            if extended_attributes.is_stored(name)
        ],
        "target": shown(version.target) if version.kind is Kind.LINK else None,
        "part": part_of(version.line),
        "timeline": timeline_of(version.line),
    }


async def list_files(given: FilesListOptions) -> None:
    output, at = given.output, read_moment(given.at) if given.at else None
    if given.path is None:
        await _list_sets(given, at)
        return
    name, path = _parse_path(given.path, given.settings)
    async with given.open("list") as parts, _catalogue(parts, name, given.from_store, output.note) as catalogue:
        path = browse.stored_path(catalogue, path)
        first = browse.first(catalogue, path, at)
        if incomplete := catalogue.incomplete(catalogue.moment_at(at)):
            output.warn(escape(incomplete))
        if browse.is_folder(first, path):
            facts, human = _folder_view(catalogue, path, at, only_deleted=given.deleted)
        else:
            facts, human = _versions_view(catalogue, path, at)
    output.result({"set": name, "path": shown(path), "at": at, **facts}, *human)


async def _list_sets(given: FilesListOptions, at: datetime | None) -> None:
    configured = {each.name: each.path for each in given.settings.files}
    sets = []
    async with given.open("list") as parts:
        stores = only_store(parts.stores, given.from_store)
        for name in sorted({*configured, *await stored_sets(stores)}):
            try:
                async with open_with_single_copies(SetStores(stores, parts.keyring, parts.clock, name)) as catalogue:
                    sets.append(browse.summary(catalogue, at)[0])
            except (Damaged, NotFound) as error:
                sets.append(browse.SetSummary(name, configured.get(name, ""), incomplete=error.message))
    facts, human = _sets_view(sets)
    given.output.result({"at": at, **facts}, *human)


async def restore(given: FilesRestoreOptions) -> None:
    output, at = given.output, read_moment(given.at) if given.at else None
    name, path = _parse_path(given.path, given.settings)
    _check_options(given)
    left_out = 0
    keep_large_blocks()

    def selected(catalogue: Catalogue, *, deleted: bool) -> Iterator[Chosen]:
        nonlocal left_out
        for each in catalogue.select(catalogue.moment_at(at), path, deleted=True):
            if deleted or each.why is not Why.DELETED:
                yield each
            else:
                left_out += each.version.kind is not Kind.FOLDER

    async with given.open("recover") as parts, _catalogue(parts, name, given.from_store, output.note) as catalogue:
        path = browse.stored_path(catalogue, path)
        if given.version is None:
            first = browse.first(catalogue, path, at)
            chosen = selected(catalogue, deleted=first.why is Why.DELETED or given.deleted)
        else:
            chosen = iter([first := browse.version_with_id(catalogue, path, given.version)])
        if given.into is None:  # from the set's root, so that no link below it is followed
            root, under = await live_root_of(parts, name, first.version), b""
            target, chosen = root / os.fsdecode(path), chain(folders_above(catalogue, at, path), chosen)
        else:
            root, under = given.into.absolute() / (os.fsdecode(path.rpartition(b"/")[2]) or name), path
            target = root
        files = next((each for each in parts.settings.files if each.name == name), None)
        links = followed_folders(root, files.follow if files and given.in_place else ())
        with output.progress() as progress:
            done = await restore_files(
                catalogue.stores, catalogue, chosen, root, progress, under=under, follow=given.in_place,
                existing=Existing.ADOPT if given.owners else Existing.KEEP, trusted_before_ns=0,
                owners=given.owners or (files.owners if files else None), all_must_fit=False, links=links,
            )  # fmt: skip
        moment, prefix = catalogue.moment_at(at), f"{shown(path)}/" if path else ""
        unstored = unstored_lines(each for each in catalogue.unstored(moment) if f"{each.path}/".startswith(prefix))
        doubts = Doubts() if given.version else doubts_of(catalogue, moment, path)
        notes = [] if given.version else [*filter(None, [catalogue.incomplete(moment)]), *unstored, *doubts.notes]
        notes += done.notes(has_option=True)
    if left_out:
        notes.append(f"{plural(left_out, 'deleted file')} left out: add --deleted, or an earlier time with --at")
    output.result(
        {
            "set": name,
            "path": shown(path),
            "at": at,
            "into": target,
            **done.facts(),
            "in_doubt": doubts.files.facts(),
            "notes": notes,
        },
        _restored_line(done, shown_path(str(target))),
        *(f"  {escape(line)}" for line in done.problems()),
        *(escape(sentence(note)) for note in notes),
    )
    if done.failed.count:
        kind = Unavailable if done.no_room else Damaged
        raise kind(f"{plural(done.failed.count, 'file')} could not be restored", hint=done.hint)
    if done.conflicts.count:
        hint = "nothing was overwritten; name another folder with --into"
        raise Refused(
            f"{given.into or shown_path(str(root))} has other content at {plural(done.conflicts.count, 'path')}",
            hint=hint,
        )


def _check_options(given: FilesRestoreOptions) -> None:
    if given.in_place == (given.into is not None):
        raise BadInput("exactly one of --into and --in-place is required", hint="to get a copy, write --into DIR")
    if given.at and given.version:
        raise BadInput("--at and --version exclude each other", hint="give one of them")


def _restored_line(done: Restored, target: str) -> str:
    links = f" and {plural(done.links, 'link')}" if done.links else ""
    there = f"; {done.unchanged:,} already there" if done.unchanged else ""
    if not done.written and (done.unchanged or not done.complete):
        return f"Nothing was restored as [bold]{escape(target)}[/]{there}."
    what = f"{plural(done.files, 'file')} ({size(done.size)}){links}"
    if done.links and done.written < done.files + done.links:
        what = f"{plural(done.files + done.links, 'file')} and links ({size(done.size)} in all)"
    part = f"{done.written:,} of " if done.written < done.files + done.links else ""
    return f"Restored {part}{what} as [bold]{escape(target)}[/]{there}."


def _parse_path(text: str, settings: Settings) -> tuple[str, bytes]:
    """The name of the set, and the path in it. Raises BadInput."""
    name, _, rest = (_in_set(Path(text), settings) if text.startswith("/") else text).partition("/")
    path = b"/".join(each for each in os.fsencode(rest).split(b"/") if each not in {b"", b"."})
    if name in {"", ".", ".."} or not is_safe(path):
        hint = "write the name of a set, then the path in it; `threefold files list` shows the sets"
        rule = "it must be NAME, NAME/PATH, or an absolute path in a set of the settings, without .."
        raise BadInput(f"invalid path {shown(os.fsencode(text))}: {rule}", hint=hint)
    return name, path


def _in_set(path: Path, settings: Settings) -> str:
    """An absolute path as NAME/PATH in the innermost set that has it; "" if there is none."""
    roots = {each.name: settings.path(Path(each.path)) for each in settings.files if not each.is_bucket}
    found = [
        Path(name, path.relative_to(root))
        for name, given in roots.items()
        for root in (given.absolute(), Path(os.path.realpath(given)))
        if path.is_relative_to(root)
    ]
    return str(min(found, key=lambda each: len(each.parts), default=""))


@asynccontextmanager
async def _catalogue(
    parts: Components, name: str, only: str | None, note: Callable[[str], None]
) -> AsyncIterator[Catalogue]:
    stores = only_store(parts.stores, only)
    await require_set(parts, stores, name)
    async with open_with_single_copies(SetStores(stores, parts.keyring, parts.clock, name, note=note)) as catalogue:
        yield catalogue
