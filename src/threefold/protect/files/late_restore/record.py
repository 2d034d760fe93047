"""The record of a restore that goes on while the application uses the folder (`threefold recover --files-later`).

The record is a folder in the set's root, so it stays with the files, and each agent of the set finds it. The restore
writes it, and the agent and `threefold status` read it. It has two files:

- ``state.json``: the `State`. The record counts from the moment at which this file exists.
- ``marks``: digests of what has happened to each path, which are only appended. It has no names, because the agent
  may run as any user.

The restore holds a lock on ``marks`` while it runs. The application can replace any entry of its folder, so no link is
followed. All functions block.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path
from typing import Final

from threefold.kernel.disk.file_lock import try_lock, wait_for_lock
from threefold.kernel.errors import Refused
from threefold.kernel.parsing.json_records import load_record, to_json
from threefold.protect.files.restoring import target_disk
from threefold.protect.files.sources.file_source import LATER_RECORD, LATER_STAGING
from threefold.protect.reports.files_beacon import RestoreLeft
from threefold.storage.files.file_version import Version
from threefold.storage.files.version_table import Scratch

OPEN_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_STATE: Final = b"state.json"
_MARKS: Final = b"marks"
_DIGEST_BYTES: Final = 16
_READ_BYTES: Final = 2**20


class PathMark(Enum):
    """What the restore has recorded about a path."""

    PLACED = b"placed"  # the path belongs to the application: if it is missing now, the application has deleted it
    UNOWNED = b"unowned"  # a folder that existed before the record, and lacks its stored owner and mode

    def of(self, path: bytes) -> bytes:
        """Return the digest by which the record stores this mark for a path."""
        return _digest(self.value, path)


def staged_mark(path: bytes, staging: int) -> bytes:
    """Return the mark which says that a file was complete in the staging folder with the number ``staging``.

    A file with this mark that has left that folder was placed.
    """
    return _digest(b"staged", b"%d\0%b" % (staging, path))


def fingerprint(version: Version, inode: int, ctime_ns: int, mtime_ns: int) -> bytes:
    """Return the mark by which the agent recognises a file that is still as the restore has left it.

    A later change gives the file another ctime. A write within the same tick of the clock replaces its old mtime.
    """
    return _digest(b"content", b"%b\0%d\0%d\0%d\0%b" % (version.path, inode, ctime_ns, mtime_ns, version.data))


def _digest(kind: bytes, data: bytes) -> bytes:
    """Hash ``data`` to a mark of the record. Each ``kind`` of mark gives other digests."""
    return hashlib.blake2b(data, digest_size=_DIGEST_BYTES, person=kind).digest()


@dataclass(frozen=True, slots=True)
class State:
    """Identifies the restore, and says what it has left to do.

    ``data_dir`` is the recovered database's folder, and ``run`` is the set's last run of an agent before the recovery.
    ``command`` continues the restore. ``files`` and ``bytes`` are None until the restore has read the list of files.
    ``staging`` is the number of staging folders so far. ``recovery`` is the recovered server's id, or "" if unknown.
    """

    data_dir: str = ""
    run: int = 0
    command: str = ""
    files: int | None = None
    bytes: int | None = None
    staging: int = 0
    recovery: str = ""


class PathMarks:
    """The marks of a record, including those that are appended later. For one thread at a time.

    ``descriptor`` is that of their file, which this object closes. It is None for an unreadable file, which has no
    marks.
    """

    def __init__(self, descriptor: int | None) -> None:
        """Take over the file of marks, and create the temporary table into which they are read later."""
        self._descriptor, self._read_to = descriptor, 0
        self._table = Scratch("CREATE TABLE marks (digest BLOB PRIMARY KEY) WITHOUT ROWID;")

    def __contains__(self, digest: bytes) -> bool:
        """Return whether the record has this mark, after reading the marks that were appended since the last call."""
        while self._descriptor is not None:
            data = os.pread(self._descriptor, _READ_BYTES, self._read_to)
            if len(data) < _DIGEST_BYTES:
                break
            starts = range(0, len(data) - _DIGEST_BYTES + 1, _DIGEST_BYTES)
            rows = [(data[at : at + _DIGEST_BYTES],) for at in starts]
            self._table.write("INSERT OR IGNORE INTO marks VALUES (?)", rows)
            self._read_to += len(starts) * _DIGEST_BYTES
        return bool(self._table.query("SELECT 1 FROM marks WHERE digest = ?", digest))

    def close(self) -> None:
        """Close the file of marks, and discard the temporary table of those that were read."""
        self._table.close()
        if self._descriptor is not None:
            os.close(self._descriptor)


class RecordWriter:
    """Writes the record of a restore in ``root``: a new one, or the one that is there. It holds the record's lock.

    ``state`` is None until `save` has completed a new record. ``top`` is the descriptor of the root. The methods raise
    OSError, and the constructor raises Refused for the record of another user.
    """

    def __init__(self, root: Path) -> None:
        """Open or create the folder of the restore's record in ``root``, and wait for the record's lock."""
        self.root = root
        with ExitStack() as stack:
            self.top = os.open(root, OPEN_FOLDER)
            stack.callback(os.close, self.top)
            with suppress(FileExistsError):
                os.mkdir(LATER_RECORD, 0o755, dir_fd=self.top)
            self._folder = os.open(LATER_RECORD, OPEN_FOLDER, dir_fd=self.top)
            stack.callback(os.close, self._folder)
            if os.fstat(self._folder).st_uid != os.geteuid():
                raise Refused(
                    f"{root / os.fsdecode(LATER_RECORD)} belongs to another user",
                    hint="run the command as the user that began the recovery",
                )
            os.fchmod(self._folder, 0o755)
            self._marks = self._create(_MARKS, os.O_RDWR | os.O_APPEND)
            self.marks = PathMarks(self._marks)
            stack.callback(self.marks.close)
            wait_for_lock(self._marks)  # a reader holds it only for a moment
            size = os.fstat(self._marks).st_size
            os.ftruncate(self._marks, size - size % _DIGEST_BYTES)  # a crash can leave a part of a mark
            self.state = _read_state(self._folder)
            self.close = stack.pop_all().close

    def add(self, digests: Iterable[bytes], *, sync: bool = False) -> None:
        """Append marks to the record. With ``sync``, they are on the disk when the call returns."""
        data = b"".join(digests)
        while data:
            data = data[os.write(self._marks, data) :]
        if sync:
            os.fsync(self._marks)

    def save(self, state: State) -> None:
        """Replace the record's state durably, after all marks so far are on the disk."""
        os.fsync(self._marks)
        with os.fdopen(self._create(_STATE + b".new", os.O_WRONLY | os.O_TRUNC), "w") as draft:
            json.dump(to_json(state), draft)
            draft.flush()
            os.fsync(draft.fileno())
        os.rename(_STATE + b".new", _STATE, src_dir_fd=self._folder, dst_dir_fd=self._folder)
        os.fsync(self._folder)
        os.fsync(self.top)
        self.state = state

    def _create(self, name: bytes, flags: int) -> int:
        """Open a file of the record, or create it, readable for all users and without following a link."""
        descriptor = os.open(name, flags | os.O_CREAT | os.O_NOFOLLOW, 0o644, dir_fd=self._folder)
        os.fchmod(descriptor, 0o644)
        return descriptor


def read_state(root: Path) -> State | None:
    """Return the state of the unfinished restore in a set's root, or None if there is none.

    An unreadable record gives an empty state, so that it still counts as a restore.
    """
    try:
        with _opened_record(root) as folder:
            return _read_state(folder)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError:
        return State() if os.path.lexists(root / os.fsdecode(LATER_RECORD)) else None


def read_marks(root: Path) -> PathMarks:
    """Open the marks of the restore in a set's root. The caller closes them. An unreadable record has none."""
    with (
        suppress(OSError),
        _opened_record(root) as folder,
        target_disk.opened_file(folder, _MARKS, os.O_RDONLY) as opened,
    ):
        return PathMarks(os.dup(opened[0]))
    return PathMarks(None)


def restore_left(root: Path) -> RestoreLeft | None:
    """Return what `threefold status` shows of the unfinished restore in a set's root, or None if there is none."""
    if (state := read_state(root)) is None:
        return None
    left = RestoreLeft(False, state.files, state.bytes)
    with (
        suppress(OSError),
        _opened_record(root) as folder,
        target_disk.opened_file(folder, _MARKS, os.O_RDONLY) as opened,
    ):
        if not try_lock(opened[0], shared=True):
            left = replace(left, running=True)
        if os.fstat(folder).st_uid in {0, os.geteuid()}:  # another user must not choose a command for this one
            left = replace(left, command=state.command)
    return left


def remove_record(root: Path) -> None:
    """End the restore in a set's root, if there is one. Missing files then count as deleted. Raises OSError."""
    if not any(os.path.lexists(root / os.fsdecode(name)) for name in (LATER_STAGING, LATER_RECORD)):
        return
    top = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        target_disk.remove(top, LATER_STAGING)
        with suppress(FileNotFoundError, NotADirectoryError), _opened_record(root) as folder:
            os.unlink(_STATE, dir_fd=folder)  # first, because a state without its marks says that nothing is placed
        target_disk.remove(top, LATER_RECORD)
        os.fsync(top)
    finally:
        os.close(top)


@contextmanager
def _opened_record(root: Path) -> Iterator[int]:
    """Open the record's folder in a set's root without following a link, and provide its descriptor."""
    folder = os.open(root / os.fsdecode(LATER_RECORD), OPEN_FOLDER)
    try:
        yield folder
    finally:
        os.close(folder)


def _read_state(folder: int) -> State | None:
    """Read the state from the record's open folder. Returns None without the file, and an empty state if invalid."""
    try:
        with target_disk.opened_file(folder, _STATE, os.O_RDONLY) as (descriptor, _):
            state = load_record(State, os.read(descriptor, _READ_BYTES))
    except FileNotFoundError:
        return None
    except ValueError:
        return State()
    numbers = state.run, state.staging, state.files or 0, state.bytes or 0
    return state if all(isinstance(each, int) for each in numbers) and isinstance(state.command, str) else State()
