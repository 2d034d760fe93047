"""Writes chosen versions of a set into a folder, or into a single file.

The target is compared first (writer.py). Then the missing chunks are fetched, verified and written (fetcher.py). After
an interruption, the same call continues, also within a large file.
"""

from __future__ import annotations

import asyncio
import errno
import os
import sqlite3
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.protect.files.restoring.fetcher import Fetcher, with_target_paths
from threefold.protect.files.restoring.parents import create_parents
from threefold.protect.files.restoring.restore_result import FULL_HINT, Restored
from threefold.protect.files.restoring.target_attributes import OwnerMapping, OwnerRule, default_rule
from threefold.protect.files.restoring.target_disk import is_temporary, opened_parent, sync_file_system
from threefold.protect.files.restoring.work_list import WorkList
from threefold.protect.files.restoring.writer import Existing, TargetWriter
from threefold.protect.files.sources.holes import FileNamer
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import NO_LIMIT, Chosen
from threefold.storage.files.file_version import shown
from threefold.storage.files.set_stores import SetStores

__all__ = ["Existing", "Restored", "is_temporary", "lack_of_room", "restore_files", "sync_files"]

_SYNC_BYTES: Final = 64 * 2**20


async def restore_files(  # noqa: PLR0913 - options with defaults, given by name
    stores: SetStores,
    catalogue: Catalogue,
    chosen: Iterable[Chosen],
    target: Path,
    progress: Progress,
    *,
    under: bytes = b"",
    follow: bool = True,
    existing: Existing = Existing.KEEP,
    trusted_before_ns: int | None = None,
    sync: bool = True,
    owners: str | None = None,
    all_must_fit: bool = True,
    links: Collection[bytes] = (),
) -> Restored:
    """Write the ``chosen`` versions, which are in tree order, to the disk. The set's path ``under`` becomes ``target``.

    A link at ``target`` is followed only for a whole set, and with ``follow``. ``links`` are the `followed_folders` of
    a whole set's target. ``existing`` says what happens to entries that differ. A restore that adopts files does not
    read one that has the right size and mtime, unless its ctime is ``trusted_before_ns`` or later. ``owners`` is an
    `OwnerRule`, or None to choose one. With ``sync``, the files are durable on return.

    A single file that fails is listed in the result. Raises Unavailable for stores that do not answer, and BadInput for
    a target that cannot be written. With ``all_must_fit``, it also raises `lack_of_room`, after it has written the
    files that fit.
    """
    began = stores.clock.monotonic()
    target = _resolved(target, follow=follow and not under)
    name = os.fsencode(target.name)
    accounts = OwnerMapping(partial(_owner_rule, owners, catalogue, target))
    with _disk_errors(target):
        create_parents(target, catalogue.summary.parents, accounts)
    with _disk_errors(target), opened_parent(target) as top, closing(WorkList()) as work:
        writer = TargetWriter(
            top,
            target=target,
            under=under,
            existing=existing,
            trusted_before_ns=NO_LIMIT if trusted_before_ns is None else trusted_before_ns,
            namer=FileNamer(stores.keyring),
            owners=accounts,
            work=work,
            followed={name + b"/" + each for each in links},
        )
        early_sync = _EarlySync(target, is_wanted=sync)
        fetcher = Fetcher(stores, work, writer, progress, early_sync.start_if_due)
        try:
            await fetcher.prepare(catalogue, with_target_paths(chosen, under, name, writer.result))
            await fetcher.fetch(target)
            await fetcher.fetch_moved(target)
            await fetcher.in_thread(writer.finish)
            await early_sync.wait()
        finally:
            await fetcher.close()
    if sync:
        progress.step("files-sync", f"{stores.name}: writing the files to the disk", unit="files")
        await sync_files(target, links)
    writer.result.seconds = round(stores.clock.monotonic() - began, 3)
    if all_must_fit and (error := lack_of_room(writer.result, target)):
        raise error
    return writer.result


def lack_of_room(done: Restored, target: Path) -> Unavailable | None:
    """Return the error for the files of a restore that did not fit on the disk, or None if all did.

    It names none of them, because a drill's report shows it.
    """
    if not done.no_room:
        return None
    message = f"the disk of {shown(os.fsencode(target))} is full: it has no room for {plural(done.no_room, 'file')}"
    return Unavailable(message, hint=FULL_HINT)


async def sync_files(target: Path, links: Iterable[bytes] = ()) -> None:
    """Make the restored files durable, also those behind ``links``. Raises as `restore_files`."""
    with _disk_errors(target):
        for place in _places_of(target, links):
            await asyncio.to_thread(sync_file_system, place)


def _places_of(target: Path, links: Iterable[bytes]) -> list[Path]:
    """Return the target and the folders behind its followed links, each of which can be on another file system."""
    behind_links = [Path(os.path.realpath(target / os.fsdecode(link))) for link in links]
    return [target, *behind_links]


def _owner_rule(given: str | None, catalogue: Catalogue, target: Path) -> OwnerRule:
    """Return the rule for the owners that the caller has given, or else choose one."""
    return OwnerRule(given) if given else default_rule(catalogue, target)


def _resolved(target: Path, *, follow: bool) -> Path:
    """Return a restore's target as an absolute path, and with ``follow`` also with its links resolved.

    Raises BadInput for a path without a name of its own, such as ``/``.
    """
    target = Path(os.path.realpath(target)) if follow else target.absolute()
    if target.name in {"", ".."}:
        raise BadInput(f"cannot restore files as {target}", hint="name a folder below it")
    return target


class _EarlySync:
    """Writes the target's file system to the disk while the files still arrive, which shortens the final sync."""

    def __init__(self, target: Path, *, is_wanted: bool) -> None:
        self._target = target
        self._is_wanted = is_wanted
        self._began_at_bytes = 0
        self._syncing: Future[None] | None = None

    def start_if_due(self, fetched_bytes: int) -> None:
        """Start a sync in the background after each `_SYNC_BYTES`, unless the last one is still running."""
        if not self._is_wanted or fetched_bytes - self._began_at_bytes < _SYNC_BYTES:
            return
        if self._syncing:
            if not self._syncing.done():
                return
            self._syncing.result()  # the kernel reports a failed write only once
        self._began_at_bytes = fetched_bytes
        self._syncing = in_own_thread(partial(sync_file_system, self._target))

    async def wait(self) -> None:
        """Wait for the last sync that runs in the background, and raise its error."""
        if self._syncing:
            await asyncio.wrap_future(self._syncing)


@contextmanager
def _disk_errors(target: Path) -> Iterator[None]:
    """Turn errors of the target's disk, and of the temporary work list, into Unavailable or BadInput with a hint."""
    where = shown(os.fsencode(target))
    try:
        yield
    except sqlite3.OperationalError as error:
        hint = "free disk space in the temporary folder, or name another one in TMPDIR"
        raise Unavailable(f"cannot write the list of files to restore: {error}", hint=hint) from None
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT}:
            raise Unavailable(f"the disk of {where} is full", hint=FULL_HINT) from None
        hint = "check the folder and its permissions"
        raise BadInput(f"cannot write {where}: {error.strerror}", hint=hint) from None
