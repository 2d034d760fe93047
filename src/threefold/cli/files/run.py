"""`threefold files list` and `threefold files restore`: read the stored files without the database."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import datetime
from pathlib import Path

from rich.markup import escape

from threefold.assembly.bootstrap.components import Components
from threefold.assembly.settings.sections import Settings
from threefold.cli.files import listing
from threefold.cli.files.options import ListOptions, RestoreOptions
from threefold.engine.files.restore import restore_files
from threefold.engine.files.restore_result import Restored
from threefold.engine.recover.destination import shown_path
from threefold.engine.recover.run import only_store
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused
from threefold.kernel.malloc import keep_large_blocks
from threefold.kernel.time_text import iso, read_moment
from threefold.kernel.words import plural, sentence, size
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
        path = _stored_path(catalogue, path)
        first = _first(catalogue, path, at)
        if incomplete := catalogue.incomplete(catalogue.moment_at(at)):
            output.warn(escape(incomplete))
        if first.version.path == path and first.version.kind is not Kind.FOLDER:
            facts, human = listing.versions(catalogue, path, at)
        else:
            facts, human = listing.folder(catalogue, path, at, only_deleted=given.deleted)
    output.result({"set": name, "path": shown(path), "at": at, **facts}, *human)


async def _list_sets(given: ListOptions, at: datetime | None) -> None:
    configured = {each.name: each.path for each in given.settings.files}
    sets = []
    async with given.open("list") as parts:
        stores = only_store(parts.stores, given.from_store)
        for name in sorted({*configured, *await stored_sets(stores)}):
            try:
                async with open_catalogue(SetStores(stores, parts.keyring, parts.clock, name)) as catalogue:
                    sets.append(listing.summary(catalogue, at))
            except (Damaged, NotFound) as error:
                sets.append(listing.SetSummary(name, configured.get(name, ""), incomplete=error.message))
    facts, human = listing.sets(sets)
    given.output.result({"at": at, **facts}, *human)


async def restore(given: RestoreOptions) -> None:
    output, at = given.output, read_moment(given.at) if given.at else None
    name, path = _parse_path(given.path, given.settings)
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
        path = _stored_path(catalogue, path)
        target = given.into.absolute() / (os.fsdecode(path.rpartition(b"/")[2]) or name)
        chosen = selected(catalogue, deleted=_first(catalogue, path, at).why is Why.DELETED or given.deleted)
        with output.progress() as progress:
            done = await restore_files(catalogue.stores, catalogue, chosen, target, progress, under=path, follow=False)
        notes = [*filter(None, [catalogue.incomplete(catalogue.moment_at(at))]), *done.notes()]
    if left_out:
        notes.append(f"{plural(left_out, 'deleted file')} left out: add --deleted, or an earlier time with --at")
    output.result(
        {"set": name, "path": shown(path), "at": at, "into": target, **done.facts(), "notes": notes},
        _restored_line(done, shown_path(str(target))),
        *(f"  {escape(line)}" for line in done.problems()),
        *(escape(sentence(note)) for note in notes),
    )
    if done.failed.count:
        hint = "the reasons are listed above; `threefold verify --deep` checks the stores"
        raise Damaged(f"{plural(done.failed.count, 'file')} could not be restored", hint=hint)
    if done.conflicts.count:
        hint = "nothing was overwritten; name another folder with --into"
        raise Refused(f"{given.into} has other content at {plural(done.conflicts.count, 'path')}", hint=hint)


def _restored_line(done: Restored, target: str) -> str:
    links = f" and {plural(done.links, 'link')}" if done.links else ""
    there = f"; {done.unchanged:,} already there" if done.unchanged else ""
    if not done.written and (done.unchanged or not done.complete):
        return f"Nothing was restored as [bold]{escape(target)}[/]{there}."
    what = f"{plural(done.files, 'file')} ({size(done.size)}){links}"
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


def _stored_path(catalogue: Catalogue, path: bytes) -> bytes:
    """A path that is written with the escapes of `shown`, as it is stored. A name with these characters comes first."""
    if b"\\" not in path or catalogue.versions(path):
        return path
    plain, depth = path.partition(b"\\")[0].rpartition(b"/")[0], path.count(b"/") + 1
    stored = (b"/".join(key.split(b"\0")[:depth]) for key, _ in catalogue.table.walk(plain))
    return next((each for each in stored if shown(each) == shown(path)), path)


@asynccontextmanager
async def _catalogue(
    parts: Components, name: str, only: str | None, note: Callable[[str], None]
) -> AsyncIterator[Catalogue]:
    stores = only_store(parts.stores, only)
    if name not in (names := sorted({*await stored_sets(stores), *(each.name for each in parts.settings.files)})):
        hint = f"the sets are {', '.join(names)}" if names else "no files are protected: add [[files]] to the settings"
        raise NotFound(f"set {shown(os.fsencode(name))} not found", hint=hint)
    async with open_catalogue(SetStores(stores, parts.keyring, parts.clock, name, note=note)) as catalogue:
        yield catalogue


def _first(catalogue: Catalogue, path: bytes, at: datetime | None) -> Chosen:
    """The path itself, or the first entry below it, deleted or not. Raises NotFound."""
    if first := next(catalogue.select(catalogue.moment_at(at), path, deleted=True), None):
        return first
    name, later = catalogue.stores.name, catalogue.versions(path)
    where = listing.full_name(name, path)
    if later and at:
        raise NotFound(f"{where} not found at {iso(at)}", hint=f"its first version is from {listing.exact(later[0])}")
    folder = listing.full_name(name, path.rpartition(b"/")[0])
    hint = catalogue.incomplete(catalogue.moment_at(at)) or f"`threefold files list {folder}` shows that folder"
    raise NotFound(f"{where} not found", hint=hint)
