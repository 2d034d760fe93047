"""What the journal of a set records besides versions: the limits of its protection, and its volumes. Pure.

A build from before these records ignores them, and a manifest that it writes drops them.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Final, NamedTuple

_MAX_NOTICES: Final = 2000  # each manifest has all of them
_AFTER_TRIMMING: Final = 1500


class NoticeKind(StrEnum):
    """The reasons for which the stored files may differ from the application's.

    The values are stored, and begin the keys of the setting ``accept``.
    """

    UNSEEN = "unseen"  # no agent is known to have watched the set; the first scan of a run has ended this period
    SCANNED = "scanned"  # the set was scanned instead of watched
    UNWATCHED = "unwatched"  # the kernel had too few watches, so some folders were only scanned
    MISSING = "missing"  # a volume was absent or another one, and its stored files were kept
    MASS_CHANGE = "mass-change"
    LINK = "link"  # a link led out of the set
    OPEN = "open"  # a file was written to, and stayed open
    BUSY = "busy"  # commits did not wait for a large file that changed all the time


class Notice(NamedTuple):
    """A period in which the stored files may differ from the application's. A recovery into it shows ``text``.

    - ``kind`` is a `NoticeKind`, or a kind of a later version.
    - ``path`` is the affected path as people read it, or empty for the whole set.
    - ``run`` and ``line`` say where the notice began.
    - The times are by the primary's clock, and ``until_us`` is 0 while the period lasts.
    - ``key`` is the value by which the settings accept the notice.
    """

    kind: str
    path: str
    run: int
    since_us: int
    until_us: int
    line: int
    text: str = ""
    key: str = ""

    @property
    def identity(self) -> tuple[str, str, int, int]:
        """Return the fields that identify the notice. A later record with the same identity replaces this one."""
        return self[:4]


class Volume(NamedTuple):
    """What the agent found at the root of a set, at a mount point in it, or behind a link that it follows.

    ``folder`` identifies that folder or file, and ``mount`` the mount that has it; both are "" if nothing is there.
    They were first found at ``seen_us``. ``held_us`` is the time since which missing files are kept instead of deleted,
    or 0.
    """

    path: str
    mount: str
    folder: str
    line: int
    seen_us: int
    held_us: int = 0


Notices = dict[tuple[str, str, int, int], Notice]


def add_notices(known: Notices, new: Iterable[Notice]) -> None:
    """Add the notices of an entry to ``known``, and drop ended ones if there are more than `_MAX_NOTICES`.

    A notice marks a period in which the stored files may differ from the real ones. The oldest notices of the frequent
    kinds are dropped first.
    """
    known |= {each.identity: each for each in new}
    if len(known) > _MAX_NOTICES:
        ended = sorted((each for each in known.values() if each.until_us), key=_importance)
        for each in ended[: len(known) - _AFTER_TRIMMING]:
            del known[each.identity]


def _importance(notice: Notice) -> tuple[bool, int]:
    """Return the key that sorts first the notices to drop first: the frequent kinds, and of each the oldest."""
    return notice.kind not in {NoticeKind.OPEN, NoticeKind.UNSEEN}, notice.until_us
