"""Lists the paths whose current state the stores lack, so that a recovery can name them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from threefold.storage.files.objects import Unstored
from threefold.storage.files.version import shown

MAX_NAMED: Final = 20  # pending paths, and as many others; the limit is low because each entry has the list
SPECIAL: Final = "a socket, a pipe or a device"
WITHHELD: Final = "it has Threefold's own secrets"
HAS_KEY: Final = "it contains the secret key of store"
_WAITING: Final = "commits did not wait for it, because it is large or one of many"
_OPEN: Final = "it was still open; an earlier state may be stored"


def unstored_paths(
    location: str,
    *,
    unreadable: Mapping[bytes, str],
    waiting: Iterable[bytes],
    still_open: Iterable[bytes],
    left_out: Mapping[bytes, str],
) -> tuple[Unstored, ...]:
    """List the first paths whose current state the stores lack, each with the reason, for an entry of the journal.

    The ``unreadable`` paths and those ``waiting`` in the backlog count as pending. The two mappings have the reasons.
    ``location`` is the name that the set's root gets.
    """
    pending = [*sorted(unreadable.items()), *((path, _WAITING) for path in sorted(waiting))]
    others = [*((path, _OPEN) for path in sorted(still_open)), *sorted(left_out.items())]
    named: dict[bytes, Unstored] = {}
    for paths in (pending, others):
        for path, reason in paths[:MAX_NAMED]:
            named.setdefault(path, Unstored(shown(path) or location, reason, paths is pending))
    return tuple(named.values())
