"""`threefold files list` and `threefold files restore`: read the stored files without the database."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import datetime
from itertools import chain
from pathlib import Path

from rich.markup import escape

from threefold.cli.files import listing
from threefold.cli.files.options import ListOptions, RestoreOptions
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, Unavailable
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.kernel.output.words import plural, sentence, shown_path, size
from threefold.kernel.parsing.time_text import read_moment
from threefold.protect.files.restoring import browse
from threefold.protect.files.restoring.doubts import Doubts, doubts_of
from threefold.protect.files.restoring.in_place import folders_above
from threefold.protect.files.restoring.restore import Existing, restore_files
from threefold.protect.files.restoring.result import Restored, unstored_lines
from threefold.protect.files.sources.folder import followed_folders
from threefold.protect.files.wiring.referenced_sets import live_root_of, require_set
from threefold.recover.plan.log import only_store
from threefold.settings.components import Components
from threefold.settings.sections.sections import Settings
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Chosen, Why
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.files.version import Kind, is_safe, shown


async def list_files(given: ListOptions) -> None:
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
            facts, human = listing.folder(catalogue, path, at, only_deleted=given.deleted)
        else:
            facts, human = listing.versions(catalogue, path, at)
    output.result({"set": name, "path": shown(path), "at": at, **facts}, *human)


async def _list_sets(given: ListOptions, at: datetime | None) -> None:
    configured = {each.name: each.path for each in given.settings.files}
    sets = []
    async with given.open("list") as parts:
        stores = only_store(parts.stores, given.from_store)
        for name in sorted({*configured, *await stored_sets(stores)}):
            try:
                async with open_catalogue(SetStores(stores, parts.keyring, parts.clock, name)) as catalogue:
                    sets.append(browse.summary(catalogue, at)[0])
            except (Damaged, NotFound) as error:
                sets.append(browse.SetSummary(name, configured.get(name, ""), incomplete=error.message))
    facts, human = listing.sets(sets)
    given.output.result({"at": at, **facts}, *human)


async def restore(given: RestoreOptions) -> None:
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


def _check_options(given: RestoreOptions) -> None:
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
    async with open_catalogue(SetStores(stores, parts.keyring, parts.clock, name, note=note)) as catalogue:
        yield catalogue
