"""The kernel's limit on the inotify watches of a user, and the limit that a number of folders needs."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

HOST_SETTING: Final = "fs.inotify.max_user_watches"
_NAMESPACE_SETTING: Final = "user.max_inotify_watches"  # the same value, except in a user namespace
_RESERVE: Final = 1.25  # for new folders, and for the user's other programs
_MIN_ADVISED: Final = 16_384


class WatchLimit(NamedTuple):
    """The number of inotify ``watches`` that a user may have, and the sysctl ``setting`` that sets this limit."""

    watches: int
    setting: str = HOST_SETTING

    def suffices(self, folders: int) -> bool:
        """Return whether the limit allows a watch for this many folders, and still leaves a reserve."""
        return folders * _RESERVE <= self.watches

    def command(self, folders: int) -> str:
        """Return the sysctl command that raises the limit for this many folders. It never lowers the limit."""
        return f"sysctl -w {self.setting}={advised_watches(max(folders, self.watches // 2 + 1))}"


def advised_watches(folders: int) -> int:
    """Return the limit of watches to recommend: a power of two that lets this many folders at least double.

    Only a watch in use takes memory, about 1 kB.
    """
    return max(1 << (2 * folders - 1).bit_length(), _MIN_ADVISED)


def watch_limit() -> WatchLimit | None:
    """Read this user's limit of inotify watches, the lower of the host's and the namespace's, or None if unknown."""
    limits = []
    for setting in (HOST_SETTING, _NAMESPACE_SETTING):
        with suppress(OSError, ValueError):
            limits.append(WatchLimit(int(Path("/proc/sys", *setting.split(".")).read_text()), setting))
    return min(limits, default=None)
