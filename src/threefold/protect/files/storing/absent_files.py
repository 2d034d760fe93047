"""Distinguishes deleted files from absent ones: those of a missing or replaced volume, and those still to come.

The journal has the identity of the set's root, of each mount point in it and of each followed link. If one of them has
changed and stored files are missing below it, that place is *held*: its missing files stay in the stores as current
files. New files are stored as usual. The hold survives restarts, and ends when no file is missing, or when the
administrator accepts it.

On another volume, one missing file is enough for a hold. More than half have to be missing in another folder of the
same volume, which a deployment may have put there, and where a new identity is expected: after a recovery or a
fail-over, and in a set whose journal has no identities yet. Where a file system has no usable identity, all have to be
missing.

A file that an unfinished restore has yet to bring (late_restore/record.py) is *awaited*, and is no reason for a hold.
It is missing, but not deleted, and so stays the current version in the stores. A second recovery gives it, and prune
keeps it. A path stops being awaited when the restore has placed it, or when the agent has stored a version that the
application wrote there. From then on, a missing file is a deleted one.

A placed file that is still as the restore left it has its content in the stores already. The agent reads it only after
the restore has ended, so that commits wait only for the application's own changes.

An *identity* recognises a folder or a file across restarts of the machine (statfs(2), statx(2)). The number of a device
can change with each start. An inode number alone is not enough either: the roots of all file systems of one type have
the same, and a new folder can get that of a deleted one. So an identity has the inode number and the time of the
creation. Where that time lacks nanoseconds, it also has the id of the file system, which can change with the device.
"""

from __future__ import annotations

import ctypes
import os
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from threefold.protect.files.late_restore.record import (
    PathMark,
    PathMarks,
    fingerprint,
    read_marks,
    read_state,
    restore_left,
)
from threefold.protect.files.reporting.gaps import Missing
from threefold.protect.files.sources.file_source import Stat
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.sources.mounts import MountWatch, mount_with, own_mounts
from threefold.protect.files.sources.path_changes import is_within
from threefold.protect.files.storing.stored import StoredFiles
from threefold.protect.reports.files_beacon import RestoreLeft
from threefold.storage.files.choice import NO_LIMIT
from threefold.storage.files.file_version import Kind
from threefold.storage.files.set_objects import Volume

Walk = Callable[[bytes], Iterator[tuple[bytes, Stat | OSError]]]
_SAMPLE: Final = 1000  # of the stored files, to find out whether most are missing

# linux/fcntl.h and linux/stat.h
_AT_FDCWD: Final = -100
_AT_SYMLINK_NOFOLLOW: Final = 0x100
_STATX_BTIME: Final = 0x800
_STATX_BYTES: Final = 256
_MASK_AND_BTIME: Final = struct.Struct("=I76xqI")
_STATX: Final = getattr(ctypes.CDLL(None), "statx", None)


class Absence:
    """Decides for one set, during one run, which missing files count as deleted, and which are held in the stores.

    The methods block, and may run in several threads. ``state`` has the volumes for the journal, and the holds among
    them. ``recorded`` has the volumes that the journal had at the start. ``is_accepted`` says whether the administrator
    has accepted a hold's deletions, and ``on_accepted`` then gets the number of those files.
    """

    def __init__(
        self,
        folder: FolderSource,
        stored: StoredFiles,
        recorded: Sequence[Volume],
        *,
        line: int,
        now_us: Callable[[], int],
        is_accepted: Callable[[Missing], bool],
        on_accepted: Callable[[int], None],
    ) -> None:
        """Start from the ``recorded`` volumes with no files held, and begin watching the mounts of ``folder``."""
        self.state: tuple[tuple[Volume, ...], tuple[Missing, ...]] = tuple(recorded), ()
        self.awaited = AwaitedFiles(folder, stored, line)
        self._folder = folder
        self._stored = stored
        self._line = line
        self._now_us = now_us
        self._is_accepted = is_accepted
        self._on_accepted = on_accepted
        self._held: dict[bytes, int] = {}  # since when each held place has its present identity
        self._mounts = MountWatch(folder.real_roots)
        self._reviewed: object = None  # the identity of the folder at the last review; None: a review is needed
        self._is_outdated = False
        self._reviewing, self._polling = threading.Lock(), threading.Lock()

    def close(self) -> None:
        """Stop watching the mounts, and close the marks of an unfinished restore."""
        with self._polling:
            self._mounts.close()
        self.awaited.close()

    def review(self, walk: Walk) -> None:
        """Decide again which places of the set are held, because their volume is absent or is another one.

        It precedes each scan of the whole set. ``walk`` lists the files below a place.
        """
        with self._reviewing:
            identity = self._folder.identity()
            with self._polling:
                if self._mounts.changed() or self._is_outdated or identity != self._reviewed:
                    self._reviewed, self._is_outdated = None, False
            self._folder.locate()
            self.awaited.review()
            old = {os.fsencode(each.path): each for each in self.state[0]}
            expected = b"" not in old or old[b""].line != self._line
            places = self._folder.places
            found = {
                path: self._judge(path, old.get(path), walk, expected=expected) for path in sorted({*places, *old})
            }
            self._held = {path: volume.seen_us for path, (volume, missing) in found.items() if missing}
            volumes = tuple(volume for path, (volume, missing) in found.items() if missing or path in places)
            self.state = volumes, tuple(missing for _, missing in found.values() if missing)
            self._reviewed = identity

    def keeps(self, path: bytes, *, is_gone: bool) -> bool:
        """Decide whether the stored version of a path must stay the current one, whatever the folder has there.

        ``is_gone`` says that the path was found absent. Its version then stays if a restore has yet to bring it, or if
        it was stored before a held place above it got its present identity. A held place keeps its own version too: an
        empty mount point has another owner and mode than the volume.
        """
        if is_gone and self.awaited.keeps(path):
            return True
        held = self._held
        if not held or not (path in held or (is_gone and is_within(path, held))):
            return False
        version = self._stored.current(path)
        if version is None or self._folder.excluded(path):
            return False
        return path in held or any(version.changed_us <= at for top, at in held.items() if is_within(path, {top}))

    def may_delete(self, path: bytes) -> bool:
        """Decide whether a path that was just found absent may be stored as deleted.

        A volume can go away during a scan. So after a change of the mounts or of the root, no path may until the next
        `review`.
        """
        with self._polling:
            if self._mounts.changed() or self._reviewed is None or self._reviewed != self._folder.identity():
                self._is_outdated = True
            if self._is_outdated:
                return False
        return not self.keeps(path, is_gone=True)

    def needs_review(self) -> bool:
        """Decide whether the set needs a scan, so that `review` judges its places again.

        That is so if a restore has begun or ended, if `may_delete` has refused for lack of a review, or if missing
        files are coming back.
        """
        if self.awaited.needs_review():
            return True
        returned = (each.first for each in self.state[1] if each.first is not None)
        return self._is_outdated or any(self._is_there(path) for path in returned)

    def _judge(self, path: bytes, old: Volume | None, walk: Walk, *, expected: bool) -> tuple[Volume, Missing | None]:
        """Decide whether one place is held, by comparing its present identity and files with its ``old`` record.

        Returns its new record for the journal, and its missing files if it is held. ``expected`` says that a new
        identity alone is no sign of a fault, as after a recovery. The module's docstring has the rules.
        """
        now_us, (mount, folder) = self._now_us(), self._identify(path)
        was_held = old is not None and bool(old.held_us)
        is_same = old is not None and old.folder == folder
        seen_us = old.seen_us if old and is_same else now_us
        volume = Volume(os.fsdecode(path), mount, folder, self._line, seen_us)
        if old is not None and self._is_no_longer_followed(path, old):
            self._on_accepted(sum(1 for _ in self._stored.files(path)))
            return volume, None
        is_absent = not folder and path in self._folder.roots
        is_other_volume = not is_same and not expected and (old is None or old.mount != mount)
        if not (is_absent or was_held or is_other_volume):
            share = self._missing_share(path) if not is_same or is_weak(folder) else 0.0
            if share < 1 if is_same else share <= 0.5:
                return volume, None
            volume = volume._replace(seen_us=(seen_us := now_us))
        gone = self._missing(path, seen_us, walk)
        first = next(gone, None)
        held_us = old.held_us if old and was_held else now_us
        missing = Missing(path, 0 if first is None else 1 + sum(1 for _ in gone), first, held_us, is_absent)
        if not is_absent and (first is None or self._is_accepted(missing)):
            self._on_accepted(missing.files)
            return volume, None
        return volume._replace(held_us=held_us), missing

    def _is_no_longer_followed(self, path: bytes, old: Volume) -> bool:
        """Decide whether a recorded place is still behind its link, which the settings have stopped following.

        Such a place is not held, because a link out of the set is a gap of its own.
        """
        if path in self._folder.places or is_weak(old.folder) or not old.folder:
            return False
        full = self._folder.full(path)
        return (real := os.path.realpath(full)) != full and identify(real) == old.folder

    def _identify(self, path: bytes) -> tuple[str, str]:
        """Return the identities of the mount that has this path and of the path itself; both are "" if it is absent."""
        full = self._folder.full(path)
        mount = mount_with(Path(os.fsdecode(full)), own_mounts())
        if not (folder := identify(full)):
            return "", ""
        return identify(bytes(mount.place)) if mount else "", folder

    def _missing_share(self, path: bytes) -> float:
        """Estimate which share of the stored files below a place is missing, from 0 to 1, by the first `_SAMPLE`."""
        sample = [each for each in islice(self._stored.files(path), _SAMPLE) if not self._folder.excluded(each)]
        gone = (path for path in sample if self._stat(path) is None)
        return sum(map(self._is_expected, gone)) / max(len(sample), 1)

    def _is_expected(self, path: bytes) -> bool:
        """Decide whether a stored file must be in the folder: no restore has yet to bring it, or has left it out."""
        return not (self.awaited.keeps(path) or self._stored.may_be_erased(path))

    def _missing(self, place: bytes, seen_us: int, walk: Walk) -> Iterator[bytes]:
        """Yield the missing files of a place that were stored before it got its present identity at ``seen_us``.

        Files that a restore has yet to bring are left out.
        """
        own = self._stored.current(place)
        if own is not None and own.kind is Kind.FILE:
            yield from [place] if own.size and not self._is_there(place) else []
            return
        for path, found in self._stored.differences(place, walk(place), NO_LIMIT):
            version = None if found or self._folder.excluded(path) else self._stored.current(path)
            is_old_file = version is not None and version.kind is not Kind.FOLDER and version.changed_us <= seen_us
            if is_old_file and self._is_expected(path):
                yield path

    def _is_there(self, path: bytes) -> bool:
        """Decide whether a missing file is back. An unmounted file leaves an empty one, which does not count."""
        found, version = self._stat(path), self._stored.current(path)
        return found is not None and (isinstance(found, OSError) or bool(found.size) or not (version and version.size))

    def _stat(self, path: bytes) -> Stat | OSError | None:
        """Return the status of one path in the folder, the error that hides it, or None if it does not exist."""
        return next((found for _, found in self._folder.walk(path, deep=False)), None)


class AwaitedFiles:
    """What one run of the agent knows of an unfinished restore in its set. ``line`` is the line of that run.

    The methods block, and may run in several threads. ``left`` is the state of the restore at the last look, or None
    without a restore.
    """

    def __init__(self, folder: FolderSource, stored: StoredFiles, line: int) -> None:
        self.left: RestoreLeft | None = None
        self._folder, self._stored, self._line = folder, stored, line
        self._marks: PathMarks | None = None  # of the restore that the last review has found
        self._last_run = 0  # the set's last run before the recovery
        self._has_seen_restore = False
        self._lock = threading.Lock()

    def close(self) -> None:
        """Close the marks of the restore's record, if they are open."""
        with self._lock:
            if self._marks is not None:
                self._marks.close()
            self._marks = None

    def review(self) -> None:
        """Find out whether a restore is unfinished. The answer holds until the next scan of the whole set."""
        state, self.left = read_state(self._folder.root), restore_left(self._folder.root)
        with self._lock:
            if self._marks is not None:
                self._marks.close()
            self._marks, self._last_run = (read_marks(self._folder.root), state.run) if state else (None, 0)
            self._has_seen_restore |= state is not None

    def needs_review(self) -> bool:
        """Update ``left``, and return whether a restore has begun or ended since the last review."""
        self.left = restore_left(self._folder.root)
        return (self.left is None) != (self._marks is None)

    def keeps(self, path: bytes) -> bool:
        """Decide whether a path that was found absent must not count as deleted, because a restore is bringing it."""
        if not self._has_seen_restore or self._folder.excluded(path):
            return False
        # The restore marks a path after it has placed it, so the path may have arrived since it was found absent.
        return self._is_awaited(path) or any(self._folder.walk(path, deep=False))

    def is_as_restored(self, path: bytes, found: Stat) -> bool:
        """Decide whether a file needs no reading, as it is unchanged since the restore placed its stored version."""
        if self._marks is None or found.kind is Kind.FOLDER:
            return False
        version = self._stored.current(path)
        if version is None or not self._stored.is_trusted(version):
            return False
        mark = fingerprint(version, found.inode, found.ctime_ns, found.mtime_ns)
        with self._lock:
            return self._marks is not None and mark in self._marks

    def _is_awaited(self, path: bytes) -> bool:
        """Decide whether the restore has yet to place a stored path.

        A path whose current version was stored since the recovery belongs to the application, and is not awaited.
        """
        version = self._stored.current(path)
        with self._lock:
            if self._marks is None or version is None or (version.line == self._line and version.run > self._last_run):
                return False
            return PathMark.PLACED.of(path) not in self._marks


def identify(path: bytes) -> str:
    """Return a text that identifies the folder or file at a path, and stays the same after a restart of the machine.

    Returns "" if nothing is there, or if that is unknown. Blocks.
    """
    try:
        created_ns = _created_ns(path)
        file_system = 0 if created_ns % 10**9 else os.statvfs(path).f_fsid
        return f"{file_system:x}:{os.lstat(path).st_ino:x}:{created_ns:x}"
    except OSError:
        return ""


def is_weak(identity: str) -> bool:
    """Return whether another volume can have the same identity, as on a FUSE or a network file system. Pure."""
    return identity.startswith("0:") and identity.endswith(":0")


def _created_ns(path: bytes) -> int:
    """Return when the entry at a path was created, or 0 where the file system or the C library does not give that."""
    answer = ctypes.create_string_buffer(_STATX_BYTES)
    if _STATX is None or _STATX(_AT_FDCWD, path, _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, answer):
        return 0
    mask, seconds, nanoseconds = _MASK_AND_BTIME.unpack_from(answer)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else 0
