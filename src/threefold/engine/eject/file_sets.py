"""Exports the sets of files on one store as plain files, as they were at the end of the exported WAL."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Final

from threefold.engine.files.restore import Existing, restore_files
from threefold.engine.recover.destination import disk_errors
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Damaged, NotFound
from threefold.kernel.keys import Keyring
from threefold.kernel.progress import Progress
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Chosen, Moment, Why
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.version import Kind, Version
from threefold.storage.stores.store import ObjectStore

FILES: Final = "files"
DELETED_FILES: Final = "deleted-files"


@dataclass(slots=True)
class ExportedSet:
    """``problems``: one line for each of the first files that are missing, or the reason why all are."""

    name: str
    original: str = ""
    files: int = 0
    bytes: int = 0
    deleted_files: int = 0
    problems: list[str] = field(default_factory=list)


async def export_sets(  # noqa: PLR0917 - as the other exports
    store: ObjectStore,
    keyring: Keyring,
    clock: Clock,
    names: Iterable[str],
    moment: Moment,
    to: Path,
    progress: Progress,
) -> list[ExportedSet]:
    """Write the sets, or bring those of an earlier export up to date. Raises Unavailable, BadInput."""
    sets = [ExportedSet(name) for name in sorted(names)]
    for each in sets:
        stores = SetStores({store.name: store}, keyring, clock, each.name, note=progress.note)
        try:
            async with open_catalogue(stores) as catalogue:
                await _export(each, stores, catalogue, moment, to, progress)
        except (Damaged, NotFound) as error:
            each.problems.append(error.message)
    return sets


async def _export(
    found: ExportedSet, stores: SetStores, catalogue: Catalogue, moment: Moment, to: Path, progress: Progress
) -> None:
    async def write(folder: str, chosen: Iterable[Chosen]) -> tuple[int, int]:
        rest = iter(chosen)
        if (first := next(rest, None)) is None:
            return 0, 0
        with disk_errors(to):
            (to / folder).mkdir(mode=0o700, exist_ok=True)
        # All files are compared, because of a power failure.
        done = await restore_files(
            stores, catalogue, chain([first], rest), to / folder / found.name, progress,
            existing=Existing.REPLACE,
            trusted_before_ns=0, follow=False,
        )  # fmt: skip
        found.problems += done.problems()
        for note in done.notes() if folder == FILES else ():
            progress.note(f"{found.name}: {note}")
        return done.files, done.size

    found.original = catalogue.source
    if incomplete := catalogue.incomplete(moment):
        found.problems.append(incomplete)
    found.files, found.bytes = await write(FILES, _current(catalogue, moment, to / FILES / found.name))
    deleted = (each for each in catalogue.select(moment, deleted=True) if each.why is Why.DELETED)
    found.deleted_files, _ = await write(DELETED_FILES, deleted)


def _current(catalogue: Catalogue, moment: Moment, exported: Path) -> Iterator[Chosen]:
    """The files of the moment, and a deletion for each exported file that the store records as deleted.

    Other files stay: they may come from a store that was further ahead, or from the user.
    """
    for each in catalogue.select(moment, deleted=True):
        if each.why is not Why.DELETED:
            yield each
        elif each.version.kind is not Kind.FOLDER:
            path = exported / os.fsdecode(each.version.path)
            if os.path.lexists(path) and (path.is_symlink() or not path.is_dir()):
                yield Chosen(Version(each.version.path), Why.CURRENT)
