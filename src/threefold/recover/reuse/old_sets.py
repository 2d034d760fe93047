"""Prepares the application's own folder for a restore: sets aside each file that differs from the chosen version.

No file is deleted, even if the stores have it: prune deletes the versions of the history that a recovery abandons.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from itertools import zip_longest
from pathlib import Path

from threefold.kernel.output.progress import Progress
from threefold.protect.files.restoring.sweep import Entry, Excluded, Surplus, entries_below, paired, remove_surplus
from threefold.protect.files.sources.holes import FileNamer, chunks_of
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Moment
from threefold.storage.files.version import Kind, Version


def inside(root: Path, paths: Iterable[Path]) -> list[bytes]:
    """Return those of the paths that are at or below ``root``, relative to it and with links resolved."""
    root = root.resolve()
    resolved = (each.resolve() for each in paths)
    return [bytes(each.relative_to(root)) for each in resolved if each.is_relative_to(root)]


async def set_aside_differing(  # noqa: PLR0913 - options, given by name
    root: Path,
    catalogue: Catalogue,
    moment: Moment,
    *,
    excluded: Excluded,
    aside: Path,
    recovered: datetime,
    progress: Progress,
    keep_others: bool = False,
    links: Collection[bytes] = (),
) -> int:
    """Move the files below ``root`` that differ from the stored set at ``moment`` into the folder ``aside``.

    Returns the number of moved files. A file that has changed since the database was ``recovered`` stays, because new
    rows may refer to it. With ``keep_others``, so does a file whose name the set does not have. Raises OSError.
    """
    namer = FileNamer(catalogue.stores.keyring)
    surplus = Surplus()

    def judge(batch: Sequence[tuple[Entry, Version | None]]) -> None:
        """Compare existing entries with their stored versions, and collect those that have to make way."""
        for entry, wanted in batch:
            stays = _has_content(root, entry, wanted, namer) if wanted else keep_others
            if stays:
                continue
            if entry.kind is Kind.FOLDER:
                surplus.stored.append(entry)
            elif (root / os.fsdecode(entry.path)).lstat().st_ctime <= recovered.timestamp():
                surplus.only_here.append(entry.path)

    progress.step("files-reuse", f"{catalogue.stores.name}: comparing existing files", unit="files")
    chosen = (each.version for each in catalogue.select(moment))
    async for batch in paired(entries_below(bytes(root), b"", excluded, links), chosen):
        await asyncio.to_thread(judge, batch)
        progress.advance(len(batch))
    await asyncio.to_thread(remove_surplus, root, surplus, aside, links)
    return len(surplus.only_here)


def _has_content(root: Path, entry: Entry, wanted: Version, namer: FileNamer) -> bool:
    """Decide whether an existing entry equals the stored version, by its content and not by its modification time.

    A file that cannot be read for lack of permission counts as different.
    """
    if not entry._replace(mtime_ns=wanted.mtime_ns).is_same_as(wanted):
        return False
    if entry.kind is not Kind.FILE:
        return True
    try:
        with (root / os.fsdecode(entry.path)).open("rb") as file:
            pairs = zip_longest(chunks_of(file.fileno(), wanted.size), wanted.chunks, fillvalue=b"")
            return all(namer.is_named(data, name) for data, name in pairs)
    except PermissionError:
        return False
