"""Exports the sets of files on one store as plain files, as they were at the end of the exported WAL."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.output.progress import Progress
from threefold.protect.files.reporting.retired import retired_sets
from threefold.protect.files.restoring.files_doubts import gap_notes
from threefold.protect.files.restoring.files_restore import Existing, restore_files
from threefold.protect.files.restoring.restore_result import PathTally, unstored_lines
from threefold.recover.folder.durable_writes import disk_errors, write_durably
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Chosen, Moment, Why
from threefold.storage.files.file_version import Kind, Version
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.single_files import open_with_single_copies
from threefold.storage.stores.store import ObjectStore

FILES: Final = "files"
DELETED_FILES: Final = "deleted-files"
_POSITIONS: Final = "threefold-eject-files.json"  # for each set, the newest line, run and slot that were exported


@dataclass(slots=True)
class ExportedSet:
    """The result of exporting one set of files, which was stored from the path ``original``.

    ``problems`` has one line for each of the first files that are missing, or the reason why all are. ``retired`` is a
    note for the user if the protection of the set has ended.
    """

    name: str
    original: str = ""
    files: int = 0
    bytes: int = 0
    deleted_files: int = 0
    problems: list[str] = field(default_factory=list)
    retired: str = ""


async def export_sets(  # noqa: PLR0917 - as the other exports
    store: ObjectStore,
    keyring: Keyring,
    clock: Clock,
    names: Iterable[str],
    moment: Moment,
    to: Path,
    progress: Progress,
    configured: Collection[str] = (),
) -> list[ExportedSet]:
    """Export the sets of files ``names`` as they were at ``moment``, or bring an earlier export up to date.

    ``configured`` names the sets in the settings. Returns the result for each set. Raises Unavailable or BadInput.
    """
    sets = [ExportedSet(name) for name in sorted(names)]
    async with AsyncExitStack() as stack:
        catalogues = []
        for each in sets:
            stores = SetStores({store.name: store}, keyring, clock, each.name, note=progress.note)
            try:
                catalogues.append(await stack.enter_async_context(open_with_single_copies(stores)))
                await _export(each, stores, catalogues[-1], moment, to, progress)
            except (Damaged, NotFound) as error:
                each.problems.append(error.message)
        retired = retired_sets(catalogues, configured)
    for each in sets:
        each.retired = retired.get(each.name, "")
    return sets


def _advance(to: Path, catalogue: Catalogue, moment: Moment) -> bool:
    """Record in the export how far this store has a set's journal, and return whether the store is up to date.

    Returns False, and records nothing, if an earlier export came from a store that was further ahead.
    """
    path, name = to / _POSITIONS, catalogue.stores.name
    position = [moment.line, catalogue.summary.run, catalogue.summary.count]
    with disk_errors(to):
        saved = json.loads(path.read_text()) if path.exists() else {}
        if position < saved.get(name, []):
            return False
        write_durably(path, json.dumps(saved | {name: position}))
    return True


async def _export(
    found: ExportedSet, stores: SetStores, catalogue: Catalogue, moment: Moment, to: Path, progress: Progress
) -> None:
    """Export one set's current files and the last content of its deleted files, and note the result in ``found``.

    If the store is behind an earlier export, only missing files are added.
    """

    async def write(folder: str, chosen: Iterable[Chosen]) -> tuple[int, int]:
        """Restore the chosen versions into the set's place under ``folder``, and return their number and bytes."""
        rest = iter(chosen)
        if (first := next(rest, None)) is None:
            return 0, 0
        with disk_errors(to):
            (to / folder).mkdir(mode=0o700, exist_ok=True)
        # All files are compared, because of a power failure.
        done = await restore_files(
            stores, catalogue, chain([first], rest), to / folder / found.name, progress,
            existing=Existing.REPLACE if newest else Existing.KEEP,
            trusted_before_ns=0, follow=False, all_must_fit=False,
        )  # fmt: skip
        found.problems += (done if newest else replace(done, conflicts=PathTally())).problems()
        for note in done.notes() if folder == FILES else ():
            progress.note(f"{found.name}: {note}")
        return done.files, done.size

    found.original, newest = catalogue.source, _advance(to, catalogue, moment)
    if not newest:
        progress.note(f"{found.name}: this store is behind the earlier export, so only missing files are added")
    if incomplete := catalogue.incomplete(moment):
        found.problems.append(incomplete)
    found.problems += unstored_lines(each for each in catalogue.unstored(moment) if each.pending)
    for line in unstored_lines(each for each in catalogue.unstored(moment) if not each.pending):
        progress.note(f"{found.name}: {line}")
    for line in gap_notes(catalogue, moment):
        progress.note(f"{found.name}: {line}")
    current = _current(catalogue, moment, to / FILES / found.name) if newest else catalogue.select(moment)
    found.files, found.bytes = await write(FILES, current)
    deleted = (each for each in catalogue.select(moment, deleted=True) if each.why is Why.DELETED)
    found.deleted_files, _ = await write(DELETED_FILES, deleted)


def _current(catalogue: Catalogue, moment: Moment, exported: Path) -> Iterator[Chosen]:
    """Yield the versions of a moment, and a deletion for each file in ``exported`` that the store records as deleted.

    Other files in that folder stay: they may come from the user.
    """
    for each in catalogue.select(moment, deleted=True):
        if each.why is not Why.DELETED:
            yield each
        elif each.version.kind is not Kind.FOLDER:
            path = exported / os.fsdecode(each.version.path)
            if os.path.lexists(path) and (path.is_symlink() or not path.is_dir()):
                yield Chosen(Version(each.version.path), Why.CURRENT)
