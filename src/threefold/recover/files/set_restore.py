"""The second half of `threefold recover`: restores each set of files for the moment of the recovered database.

The files follow the database, so their moment is fixed, and their failure cannot prevent its recovery. The data
folder's marker has that moment until all sets are complete, so the same command continues with the files alone.

A set is written only to a path that was absent or empty when this recovery took it, and nothing there is overwritten or
deleted: the application may have started to use it since an interruption. With `Reuse`, a path with files is taken too,
and those that differ are set aside first, once. The same holds for a path that cannot be moved away, such as a mount
point, but there only files with the set's names are set aside.

Each set is first examined for the damage of ransomware, and then gets its last good versions (recover/damage).
Its erased files stay erased (erased_files.py).

With ``--files-later``, `LaterSets` restores some sets after the application has started. A set can follow the
application if it is large, and goes to its original path, which was absent or empty. Any other set in the settings is
restored first: the application may need a key at its start, and a folder with other files has to be compared with the
whole list of files.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound, Refused, ThreefoldError
from threefold.kernel.file_versions import FileVersions
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.output.words import plural, shown_path
from threefold.kernel.parsing.time_text import iso
from threefold.postgres.server.data_folders import links
from threefold.protect.files.late_restore import bringing as later_restore
from threefold.protect.files.late_restore.placing import can_place_in
from threefold.protect.files.late_restore.record import RecordWriter, State, read_state, remove_record
from threefold.protect.files.reporting.retired import began_us, retired_sets
from threefold.protect.files.restoring.files_doubts import doubts_of
from threefold.protect.files.restoring.files_restore import Existing, Restored, restore_files
from threefold.protect.files.restoring.in_place import stored_as_folders
from threefold.protect.files.restoring.parents import guessed_parent_notes, is_recorded
from threefold.protect.files.sources.file_source import excluding
from threefold.protect.files.sources.folder_source import followed_folders
from threefold.protect.files.sources.mounts import ends_with_container, is_volume, mounted_within
from threefold.recover.damage.set_examination import SetExamination, examine_sets
from threefold.recover.files.erased_files import AskRows, leave_out_erased
from threefold.recover.files.files_request import FilesRequest, RecoveredSet, Reuse
from threefold.recover.folder.destination import existing_parent
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import PendingFiles, editing_marker, read_marker
from threefold.recover.reuse.aside_files import aside_folder, inside, set_aside_differing
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import Moment, Why, parse_moment
from threefold.storage.files.file_version import Kind, microseconds, time_of
from threefold.storage.files.set_stores import SetStores
from threefold.storage.files.single_files import open_with_single_copies
from threefold.storage.stores.store import ObjectStore

_EXISTS: Final = "exists"
NOT_EMPTY: Final = "is not empty"

_ASIDE_IN_SET: Final = ".threefold-replaced"


class SetPaths:
    """Takes a path for each set. ``aside`` is the folder for the existing files that have to make way.

    The choices go into ``record``, which the caller saves in the marker before it writes to a path.
    """

    def __init__(self, request: FilesRequest, record: PendingFiles, moment: Moment, aside: Path) -> None:
        self._request = request
        self._record = record
        self._moment = moment
        self._aside = aside

    def take(self, found: RecoveredSet, catalogue: Catalogue) -> None:
        """Choose the path to which a set is restored, and note in the record that this recovery has taken it.

        This is the first candidate that is free, that an earlier run has taken, or whose content may be reused or
        merged. Raises Refused if there is none.
        """
        root = next(catalogue.select(self._moment))
        kind = Kind.FOLDER if root.version.path else root.version.kind
        taken = self._record.taken
        obstacles: list[str] = []
        begun = [Path(path) for path in self._record.later if taken.get(path) == found.name]
        for path in begun or self._request.candidates(found):
            found.resumed = taken.get(str(path)) == found.name
            why = "belongs to another set" if str(path) in taken else _obstacle(path, kind)
            if why in {_EXISTS, NOT_EMPTY} and path.is_dir() == (kind is Kind.FOLDER):
                why = self._take_with_content(found, path, kind, why)
            if found.resumed or not why:
                found.into = path
                found.notes = [f"{each}, so the files are in {path}" for each in obstacles]
                taken[str(path)] = found.name
                return
            obstacles.append(f"{shown_path(str(path))} {why}")
        raise Refused(" and ".join(obstacles), hint="move it away, or name another folder with --files-into")

    def _take_with_content(self, found: RecoveredSet, path: Path, kind: Kind, why: str) -> str:
        """Record that a path with content is reused or merged, and return ""; or return the reason against that."""
        if reuse := self._request.reuse:
            why = self._why_not_reused(found, path, reuse)
            if not why:
                self._record.occupied.append(str(path))
            return why
        if not self._must_stay(path):
            return why
        self._record.merged.append(str(path))
        # Otherwise the different files stay and are named: they may be newer than those of the stores.
        if not found.incomplete and (kind is Kind.FOLDER or self.can_keep_aside()):
            self._record.occupied.append(str(path))
        return ""

    def _must_stay(self, path: Path) -> bool:
        """Decide whether a set is merged into its original path, whose content cannot be moved away.

        That holds for a mount point or a volume, and for a folder that has nothing but the database or the settings.
        If the request ``merges``, it holds for any path, such as the settings that an application's package has made.
        """
        if path.parent == self._request.folder or not os.access(path, os.W_OK):
            return False
        own = inside(path, self.own_folders())
        if b"." in own:
            return False
        return bool(self._request.merges or _has_only(path, own) or mounted_within(path) or is_volume(path))

    def can_keep_aside(self) -> bool:
        """Decide whether files can be set aside next to the data folder, and would last there.

        In a container, the data folder can be a volume whose parent is read-only, or is deleted at the exit.
        """
        parent = existing_parent(self._aside)
        return os.access(parent, os.W_OK) and not ends_with_container(parent)

    def own_folders(self) -> list[Path]:
        """List the folders that no set may touch: those of the database, the settings, and the files set aside."""
        data_dir = self._request.data_dir
        settings = self._request.settings
        return [data_dir, data_dir / "pg_wal", *links(data_dir).values(), self._aside, *filter(None, [settings])]

    def _why_not_reused(self, found: RecoveredSet, path: Path, reuse: Reuse) -> str:
        """Return the reason why ``--reuse`` must not take this existing path for the set, or "" if it may."""
        if found.incomplete:
            return "may have files of this moment that the stores lack"
        if found.name not in reuse.exclude and path.parent != self._request.folder:
            return "has files, and the settings have no [[files]] table for it"
        excluded = excluding(reuse.exclude.get(found.name, ()))
        own = (*self.own_folders(), reuse.settings)
        if any(name == b"." or not excluded(name) for name in inside(path, own)):
            return "contains the database or the settings"
        return ""


def _has_only(folder: Path, own: Sequence[bytes]) -> bool:
    """Decide whether each entry of a folder leads to one of the relative paths in ``own``.

    It is not enough that the folder contains them: /etc can have the settings, among much else.
    """
    names = {os.fsdecode(each.partition(b"/")[0]) for each in own}
    return bool(names) and all(each.name in names for each in folder.iterdir())


def _obstacle(path: Path, kind: Kind) -> str:
    """Return the reason why a set cannot be written to this path, such as "is not empty", or "" if it can.

    A link at the path is followed, as the agent does.
    """
    try:
        path = Path(os.path.realpath(path))
        if path.exists() and (kind is not Kind.FOLDER or not path.is_dir()):
            return _EXISTS
        if path.exists() and any(each.name != "lost+found" for each in path.iterdir()):
            return NOT_EMPTY
        parent = existing_parent(path)
        return "" if parent.is_dir() and os.access(parent, os.W_OK | os.X_OK) else "cannot be written"
    except OSError as error:
        return f"cannot be read ({error.strerror})"


def has_usable_root(outline: Catalogue, moment: Moment) -> bool:
    """Decide whether a set may be restored after the application's start, as far as its root folder is concerned.

    The set has to be a folder at this moment, in which its owner can keep the record of the unfinished restore.
    """
    root = next(outline.select(moment), None)
    return root is not None and root.version.kind is Kind.FOLDER and root.version.mode & stat.S_IRWXU == stat.S_IRWXU


class LaterSets:
    """Restores the sets whose files follow the application's start, and keeps the record of each such restore open.

    `threefold status` shows these restores as running until `close`.
    """

    def __init__(self, data_dir: Path, moment: Moment, command: str, recovery: str) -> None:
        """Prepare to restore sets as of ``moment`` for the recovery of ``data_dir``. No record is opened yet."""
        self._data_dir = data_dir
        self._moment = moment
        self._command = command
        self._recovery = recovery
        self._records: dict[Path, RecordWriter] = {}
        self._stack = ExitStack()

    def close(self) -> None:
        """Close the records of all sets, so that their restores no longer count as running."""
        self._stack.close()

    async def begin(self, root: Path, catalogue: Catalogue, owners: str | None) -> None:
        """Prepare a set for the application's start: create its folder, with a record that its files are to come.

        The folder gets its stored owner and mode. ``catalogue`` can be an outline instead of the whole list of files.
        """
        if read_state(root) is None:
            chosen = [next(catalogue.select(self._moment))]
            await restore_files(
                catalogue.stores,
                catalogue,
                chosen,
                root,
                NoProgress(),
                existing=Existing.RESUME,
                sync=False,
                owners=owners,
            )
        with disk_errors(root):
            record = self._records[root] = await asyncio.to_thread(lambda: RecordWriter(root.resolve()))
            self._stack.callback(record.close)
            state = State(str(self._data_dir), catalogue.summary.run, self._command, recovery=self._recovery)
            await asyncio.to_thread(later_restore.begin, record, state)

    async def fill(
        self, root: Path, catalogue: Catalogue, progress: Progress, owners: str | None
    ) -> tuple[Restored, list[str]]:
        """Restore the files that are still missing from a set after `begin`; return the result and the notes."""
        with disk_errors(root):
            return await later_restore.fill(self._records[root], catalogue, self._moment, progress, owners=owners)


async def recover_files(  # noqa: PLR0913 - options with defaults, given by name
    request: FilesRequest,
    stored: Iterable[str],
    *,
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    clock: Clock,
    progress: Progress,
    outlines: Mapping[str, Awaitable[Catalogue | None]] | None = None,
    before_later: Callable[[list[RecoveredSet]], Awaitable[None]] | None = None,
    check_rows: Callable[[list[RecoveredSet], Progress], Awaitable[None]] | None = None,
    ask_rows: AskRows | None = None,
) -> list[RecoveredSet]:
    """Restore the application's files for the moment of the recovered database, and return each set's outcome.

    Call this after `recover` with ``files``. It covers the ``stored`` and the configured sets. An error of one set is
    kept in its outcome, and does not stop the others.

    ``outlines`` has the short catalogues of the sets that may follow the application's start (`LaterSets`).
    ``before_later`` gets the sets that the application needs, when all of them are restored or can follow.
    ``check_rows`` gets all sets at the end, while the same command would still continue this recovery.
    """
    sets = [RecoveredSet(name) for name in sorted({*request.configured, *stored})]
    if sets:
        progress.note("the database is recovered; its files follow")
    async with AsyncExitStack() as stack:

        async def read_catalogue(name: str) -> Catalogue:
            """Read a set's whole list of files from the stores, and keep it open until all sets are done."""
            progress.step("files-plan", f"{name}: reading the list of files", unit="objects")
            set_stores = SetStores(stores, keyring, clock, name, note=progress.note)
            return await stack.enter_async_context(open_with_single_copies(set_stores))

        recovery = _FilesRecovery(request, progress, clock.now(), read_catalogue, ask_rows)
        stack.callback(recovery.later.close)
        # If the application is waiting to start, the sets that it needs come first.
        is_waiting = outlines is not None or recovery.has_later_sets
        first = [each for each in sets if not is_waiting or request.is_needed(each.name)]
        await recovery.restore_all(first, outlines or {})
        if before_later:
            await before_later(first)
        for each in first:
            with _keeping_error(each):
                await recovery.fill(each)
        await recovery.restore_all([each for each in sets if each not in first], {})
    if check_rows:
        await check_rows(sets, progress)
    if all(each.written for each in sets):
        recovery.finish(sets)
    return sets


@contextmanager
def _keeping_error(found: RecoveredSet) -> Iterator[None]:
    """Store an error of the block in the set's outcome instead of raising it, so that the other sets go on."""
    try:
        yield
    except ThreefoldError as error:
        found.error = error


class _FilesRecovery:
    """Carries out the steps of restoring the sets, and keeps their state in the data folder's marker.

    An interrupted recovery continues from that state, the marker's `PendingFiles`.
    """

    def __init__(
        self,
        request: FilesRequest,
        progress: Progress,
        now: datetime,
        read: Callable[[str], Awaitable[Catalogue]],
        ask_rows: AskRows | None,
    ) -> None:
        """Load the state of the files' recovery from the data folder's marker. ``read`` loads a set's catalogue."""
        self._request = request
        self._progress = progress
        self._now = now
        self._read_catalogue = read
        self._ask_rows = ask_rows
        self._aside = aside_folder(request.data_dir, now) / "files"
        self._compared: set[str] = set()
        self._marker = read_marker(request.data_dir)
        self._record = self._marker.required_files()
        self._record.versions = request.versions or self._record.versions
        self._attacked_us = microseconds(request.attacked) if request.attacked else None
        self._moment = parse_moment(self._record.moment)
        self._paths = SetPaths(request, self._record, self._moment, self._aside)
        self._catalogues: dict[str, Catalogue] = {}  # the whole lists of files, by set; outlines are not kept here
        self.later = LaterSets(request.data_dir.resolve(), self._moment, request.command, self._record.recovery)

    @property
    def has_later_sets(self) -> bool:
        """Tell whether an earlier run of this recovery has let a set follow the application's start."""
        return bool(self._record.later)

    async def restore_all(
        self, sets: Sequence[RecoveredSet], outlines: Mapping[str, Awaitable[Catalogue | None]]
    ) -> None:
        """Restore these sets, or prepare for `fill` those that follow the application's start.

        Each step is done for all sets before the next one, because one set may be inside another.
        """
        # Find the sets that have files for this moment.
        ready: dict[str, Catalogue] = {}
        for each in sets:
            with _keeping_error(each):
                outline = await outlines[each.name] if each.name in outlines else None
                is_usable = outline is not None and has_usable_root(outline, self._moment)
                catalogue = outline if outline and is_usable else await self._catalogue(each)
                if self.has_files(each, catalogue):
                    ready[each.name] = catalogue
        sets = [each for each in sets if each.name in ready]

        # Find the good versions of those whose whole lists are read.
        await self._take_good_versions([each for each in sets if each.name in self._catalogues])
        sets = [each for each in sets if not each.error]

        # Take a path for each.
        retired = retired_sets(list(ready.values()), self._request.configured)
        for each in sets:
            each.retired = retired.get(each.name, "")
            with _keeping_error(each):
                self._paths.take(each, ready[each.name])
                self._save(self._record)
        self._choose_later(sets)

        # Restore those that the application waits for.
        for step in (self.set_aside, self.restore):
            for each in sets:
                if each.into and not each.follows and not each.error:
                    with _keeping_error(each):
                        await step(each, await self._examined_catalogue(each))

        # Prepare the folders of the others.
        for each in sets:
            if each.into and each.follows:
                with _keeping_error(each):
                    guessed = self._has_unknown_parent(each.into, ready[each.name])
                    await self.later.begin(each.into, ready[each.name], self._owners(each))
                    if guessed:
                        each.notes += guessed_parent_notes(each.into)

    async def _catalogue(self, found: RecoveredSet) -> Catalogue:
        """Return the set's whole list of files, which is read from the stores at the first call."""
        if found.name not in self._catalogues:
            self._catalogues[found.name] = await self._read_catalogue(found.name)
        return self._catalogues[found.name]

    async def _take_good_versions(self, sets: Sequence[RecoveredSet]) -> None:
        """Examine these sets, and make the catalogue of each select its last good versions, and no erased file."""
        rule = FileVersions(self._record.versions) if self._record.versions else None
        catalogues = [self._catalogues[each.name] for each in sets]
        examined = [
            SetExamination(each, self._moment, rule, self._progress, self._request.accept) for each in catalogues
        ]
        try:
            self._attacked_us = await examine_sets(examined, self._attacked_us)
        except ThreefoldError as error:
            for each in sets:
                each.error = error
            return
        for found, examination in zip(sets, examined, strict=True):
            found.good = await asyncio.to_thread(examination.good_versions)
            if found.good:
                self._catalogues[found.name].correct(self._moment, found.good.corrections)
            await leave_out_erased(self._catalogues[found.name], self._moment, found.original, self._ask_rows)

    async def _examined_catalogue(self, found: RecoveredSet) -> Catalogue:
        """Return the set's whole list of files, and examine it now if only its outline was read so far."""
        is_new = found.name not in self._catalogues
        catalogue = await self._catalogue(found)
        if is_new:
            await self._take_good_versions([found])
        if found.error:
            raise found.error
        return catalogue

    async def _put_unclear_aside(self, found: RecoveredSet, catalogue: Catalogue) -> None:
        """Write the later versions of the unclear files next to the data folder, so that a person can compare them."""
        if not (found.good and found.good.unclear_versions and self._paths.can_keep_aside()):
            return
        recovered = datetime.fromisoformat(self._marker.finished_at)
        aside = aside_folder(self._request.data_dir, recovered) / "later" / found.name
        with suppress(ThreefoldError, OSError):  # the stores keep them, and the result says how to get them
            aside.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            chosen = found.good.unclear_versions
            await restore_files(catalogue.stores, catalogue, chosen, aside, self._progress, existing=Existing.RESUME)
            found.unclear_in = aside

    def _choose_later(self, sets: Sequence[RecoveredSet]) -> None:
        """Decide which of the large sets are restored after the application's start, and set their ``follows``.

        A set that has begun to follow in an earlier run goes on, whatever the options are.
        """
        record = self._record
        large = [each for each in sets if each.into and each.name not in self._catalogues]
        for each in large:
            path = str(each.into)
            is_fresh = path == each.original and not each.resumed and path not in record.occupied + record.merged
            is_inner = any(Path(other.original) in Path(path).parents for other in large)
            if is_fresh and not is_inner and can_place_in(existing_parent(Path(path))):
                record.later.append(path)
                self._save(record)
            elif path == each.original and path not in record.later + record.done:
                self._progress.note(
                    f"{each.name} is restored before the start: its path has files, is in another set, or is on a "
                    "file system that cannot move a file without replacing one"
                )
        for each in sets:
            each.follows = str(each.into) in record.later and str(each.into) not in record.done

    async def fill(self, found: RecoveredSet) -> None:
        """Restore the files of a set that follows the application's start; do nothing for any other set."""
        if found.into is None or found.error or not found.follows:
            return
        catalogue = await self._examined_catalogue(found)
        await self._check_selection(found, catalogue)
        found.restored, notes = await self.later.fill(found.into, catalogue, self._progress, self._owners(found))
        found.follows = False
        found.resumed = True
        found.notes += notes
        await self._conclude(found, found.restored, catalogue)

    def _owners(self, found: RecoveredSet) -> str | None:
        """Return whether the set's owners are restored by "name" or by "number"; None leaves that to the restore."""
        return self._request.owners or self._request.configured_owners.get(found.name)

    def has_files(self, found: RecoveredSet, catalogue: Catalogue) -> bool:
        """Decide whether the stores have files of the set for this moment, and record in ``found`` what they lack.

        Returns False for a set whose protection began later. Raises NotFound for any other set without files.
        """
        found.original = self._request.configured.get(found.name, catalogue.source)
        found.incomplete = catalogue.incomplete(self._moment)
        found.unstored = catalogue.unstored(self._moment)
        found.lacking_before = catalogue.unsaved(self._moment)
        if next(catalogue.select(self._moment), None):
            return True
        began = time_of(began_us(catalogue))
        at = self._moment.at
        if at and at < began and not catalogue.lost:
            found.added_later = True
            found.incomplete = f"{found.name} is protected only since {iso(began)}"
            return False
        raise NotFound(
            found.incomplete or "the stores have none of its files for this moment",
            hint=f"`threefold files restore {found.name} --into DIR` restores its newest state",
        )

    async def set_aside(self, found: RecoveredSet, catalogue: Catalogue) -> None:
        """Move the existing files that differ from the stored set out of its path, before the set is restored.

        This is done once, and only for a path that had files when it was taken.
        """
        if found.into is None or str(found.into) not in self._record.occupied:
            return
        reuse = self._request.reuse
        merged = str(found.into) in self._record.merged
        if reuse is None and not merged:
            raise Refused(f"{shown_path(str(found.into))} {NOT_EMPTY}", hint="run the same command with --reuse")
        root = found.into.resolve()
        aside = self._aside / found.name
        if root.is_dir() and not self._paths.can_keep_aside():
            aside = root / _ASIDE_IN_SET / self._aside.parent.name
        patterns = excluding(reuse.exclude.get(found.name, ()) if reuse else ())
        sets = map(Path, (*self._record.taken, *self._request.configured.values()))
        untouched = inside(root, (*sets, *self._paths.own_folders(), root / _ASIDE_IN_SET))
        with disk_errors(root):
            moved = await set_aside_differing(
                root,
                catalogue,
                self._moment,
                excluded=lambda name: name in untouched or patterns(name),
                keep_others=merged,
                aside=aside,
                recovered=datetime.fromisoformat(self._marker.finished_at),
                progress=self._progress,
                links=self._links(found, root, catalogue),
            )
        if moved:
            kind = "different file" if merged else "later or different file"
            found.notes.append(f"moved {plural(moved, kind)} to {shown_path(str(aside))}")
        self._compared.add(found.name)
        self._record.occupied.remove(str(found.into))
        self._save(self._record)

    async def restore(self, found: RecoveredSet, catalogue: Catalogue) -> None:
        """Write the set's files into the path that was taken for it, unless an earlier run has completed them."""
        if found.into is None or found.error:
            return
        await self._check_selection(found, catalogue)
        if str(found.into) in self._record.done and found.into.exists():
            found.doubts = await asyncio.to_thread(doubts_of, catalogue, self._moment)
            await asyncio.to_thread(_remove_record, found.into)
            return
        if found.into.parent == self._request.folder:
            with disk_errors(found.into.parent):  # private, because a parent folder may have protected the original
                found.into.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        guessed = self._has_unknown_parent(found.into, catalogue)
        chosen = catalogue.select(self._moment)
        is_first_merge = str(found.into) in self._record.merged and not found.resumed
        existing = Existing.ADOPT if found.name in self._compared or is_first_merge else Existing.RESUME
        found.restored = await restore_files(
            catalogue.stores,
            catalogue,
            chosen,
            found.into,
            self._progress,
            existing=existing,
            trusted_before_ns=microseconds(self._now) * 1000 if found.name in self._compared else 0,
            owners=self._owners(found),
            all_must_fit=False,
            links=self._links(found, found.into, catalogue),
        )
        await self._conclude(found, found.restored, catalogue)
        if guessed:
            found.notes += guessed_parent_notes(found.into)

    async def _check_selection(self, found: RecoveredSet, catalogue: Catalogue) -> None:
        """Report if an earlier run chose other files for the set. They stay, because the user may have changed them."""
        digest = await asyncio.to_thread(_selection_digest, catalogue, self._moment)
        found.superseded = self._record.selections.setdefault(str(found.into), digest) != digest
        self._save(self._record)
        if found.superseded:
            found.notes.append("files may be missing or outdated: the stores have got newer ones since the earlier run")

    async def _conclude(self, found: RecoveredSet, done: Restored, catalogue: Catalogue) -> None:
        """Add the doubts and notes of a set's restore to its outcome, and mark the set as done if nothing is left.

        A complete set needs no record of an unfinished restore, neither its own nor that of an earlier recovery, so
        that record is removed.
        """
        await self._put_unclear_aside(found, catalogue)
        is_judged = found.good is not None
        found.doubts = await asyncio.to_thread(
            doubts_of, catalogue, self._moment, restored=done.files, is_judged=is_judged
        )
        found.notes += done.notes(has_option=True)
        if found.into and found.written:
            self._record.done.append(str(found.into))
            self._save(self._record)
            await asyncio.to_thread(_remove_record, found.into)

    def _has_unknown_parent(self, path: Path, catalogue: Catalogue) -> bool:
        """Decide whether restoring a set to ``path`` creates a parent folder whose owner and mode are not stored."""
        in_a_set = any(str(each) in self._record.taken for each in path.parents)
        is_stored = in_a_set or is_recorded(path.parent, catalogue.summary.parents)
        return not is_stored and not os.path.lexists(path.parent)

    def _links(self, found: RecoveredSet, root: Path, catalogue: Catalogue) -> frozenset[bytes]:
        """Return the symbolic links in the set's folder through which the restore may write.

        These are the links that the settings follow, and that the application's own folder still has. A restored link
        is not among them.
        """
        keeps_content = self._request.reuse or str(found.into) in self._record.merged
        is_own = str(found.into) == found.original and keeps_content
        followed = self._request.follow.get(found.name, ()) if is_own else ()
        links = followed_folders(root, followed)
        return stored_as_folders(catalogue, self._moment, links)

    def finish(self, sets: Sequence[RecoveredSet]) -> None:
        """End the recovery of the files, by removing its state from the marker.

        As root, this also gives a private folder that has only the sets to their owner, so that the application can use
        it.
        """
        folder = self._request.folder
        inside = [each.into for each in sets if each.into and each.into.parent == folder]
        with suppress(OSError):
            owners = {each.lstat().st_uid for each in inside} - {0}
            private = folder.lstat().st_uid == 0 and folder.lstat().st_mode & 0o777 == 0o700
            is_own_folder = private and folder != Path.home() and set(folder.iterdir()) == set(inside)
            if is_own_folder and len(owners) == 1:
                os.chown(folder, owners.pop(), -1)
        self._save(None)

    def _save(self, record: PendingFiles | None) -> None:
        """Write the state of the files' recovery into the data folder's marker; None says that nothing remains."""
        with disk_errors(self._request.data_dir), editing_marker(self._request.data_dir) as marker:
            marker.files = record
            marker.moment = self._record.moment  # a recovery that was killed, but used, has not written it


def _selection_digest(catalogue: Catalogue, moment: Moment) -> str:
    """Return a digest of the paths and contents that the set has at this moment. Blocks."""
    digest = hashlib.sha256()
    for version, why in catalogue.select(moment):
        if why is not Why.DELETED_SHORTLY_BEFORE:  # the rows decide about those, and can change between two runs
            digest.update(b"%b\0%b\0" % (version.path, version.data))
    return digest.hexdigest()


def _remove_record(root: Path) -> None:
    """Remove the record of an unfinished ``--files-later`` restore from a set's folder."""
    with disk_errors(root):
        remove_record(root)
