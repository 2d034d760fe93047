"""Where a set's files are read from: a folder, one file or a bucket. Pure."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple, Protocol

from threefold.storage.files.file_version import Kind

# The two folders that an unfinished restore has in a set's root (late_restore/record.py). They belong to no set.
LATER_RECORD: Final = b".threefold-restore"
LATER_STAGING: Final = LATER_RECORD + b"-files"


class Stat(NamedTuple):
    """The status of a path: those fields of a `Version` that show a change without reading the content.

    ``mode`` includes the flags. A folder has no ctime, and its ``inode`` is a hash of its extended attributes. In a
    bucket, ``inode`` can be a hash of the object's tag.
    """

    kind: Kind
    mode: int = 0
    uid: int = 0
    gid: int = 0
    size: int = 0
    mtime_ns: int = 0
    ctime_ns: int = 0
    inode: int = 0

    @property
    def is_folder(self) -> bool:
        return self.kind is Kind.FOLDER


class Opened(NamedTuple):
    """A path that is open for reading: its status, its content, its owner's names and its packed attributes.

    ``content`` gives a file in parts of any size, or the target of a link. Reading it can raise OSError.
    """

    stat: Stat
    content: Iterable[bytes] = ()
    user: bytes = b""
    group: bytes = b""
    attributes: bytes = b""


class FileSource(Protocol):
    """The place from which the agent lists and reads a set's files.

    Paths are relative, and b"" is the root. The methods block, and are called in threads.
    """

    def walk(self, path: bytes, *, deep: bool = True) -> Iterator[tuple[bytes, Stat | OSError]]:
        """Yield the path with its status, and with ``deep`` everything below it, in the order of `sort_key`.

        A path that does not exist yields nothing. An OSError in the place of a status applies to the path and all below
        it, and can follow the `Stat` of a folder. Raises ThreefoldError if the rest is unknown.
        """
        ...

    def open(self, path: bytes) -> AbstractContextManager[Opened | None]:
        """Open a path for reading, as a context that gives None if the path does not exist.

        Raises OSError if the path is unreadable, and ThreefoldError if its state is unknown.
        """
        ...

    def prefetch(self, path: bytes) -> None:
        """Tell the source that this file will be read soon, so that it can fetch it early. Raises nothing."""


def excluding(patterns: Sequence[str]) -> Callable[[bytes], bool]:
    """Return a function that says whether a path is left out of a set with these patterns of `exclude`.

    A path is left out if it, or a folder above it, matches a pattern or belongs to a restore. The root never is.
    """
    if not patterns:
        return _is_of_restore
    trimmed = (each.rstrip("/") for each in patterns)
    # fnmatch ends its expression with an anchor of two characters.
    forms = (("/?" if "/" in each else ".*/") + fnmatch.translate(each)[:-2] for each in trimmed)
    matches = re.compile(f"(?:{'|'.join(forms)})(?:/.*)?", re.DOTALL).fullmatch
    return lambda path: bool(path and matches("/" + os.fsdecode(path))) or _is_of_restore(path)


def _is_of_restore(path: bytes) -> bool:
    """Return whether a path is, or is in, one of the two folders that an unfinished restore has in the set's root."""
    return path.startswith(LATER_RECORD) and path.partition(b"/")[0] in {LATER_RECORD, LATER_STAGING}
