"""The second half of `threefold recover`: restores each set of files for the moment of the recovered database.

The files follow the database, so their moment is fixed, and their failure cannot prevent its recovery. The data
folder's marker has that moment until all sets are complete, so the same command continues with the files alone.

A set is written only to a path that was absent or empty when this recovery took it, and nothing there is overwritten or
deleted: the application may have started to use it since an interruption.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from threefold.engine.files.restore import Existing, Restored, restore_files
from threefold.engine.files.retired import began_us, retired_sets
from threefold.engine.recover.destination import Destination, disk_errors, existing_parent, read_marker, shown_path
from threefold.engine.recover.files_moment import parse_moment
from threefold.engine.recover.targets import Target
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, NotFound, Refused, ThreefoldError
from threefold.kernel.keys import Keyring
from threefold.kernel.progress import Progress
from threefold.kernel.time_text import iso
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.version import Kind, time_of
from threefold.storage.stores.store import ObjectStore


@dataclass(frozen=True, slots=True)
class FilesRequest:
    """``into``: the user's folder for the sets. ``configured``: the sets in the settings, with their paths or URLs."""

    data_dir: Path
    into: Path | None = None
    production: bool = False
    configured: Mapping[str, str] = field(default_factory=dict)

    @property
    def folder(self) -> Path:
        data_dir = Path(os.path.abspath(self.data_dir))  # noqa: PTH100 - keeps links, and removes ".."
        return self.into.absolute() if self.into else data_dir.with_name(f"{data_dir.name}.files")

    def check(self) -> None:
        """Raises BadInput for a folder that cannot take the sets."""
        if self.into and self.into.resolve().is_relative_to(self.data_dir.resolve()):
            raise BadInput(f"{self.into} is inside the database's folder", hint="name another folder with --files-into")
        if self.into and not existing_parent(self.into).is_dir():
            raise BadInput(f"{existing_parent(self.into)} is not a folder", hint="name a folder with --files-into")

    def candidates(self, found: RecoveredSet) -> list[Path]:
        """A set's possible paths, the preferred one first."""
        wanted = self.production and not self.into and not found.retired and found.original.startswith("/")
        return [*([Path(found.original)] if wanted else []), self.folder / found.name]


@dataclass(slots=True)
class RecoveredSet:
    """``original``: its path or URL on the old site. ``restored``: None after an ``error``, or if it was done.

    ``incomplete``: why the stores themselves may lack files of this moment. ``retired``: a sentence, if it is no longer
    protected. ``added_later``: its protection began after this moment, for which it has no files.
    """

    name: str
    original: str = ""
    into: Path | None = None
    restored: Restored | None = None
    error: ThreefoldError | None = None
    notes: list[str] = field(default_factory=list)
    incomplete: str = ""
    resumed: bool = False
    retired: str = ""
    added_later: bool = False

    @property
    def complete(self) -> bool:
        return self.written and not self.incomplete

    @property
    def written(self) -> bool:
        """After an interruption, a conflict is a file that the application has written since."""
        done = self.restored
        return self.error is None and (done is None or done.complete or (self.resumed and not done.failed.count))


def only_files_remain(data_dir: Path, target: Target) -> bool:
    """Whether the folder has a finished recovery to this target, whose files are unfinished."""
    with suppress(OSError):
        return ((read_marker(data_dir) or {}).get("files") or {}).get("target") == str(target)
    return False


async def recover_files(
    request: FilesRequest,
    stored: Iterable[str],
    *,
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    progress: Progress,
) -> list[RecoveredSet]:
    """Restore the ``stored`` and the configured sets, after `recover` with ``files``. Each has its own error."""
    recovery = _FilesRecovery(request, progress)
    sets = [RecoveredSet(name) for name in sorted({*request.configured, *stored})]
    if sets:
        progress.note("the database is recovered; its files follow")
    async with AsyncExitStack() as stack:
        ready = []
        for each in sets:
            set_stores = SetStores(stores, keyring, clock, each.name, note=progress.note)
            try:
                progress.step("files-plan", f"{each.name}: reading the list of files", unit="objects")
                catalogue = await stack.enter_async_context(open_catalogue(set_stores))
                if recovery.has_files(each, catalogue):
                    ready.append((each, catalogue))
            except ThreefoldError as error:
                each.error = error
        retired = retired_sets([catalogue for _, catalogue in ready], request.configured)
        for each, catalogue in ready:  # all paths are taken first, because one set may be inside another
            each.retired = retired.get(each.name, "")
            try:
                recovery.take_path(each, catalogue)
            except ThreefoldError as error:
                each.error = error
        for each, catalogue in ready:
            try:
                await recovery.restore(each, catalogue.stores, catalogue)
            except ThreefoldError as error:
                each.error = error
    if all(each.written for each in sets):
        recovery.finish(sets)
    return sets


class _FilesRecovery:
    """The marker has ``taken``, the set of each path that this recovery has taken, and the paths that are ``done``."""

    def __init__(self, request: FilesRequest, progress: Progress) -> None:
        self._request, self._progress = request, progress
        self._record: dict[str, Any] = {"taken": {}, "done": [], **(read_marker(request.data_dir) or {})["files"]}
        self._moment = parse_moment(self._record["moment"])

    def has_files(self, found: RecoveredSet, catalogue: Catalogue) -> bool:
        """False for a set that was added later. Raises NotFound for any other without files at this moment."""
        found.original = self._request.configured.get(found.name, catalogue.source)
        found.incomplete = catalogue.incomplete(self._moment)
        if next(catalogue.select(self._moment), None):
            return True
        began, at = time_of(began_us(catalogue)), self._moment.at
        if at and at < began and not catalogue.lost:
            found.added_later, found.incomplete = True, f"{found.name} is protected only since {iso(began)}"
            return False
        raise NotFound(
            found.incomplete or "the stores have none of its files for this moment",
            hint=f"`threefold files restore {found.name} --into DIR` restores its newest state",
        )

    def take_path(self, found: RecoveredSet, catalogue: Catalogue) -> None:
        root = next(catalogue.select(self._moment))
        kind = Kind.FOLDER if root.version.path else root.version.kind
        taken = self._record["taken"]
        obstacles: list[str] = []
        for path in self._request.candidates(found):
            found.resumed = taken.get(str(path)) == found.name
            why = "belongs to another set" if str(path) in taken else _obstacle(path, kind)
            if found.resumed or not why:
                found.into, found.notes = path, [f"{each}, so the files are in {path}" for each in obstacles]
                taken[str(path)] = found.name
                self._save(self._record)
                return
            obstacles.append(f"{shown_path(str(path))} {why}")
        raise Refused(" and ".join(obstacles), hint="move it away, or name another folder with --files-into")

    async def restore(self, found: RecoveredSet, stores: SetStores, catalogue: Catalogue) -> None:
        if found.into is None or (str(found.into) in self._record["done"] and found.into.exists()):
            return
        if found.into.parent == self._request.folder:
            with disk_errors(found.into.parent):  # private, because a parent folder may have protected the original
                found.into.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        in_a_set = any(str(each) in self._record["taken"] for each in found.into.parents)
        new_parent = not in_a_set and not os.path.lexists(found.into.parent)  # noqa: ASYNC240 - one lookup
        chosen = catalogue.select(self._moment)
        found.restored = await restore_files(
            stores, catalogue, chosen, found.into, self._progress, existing=Existing.RESUME
        )
        found.notes += [*found.restored.notes(), *(_exposure(found.into) if new_parent else ())]
        if found.written:
            self._record["done"].append(str(found.into))
            self._save(self._record)

    def finish(self, sets: Sequence[RecoveredSet]) -> None:
        """As root, give a private folder that has only the sets to their owner, so that the application can use it."""
        folder = self._request.folder
        inside = [each.into for each in sets if each.into and each.into.parent == folder]
        with suppress(OSError):
            owners = {each.lstat().st_uid for each in inside} - {0}
            private = folder.lstat().st_uid == 0 and folder.lstat().st_mode & 0o777 == 0o700
            if len(owners) == 1 and private and folder != Path.home() and set(folder.iterdir()) == set(inside):
                os.chown(folder, owners.pop(), -1)
        self._save(None)

    def _save(self, record: Mapping[str, Any] | None) -> None:
        with disk_errors(self._request.data_dir):
            Destination(self._request.data_dir, {}).amend_marker(files=record)


def _exposure(path: Path) -> list[str]:
    """A note for a set in a new parent folder. The stores lack the mode of the original one, which may be private."""
    with suppress(OSError):
        if path.stat().st_mode & 0o004:
            parent = shown_path(str(path.parent))
            return [f"{parent} was missing, and is now open to all users: if it was private, set its owner and mode"]
    return []


def _obstacle(path: Path, kind: Kind) -> str:
    """Why a set cannot be written to this path; "" if it can. A link there is followed, as the agent does."""
    try:
        path = Path(os.path.realpath(path))
        if path.exists() and (kind is not Kind.FOLDER or not path.is_dir()):
            return "exists"
        if path.exists() and any(each.name != "lost+found" for each in path.iterdir()):
            return "is not empty"
        parent = existing_parent(path)
        return "" if parent.is_dir() and os.access(parent, os.W_OK | os.X_OK) else "cannot be written"
    except OSError as error:
        return f"cannot be read ({error.strerror})"
