"""Where a set's files are read from: a folder, one file or a bucket. Pure."""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final, NamedTuple, Protocol

from threefold.storage.files.version import Kind

# The two folders that an unfinished restore has in a set's root (later_record.py). They belong to no set.
LATER_RECORD: Final = b".threefold-restore"
LATER_STAGING: Final = LATER_RECORD + b"-files"


class Stat(NamedTuple):
    """The fields of a `Version` that show a change. In a bucket, ``inode`` can be a hash of the object's tag.

    ``mode`` includes the flags. A folder has no ctime, and its ``inode`` is a hash of its extended attributes.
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
    """``content``: a file in parts of any size, or the target of a link. Reading it can raise OSError."""

    stat: Stat
    content: Iterable[bytes] = ()
    user: bytes = b""
    group: bytes = b""
    attributes: bytes = b""


class Source(Protocol):
    """Paths are relative, and b"" is the root. The methods block, and are called in threads."""

    def walk(self, path: bytes, *, deep: bool = True) -> Iterator[tuple[bytes, Stat | OSError]]:
        """The path, and with ``deep`` all below it, in the order of `sort_key`. Nothing if it does not exist.

        An OSError applies to the path and all below it, and can follow the `Stat` of a folder. Raises ThreefoldError
        if the rest is unknown.
        """
        ...

    def open(self, path: bytes) -> AbstractContextManager[Opened | None]:
        """None if the path does not exist. Raises OSError if it is unreadable, ThreefoldError if that is unknown."""
        ...

    def prefetch(self, path: bytes) -> None:
        """A hint that this file will be read soon. Raises nothing."""


def excluding(patterns: Sequence[str]) -> Callable[[bytes], bool]:
    """Whether a path, or a folder above it, matches a pattern or belongs to a restore. The root never does."""
    if not patterns:
        return _is_of_restore
    trimmed = (each.rstrip("/") for each in patterns)
    # fnmatch ends its expression with an anchor of two characters.
    forms = (("/?" if "/" in each else ".*/") + fnmatch.translate(each)[:-2] for each in trimmed)
    matches = re.compile(f"(?:{'|'.join(forms)})(?:/.*)?", re.DOTALL).fullmatch
    return lambda path: bool(path and matches("/" + os.fsdecode(path))) or _is_of_restore(path)


def _is_of_restore(path: bytes) -> bool:
    return path.startswith(LATER_RECORD) and path.partition(b"/")[0] in {LATER_RECORD, LATER_STAGING}
