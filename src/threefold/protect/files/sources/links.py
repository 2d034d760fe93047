"""Finds the symbolic links that lead out of a set. The stores have such a link, but not the files behind it."""

# ruff: noqa: PTH115, PTH116, PTH118, PTH120 - names are bytes

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, TypeVar

from threefold.kernel.process.threads import in_own_thread

_MAX_LINKS: Final = 10_000  # outward links that are remembered
_ANSWER_S: Final = 2.0  # for the answer of a target's file system; commits wait this long once if it hangs
_OF_THE_KERNEL: Final = (b"/dev/", b"/proc/", b"/sys/")  # an image links its logs to /dev/stdout
_SHARED_MEMORY: Final = b"/dev/shm/"

T = TypeVar("T")


def is_below(path: bytes, folder: bytes) -> bool:
    """Return whether a path is the folder or is in it, by their names alone. Pure."""
    return path == folder or path.startswith(folder.rstrip(b"/") + b"/")


def _written_target(link: bytes, top: bytes, protected: Iterable[bytes]) -> bytes | None:
    """Return the path to which the text of a link leads, if that is outside the ``protected`` folders.

    Returns None otherwise, for a path that is no link, and for a target in /dev, /proc or /sys, except /dev/shm. It
    does not touch the target's file system.

    ``top`` is the root, or the target of the followed link, that contains the link. A recovery puts a followed target
    in the place of its link, so only a relative link into it keeps working.
    """
    try:
        written = os.readlink(link)
    except OSError:
        return None
    target = os.path.normpath(os.path.join(os.path.dirname(link), written))
    if target.startswith(_OF_THE_KERNEL) and not target.startswith(_SHARED_MEMORY):
        return None
    inside = protected if written.startswith(b"/") else (top, *protected)
    return None if any(is_below(target, each) for each in inside) else target


def _has_content(target: bytes) -> bool:
    """Return whether a file or a folder is at this path. What this user may not see counts too."""
    try:
        return stat.S_IFMT(os.stat(target).st_mode) in {stat.S_IFREG, stat.S_IFDIR}
    except OSError as error:
        return isinstance(error, PermissionError)


def _resolved(link: bytes) -> tuple[bytes, bool]:
    """Follow a link to its end, and return the real path there, and whether it has a file or a folder."""
    return (target := os.path.realpath(link)), _has_content(target)


class OutwardLinks:
    """Keeps track of the links that lead out of one set.

    ``found`` has the target of each such link. ``protected`` has the folders of the set and of the other sets. The
    methods block, and may run in several threads. A target whose file system does not answer counts as outside.
    """

    def __init__(self) -> None:
        self.found: dict[bytes, bytes] = {}
        self.protected: Sequence[bytes] = ()
        self._dangling: dict[bytes, bytes] = {}  # no event announces that their target appears
        self._unanswered: Future[Any] | None = None

    def examine(self, path: bytes, full: bytes, top: bytes) -> None:
        """Record whether ``path`` is a link out of the set at this moment, and forget it otherwise.

        The path need not be a link, and need not exist. ``full`` is its real path, and ``top`` is as in
        `_written_target`.
        """
        kept = None
        if target := _written_target(full, top, self.protected):
            target, exists = self._in_time(partial(_resolved, full), (target, True))
            if not any(is_below(target, each) for each in self.protected):
                kept = self.found if exists else self._dangling
                if len(kept) < _MAX_LINKS:
                    kept[path] = target
        for links in (self.found, self._dangling):
            if links is not kept:
                links.pop(path, None)

    def known(self, path: bytes, *, deep: bool) -> list[bytes]:
        """Return the remembered outward links, dangling or not, at a path, and with ``deep`` also those below it."""
        if not deep:
            return [path] if path in self.found or path in self._dangling else []
        return [each for each in (*self.found.copy(), *self._dangling.copy()) if not path or is_below(each, path)]

    def appeared(self) -> list[bytes]:
        """Return the outward links whose target was absent, and exists now."""
        links = self._dangling.copy()
        return self._in_time(lambda: [path for path in links if _has_content(links[path])], []) if links else []

    def _in_time(self, question: Callable[[], T], otherwise: T) -> T:
        """Run a ``question`` to a file system outside the set, and return ``otherwise`` if it hangs for `_ANSWER_S`.

        While one question has no answer, no further one is asked.
        """
        if self._unanswered is not None and not self._unanswered.done():
            return otherwise
        answer = in_own_thread(question)
        try:
            return answer.result(_ANSWER_S)
        except TimeoutError:
            self._unanswered = answer
            return otherwise
