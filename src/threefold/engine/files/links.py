"""Finds the symbolic links that lead out of a set. The stores have such a link, but not the files behind it."""

# ruff: noqa: PTH115, PTH116 - names are bytes

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from typing import Final

_MAX_LINKS: Final = 10_000  # that are remembered
_OF_THE_KERNEL: Final = (b"/dev/", b"/proc/", b"/sys/")  # an image links its logs to /dev/stdout
_SHARED_MEMORY: Final = b"/dev/shm/"


def is_below(path: bytes, folder: bytes) -> bool:
    """Whether a path is the folder or is in it, by their names alone. Pure."""
    return path == folder or path.startswith(folder.rstrip(b"/") + b"/")


def outward_target(link: bytes, protected: Iterable[bytes]) -> bytes | None:
    """The target of a link, unless it is in a protected folder, or belongs to the kernel. It may not exist. Blocks."""
    try:
        written = os.readlink(link)
    except OSError:
        return None
    if written.startswith(_OF_THE_KERNEL) and not written.startswith(_SHARED_MEMORY):
        return None
    target = os.path.realpath(link)
    return None if any(is_below(target, each) for each in protected) else target


def has_content(target: bytes) -> bool:
    """Whether a file or a folder is at this path. What this user may not see counts too. Blocks."""
    try:
        return stat.S_IFMT(os.stat(target).st_mode) in {stat.S_IFREG, stat.S_IFDIR}
    except OSError as error:
        return isinstance(error, PermissionError)


class OutwardLinks:
    """``found``: the target of each link that leads out. ``protected``: gives the real paths that are stored.

    The methods block, and may run in several threads.
    """

    def __init__(self, protected: Callable[[], Iterable[bytes]]) -> None:
        self.found: dict[bytes, bytes] = {}
        self._dangling: dict[bytes, bytes] = {}  # no event announces that their target appears
        self._protected = protected

    def examine(self, path: bytes, full: bytes) -> None:
        """Note what is at this path of the set now. It need not be a link, and need not exist."""
        target = outward_target(full, self._protected())
        kept = None if target is None else self.found if has_content(target) else self._dangling
        if target is not None and kept is not None and len(kept) < _MAX_LINKS:
            kept[path] = target
        for links in (self.found, self._dangling):
            if links is not kept:
                links.pop(path, None)

    def known(self, path: bytes, *, deep: bool) -> list[bytes]:
        """The remembered links at a path, and with ``deep`` those below it."""
        if not deep:
            return [path] if path in self.found or path in self._dangling else []
        return [each for each in (*self.found.copy(), *self._dangling.copy()) if not path or is_below(each, path)]

    def appeared(self) -> list[bytes]:
        """The links whose target was absent, and exists now."""
        return [path for path, target in self._dangling.copy().items() if has_content(target)]
