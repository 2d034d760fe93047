"""A standby's copy of one set of files, kept up to date from the stores.

A marker file outside the copy says that the folder is a copy, and so may be changed. It is removed before the site
accepts writes. It also has the time up to which the copy is on the disk: later files are read again after a restart,
because a power failure may have damaged them. Nothing that is intact is fetched twice.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack, suppress
from enum import StrEnum
from functools import partial
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Any, Final

from threefold.features.standby.files_place import CopyPlace, admit_application, is_open_to_all, link_targets
from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import NotFound, Refused, ThreefoldError, Unavailable
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.output.words import plural, without_data
from threefold.kernel.report import Report
from threefold.protect.files.late_restore.record import remove_record
from threefold.protect.files.restoring.files_doubts import gap_notes
from threefold.protect.files.restoring.files_restore import Existing, Restored, lack_of_room, restore_files, sync_files
from threefold.protect.files.restoring.in_place import stored_as_folders, with_parents
from threefold.protect.files.restoring.restore_result import unstored_lines
from threefold.protect.files.restoring.restore_room import free_bytes
from threefold.protect.files.restoring.sweep import (
    ENTRIES_AT_ONCE,
    CopyEntry,
    entries_at,
    entries_below,
    find_surplus,
    remove_surplus,
)
from threefold.protect.files.sources.folder_source import followed_folders
from threefold.recover.files.erased_files import leave_out_erased
from threefold.recover.folder.destination import existing_parent
from threefold.recover.folder.durable_writes import disk_errors, write_durably
from threefold.settings.file_paths import marker_of
from threefold.storage.files.catalogue import Catalogue, open_catalogue
from threefold.storage.files.choice import Chosen, Lineage, Moment, Why, as_tree
from threefold.storage.files.file_version import Version, microseconds
from threefold.storage.files.set_stores import SetStores

_FOLLOW_INTERVAL_S: Final = 5.0
_STALE_S: Final = 30.0  # as for the database: a shorter outage of the stores leaves the standby ready
_SYNC_INTERVAL_S: Final = 60.0
_RETRY_FAILED_S: Final = 300.0
_NAMED: Final = 3  # how many of the files that the stores lack are named
_MORE_ROOM: Final = 1.1  # files that did not fit are fetched again when the free space has grown by this factor
_COMPLETE_ATTEMPTS: Final = 3  # a file also fails if its stores do not answer in time
_CTIME_LAG_NS: Final = 2 * 10**9  # the times of a file system are coarser than the clock


class FilesCopyState(StrEnum):
    """The state of a standby's copy of a set of files, as the agent's beacon reports it."""

    COPYING = "copying"
    CURRENT = "current"
    BLOCKED = "blocked"
    NOT_STORED = "not stored"


class FilesCopy:
    """Keeps a standby's copy of one set of files equal to the stores, and completes it for a switch.

    ``newest`` reads the `newest_moment` of the log. ``problems`` says why files are missing. Only one coroutine at a
    time may use the object.
    """

    def __init__(
        self,
        stores: SetStores,
        place: CopyPlace,
        newest: Callable[[], Awaitable[Moment]],
        progress: Progress,
        report: Report,
    ) -> None:
        """Prepare to keep the set's copy at ``place``. Nothing is read from the stores or copied yet."""
        self._stores, self._place, self._newest, self._progress = stores, place, newest, progress
        self._report = partial(report, files=stores.name)
        self._clock = stores.clock
        self._marker = marker_of(place.folder, stores.name)
        self._aside = place.folder / f"{stores.name}.kept"
        self._opened = AsyncExitStack()
        self._catalogue: Catalogue | None = None
        self._moment: Moment | None = None  # the moment that the copy has; None if all of it has to be compared
        self._updated_at: float | None = None
        self._compared_at = self._synced_at = -inf
        self._unsynced = False
        self._links = frozenset[bytes]()  # the links through which the last update has written
        self._failed: list[str] = []
        self._error: ThreefoldError | None = None
        # If files did not fit on the disk, this has the error and the free space at that time.
        self._full: tuple[Unavailable, int] | None = None
        self.state = FilesCopyState.COPYING
        self.problems: list[str] = []
        self.notes: list[str] = []

    @property
    def fault(self) -> ThreefoldError | None:
        """Return an error that says why a switch would have to wait for this copy, or None if it would not."""
        if self.state is FilesCopyState.BLOCKED and self._error is not None:
            return Unavailable(f"files {self._stores.name}: {self._error.message}", hint=self._error.hint)
        if self.state is FilesCopyState.COPYING:
            return Unavailable(f"files {self._stores.name}: they are being restored from the stores")
        return None

    @property
    def _root(self) -> Path:
        """Return the real path of the copy; a link at the set's path is followed."""
        return Path(os.path.realpath(self._place.path))

    @property
    def _is_in_own_folder(self) -> bool:
        """Tell whether the copy is directly in the standby's own folder for files, next to its marker."""
        return self._place.path.parent == self._place.folder

    def facts(self) -> dict[str, Any]:
        """Return the state of the copy for the agent's beacon.

        ``age_s`` is the time since the copy last had all that the stores have.
        """
        age_s = None if self._updated_at is None else round(self._clock.monotonic() - self._updated_at, 1)
        return {
            "path": str(self._place.path),
            "state": self.state.value,
            "age_s": age_s,
            "problems": self.problems,
            "kept": str(self._aside) if os.path.isdir(self._aside) else "",  # noqa: PTH112 - raises no PermissionError
        }

    # --- while another site is active ---

    async def follow(self) -> None:
        """Update the copy from the stores every few seconds, until the task is cancelled.

        A failed update is reported, and does not end the loop.
        """
        while True:
            try:
                await self.update()
            except ThreefoldError as error:
                self._record_failure(error)
            except Exception as error:  # noqa: BLE001 - the database's standby goes on, and the status has the reason
                self._record_failure(Refused(without_data(error)))
                await self.close()
            await self._clock.sleep(_FOLLOW_INTERVAL_S)

    def _record_failure(self, error: ThreefoldError) -> None:
        """Record and report that an update has failed, and mark the copy as blocked.

        A short outage of the stores leaves the state as it is.
        """
        if self._error is None or self._error.message != error.message:
            self._report("the copy of the files does not keep up", level="warning", **error.for_log())
        self._error = error
        recent = self._updated_at is not None and self._clock.monotonic() - self._updated_at < _STALE_S
        if not (recent and isinstance(error, Unavailable)):
            self.state = FilesCopyState.BLOCKED

    async def update(self) -> None:
        """Bring the copy up to date once, by writing the files that have changed in the stores.

        The whole copy is compared instead if the changes are unknown, or if failed files are due for another attempt.
        Raises ThreefoldError.
        """
        # `_moment` stays None if this update is interrupted, so that the next one compares everything.
        began, moment, self._moment = self._clock.monotonic(), self._moment, None
        catalogue, changed = await self._read()
        if catalogue is not None:
            if moment is None or changed is None or self._is_retry_due(began):
                moment = await self._newest()
                await self._compare(catalogue, moment, NoProgress())
            elif changed:
                await self._write(catalogue, moment, changed)
            if self._unsynced and began - self._synced_at > _SYNC_INTERVAL_S:
                await self._sync()
            self._moment = moment
            if self._full:  # the files that fit are up to date, and the next update continues from here
                self.problems = self._failed
                raise self._full[0].with_traceback(None)
            self._mark_current(catalogue, moment)
        self._updated_at, self._error = began, None

    def _is_retry_due(self, now: float) -> bool:
        """Decide whether to try missing files again: a full disk has more room, or enough time has passed."""
        if self._full and self._free_bytes() > _MORE_ROOM * self._full[1]:
            return True
        return bool(self._failed) and now - self._compared_at > _RETRY_FAILED_S

    def _free_bytes(self) -> int:
        """Return the free space on the copy's disk, or 0 if it is unknown."""
        with disk_errors(self._root):
            return free_bytes(existing_parent(self._root)) or 0

    def _note_lack_of_room(self, restored: Restored) -> None:
        """Remember it if files of a restore did not fit on the disk, together with the space that is free now."""
        if error := lack_of_room(restored, self._root):
            self._full = error, self._free_bytes()

    def _mark_current(self, catalogue: Catalogue, moment: Moment) -> None:
        """Mark the copy as up to date, and list in ``problems`` the files that it or the stores lack all the same."""
        incomplete = catalogue.incomplete(moment)
        pending = unstored_lines(each for each in catalogue.unstored(moment) if each.pending)
        self.state = FilesCopyState.CURRENT
        self.problems = [incomplete, *pending[:_NAMED], *self._failed] if incomplete else self._failed

    async def _read(self) -> tuple[Catalogue | None, Collection[bytes] | None]:
        """Read the set's list of files from the stores, and return it with the paths changed since the last call.

        The list is None if the set was never stored. The paths are None if any path may have changed.
        """
        if self._place.refusal is not None:
            raise self._place.refusal
        if self._catalogue is not None:
            return self._catalogue, await self._refresh(self._catalogue)
        try:
            self._catalogue = await self._opened.enter_async_context(open_catalogue(self._stores))
        except NotFound:
            self.state, self.problems = FilesCopyState.NOT_STORED, ["no files agent has stored them yet"]
        return self._catalogue, None

    async def _refresh(self, catalogue: Catalogue) -> Collection[bytes] | None:
        """Read the newest changes into the open list of files, and return the changed paths, or None for any path.

        If an error leaves the list incomplete, it is closed, so that the next update reads all of it.
        """
        table = catalogue.table
        try:
            return await catalogue.refresh()
        except BaseException:
            if catalogue.table is not table:  # the whole list was being read again, and is incomplete
                await self.close()
            raise

    async def _write(self, catalogue: Catalogue, moment: Moment, paths: Collection[bytes]) -> None:
        """Give these changed paths of the copy their versions at ``moment``, and remove those that were deleted.

        The files are not synced.
        """
        self._synced_ns()
        self._unsynced, root, wanted = True, self._root, await _versions_at(catalogue, moment, paths)
        chosen, self._links = [each for each in wanted if each.kind], self._links_at(catalogue, moment)
        await self._sweep(catalogue, moment, entries_at(root, wanted, self._place.excluded, self._links), chosen)
        restored = await restore_files(
            self._stores,
            catalogue,
            as_tree(Chosen(each, Why.CURRENT) for each in chosen),
            root,
            NoProgress(),
            existing=Existing.REPLACE,
            trusted_before_ns=0,
            sync=False,
            all_must_fit=False,
            links=self._links,
        )
        self._note_lack_of_room(restored)
        if not restored.complete:
            self._failed = restored.problems()

    async def _compare(self, catalogue: Catalogue, moment: Moment, progress: Progress) -> Restored:
        """Make the whole copy equal to the stored set at ``moment``, and write it to the disk.

        Only the files that differ are fetched. Returns the result of that restore.
        """
        root, trusted = self._root, self._synced_ns()
        if self.state is not FilesCopyState.CURRENT and self._error is None:
            self.state = FilesCopyState.COPYING
        self._unsynced, self._links = True, self._links_at(catalogue, moment)
        entries = entries_below(os.fsencode(root), b"", self._place.excluded, self._links)
        chosen = (each.version for each in catalogue.select(moment))
        await self._sweep(catalogue, moment, entries, chosen, first=not trusted)
        restored = await restore_files(
            self._stores,
            catalogue,
            catalogue.select(moment),
            root,
            progress,
            existing=Existing.REPLACE,
            trusted_before_ns=trusted,
            sync=False,
            all_must_fit=False,
            links=self._links,
        )
        self._full = None
        self._note_lack_of_room(restored)
        await self._sync()
        if not restored.failed.count:  # a former primary may have the record of an unfinished `recover --files-later`
            with suppress(OSError):  # `threefold status` then shows the record
                await asyncio.to_thread(remove_record, root)
        self._failed, self._compared_at = restored.problems(), self._clock.monotonic()
        self._report("files compared", count=restored.files, fetched=restored.fetched, failed=restored.failed.count)
        if self._is_in_own_folder:
            self._check_access(root, first=not trusted)
        return restored

    def _links_at(self, catalogue: Catalogue, moment: Moment) -> frozenset[bytes]:
        """Return the symbolic links in the copy through which files may be written.

        These are only the links that the folder had as a former primary's, because a restored link can lead to live
        files. Raises Refused if such a link leads nowhere, because its files would otherwise fill the disk of the set's
        root.
        """
        recorded, root = (self._read_marker() or {}).get("links", {}), self._root
        own = [name for name, target in link_targets(root, self._place.follow).items() if recorded.get(name) == target]
        links = stored_as_folders(catalogue, moment, [os.fsencode(each) for each in own])
        if unusable := links - followed_folders(root, own):
            raise Refused(
                f"the link {root / os.fsdecode(min(unusable))} leads to no folder of its owner",
                hint="mount its volume; or delete the link, and the copy gets a folder in its place",
            )
        return links

    def _own_links(self) -> dict[str, str]:
        """Return the links in the folder that the settings follow, each with its target, to record them in the marker.

        A link is left out if the other site, on the same host, uses its target too.
        """
        other, found = self._place.neighbour, link_targets(self._root, self._place.follow)
        shared = {
            each for each in found if other and os.path.realpath(other / each) == os.path.realpath(self._root / each)
        }
        return {name: target for name, target in found.items() if name not in shared}

    def _check_access(self, root: Path, *, first: bool) -> None:
        """Open the copy's parent folder to the application if possible, and warn if its permissions look wrong.

        The warning that all users can read the copy is given only at the ``first`` comparison.
        """
        if not admit_application(root):
            hint = f"give {root.parent} a group that the users of all its sets have, and mode 750"
            event = "the application may be unable to reach the copy"
            self._report(event, level="warning", folder=str(root), hint=hint)
        elif first and is_open_to_all(root):
            hint = f"give {root.parent} the application's group and mode 750"
            self._report("other users may be able to read the copy", level="warning", folder=str(root), hint=hint)

    async def _sweep(
        self,
        catalogue: Catalogue,
        moment: Moment,
        entries: Iterator[CopyEntry],
        chosen: Iterable[Version],
        *,
        first: bool = False,
    ) -> None:
        """Prepare the copy for the ``chosen`` versions: delete surplus ``entries``, and set aside unknown files.

        A file is deleted, or left to be overwritten, only if the stores have it. Any other file is set aside.

        ``first`` says that the folder may have been the application's. A stored version then counts only if the agent
        saw the change that replaced it. A change that only a scan has found may be a loss: the other site's first scan
        records a file that its switch could not restore as deleted.
        """

        def history(path: bytes) -> list[Version]:
            """Return the stored versions of a path; a local file that equals one of them need not be set aside."""
            # Versions of an abandoned history do not count as stored, because prune deletes them.
            versions = lineage.visible(catalogue.versions(path))
            return [each for each, following in pairwise(versions) if following.watched] if first else versions

        root, lineage = self._root, Lineage(catalogue.summary.branches, moment)
        aside = self._aside / f"{self._clock.now():%Y%m%dT%H%M%S.%fZ}"
        with disk_errors(root):
            if not root.parent.exists():  # the restore creates it
                return
            surplus = await find_surplus(entries, chosen, history)
            removal = asyncio.ensure_future(asyncio.to_thread(remove_surplus, root, surplus, aside, self._links))
            try:
                await asyncio.shield(removal)
            finally:
                await asyncio.wait({removal})  # the removal must not go on while a switch completes the copy
        if surplus.only_here:
            moved = plural(len(surplus.only_here), "file")
            self._report(f"set aside {moved} that the stores may lack", level="warning", folder=str(aside))

    # --- the marker ---

    def claim(self) -> None:
        """Declare the set's folder to be a standby's copy, whatever it contains, so that updates may change it.

        The next update reads all of it once. Raises BadInput or Unavailable.
        """
        if self._place.refusal is None and self._read_marker() is None:
            self._write_marker(0, self._own_links())

    def _synced_ns(self) -> int:
        """Make sure that the folder is a copy, and return the time up to which its files are known to be on the disk.

        The time is in nanoseconds, and is 0 for a new copy. An empty folder is made a copy here. Raises Refused for any
        other folder without a marker.
        """
        marker, path = self._read_marker(), self._place.path
        if marker is not None:
            return int(marker["synced_ns"])
        with disk_errors(path):
            used = any(each.name != "lost+found" for each in path.iterdir()) if path.is_dir() else path.exists()
        if used:
            raise Refused(
                f"{path} is in use, and is not a standby's copy",
                hint="if the application no longer uses it: `threefold standby --rebuild` makes it one, and sets aside "
                'what the stores lack; if both sites share it: on_failover = "shared" in [[files]]',
            )
        self._write_marker(0, {})
        return 0

    def _read_marker(self) -> dict[str, Any] | None:
        """Read the marker that makes the folder a copy; return None if it is missing, invalid, or for another path."""
        with disk_errors(self._marker), suppress(FileNotFoundError, ValueError, KeyError):
            marker = json.loads(self._marker.read_text())
            return marker | {"synced_ns": int(marker["synced_ns"])} if marker["path"] == str(self._place.path) else None
        return None

    def _write_marker(self, synced_ns: int, links: Mapping[str, str]) -> None:
        """Write the marker that makes the folder a copy, with the time up to which its files are on the disk.

        ``links`` has the targets of the links that the folder had when it became a copy.
        """
        content = json.dumps({"path": str(self._place.path), "synced_ns": synced_ns, "links": links})
        with disk_errors(self._marker):
            mode = 0o700 if self._is_in_own_folder else 0o777  # a private parent folder may protect the original
            self._marker.parent.mkdir(mode=mode, parents=True, exist_ok=True)
            write_durably(self._marker, content)

    async def _sync(self) -> None:
        """Write the copy's files to the disk, and record in the marker up to which time that is certain."""
        until_ns = microseconds(self._clock.now()) * 1000 - _CTIME_LAG_NS
        await sync_files(self._root, self._links)
        self._write_marker(until_ns, (self._read_marker() or {}).get("links", {}))
        self._unsynced, self._synced_at = False, self._clock.monotonic()

    # --- a switch to this site ---

    async def complete(self, moment: Moment) -> None:
        """Complete the copy for a switch: compare all of it with ``moment``, the end of the fenced log, and sync it.

        Files that fail are tried a few times, and then listed in ``problems``. Raises ThreefoldError, for example if
        the stores do not answer or the disk is full.
        """
        self._moment = None
        for _ in range(_COMPLETE_ATTEMPTS):
            catalogue, _ = await self._read()  # raises during an outage of the stores, so that no file counts as lost
            if catalogue is None:
                return
            await leave_out_erased(catalogue, moment)
            restored = await self._compare(catalogue, moment, self._progress)
            if self._full:  # a switch must not go on without files that the stores have
                raise self._full[0]
            self.notes, self._updated_at = [*restored.notes(), *gap_notes(catalogue, moment)], self._clock.monotonic()
            self._mark_current(catalogue, moment)
            if restored.complete:
                return

    async def hand_over(self) -> None:
        """Give the folder to the application, by removing the marker that allows the standby to change it.

        Raises BadInput or Unavailable.
        """
        await self.close()
        self.state, self._updated_at = FilesCopyState.COPYING, None
        if os.path.lexists(self._marker):  # noqa: ASYNC240 - one lookup; raises no PermissionError
            with disk_errors(self._marker):
                self._marker.unlink()
                sync_folder(self._marker.parent)

    async def close(self) -> None:
        """Close the set's list of files. A later update reads it again, and compares the whole copy."""
        self._catalogue = self._moment = None
        await self._opened.aclose()


async def _versions_at(catalogue: Catalogue, moment: Moment, paths: Iterable[bytes]) -> list[Version]:
    """Return the versions that these paths and their parent folders have at ``moment``, in tree order.

    A path that is absent at that moment gets a version that means a deletion.
    """
    found = []
    for number, path in enumerate(with_parents(paths), 1):
        first = next(catalogue.select(moment, under=path), None)
        if first is None or first.version.path == path:
            found.append(first.version if first else Version(path))
        if number % ENTRIES_AT_ONCE == 0:
            await asyncio.to_thread(int)  # lets the event loop run
    return found
