"""Decides which of the files that were deleted shortly before a moment stay deleted.

An application may delete a file before its row, so a moment includes such files (storage/files/choice.py). But a file
that was erased after its row must not return. The recovered rows decide: a file comes back only if one names it. If
they cannot be asked, it comes back only if the moment follows its deletion within `SHORTLY_US`, while the deletion of
its row may still have been to come.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from threefold.protect.files.rows.references import ReferencedFolder
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.choice import SHORTLY_US, Moment, Why
from threefold.storage.files.file_version import Kind, microseconds
from threefold.storage.files.set_objects import CHANGES_TO_ACCEPT

# Lets a folder resolve the path of each row of the set with this name, and returns whether all rows could be read.
AskRows = Callable[[str, ReferencedFolder], Awaitable[bool]]


@dataclass(frozen=True, slots=True)
class RecentDeletions(ReferencedFolder):
    """A set as the stores have it at a moment, in which `resolve` notes what the rows need.

    ``unneeded`` has the paths that were deleted shortly before, until a row's path leads to them or through them.
    """

    unneeded: set[bytes] = field(default_factory=set)
    links: dict[bytes, bytes] = field(default_factory=dict)

    def link_at(self, path: bytes) -> bytes | None:
        """Note that a row needs this path, and return its target if it is a link."""
        self.unneeded.discard(path)
        return self.links.get(path)


async def leave_out_erased(
    catalogue: Catalogue, moment: Moment, original: str = "", ask_rows: AskRows | None = None
) -> None:
    """Make the catalogue select none of the deleted files that no row needs. ``original`` is the set's path."""
    found = await asyncio.to_thread(_recent_deletions, catalogue, moment, original)
    if found.unneeded and ask_rows and await ask_rows(catalogue.stores.name, found):
        catalogue.leave_out(moment, found.unneeded)
    else:
        catalogue.leave_out(moment, await asyncio.to_thread(_long_deleted, catalogue, moment, found.unneeded))


def _recent_deletions(catalogue: Catalogue, moment: Moment, original: str) -> RecentDeletions:
    """Collect what a moment includes only because rows may refer to it. Blocks."""
    found = RecentDeletions(Path(original), original)
    for version, why in catalogue.select(moment) if catalogue.table.deletions() else ():
        if version.kind is Kind.LINK:
            found.links[version.path] = version.data
        if why is Why.DELETED_SHORTLY_BEFORE and version.path:
            found.unneeded.add(version.path)
    return found


def _long_deleted(catalogue: Catalogue, moment: Moment, paths: Iterable[bytes]) -> list[bytes]:
    """Return the paths whose last change is known to precede the moment by more than `SHORTLY_US`. Blocks."""
    limit_us = _known_until_us(catalogue, moment) - SHORTLY_US
    return [path for path in paths if catalogue.versions(path)[-1].changed_us < limit_us]


def _known_until_us(catalogue: Catalogue, moment: Moment) -> int:
    """Return a time up to which the recovery has every commit, or 0 if deletions must not be trusted.

    They are not trusted during a mass change that nobody has accepted, or if the agent has seen commits that are lost.
    """
    summary = catalogue.summary
    if any(notice.kind in CHANGES_TO_ACCEPT and not notice.until_us for notice in summary.notices.values()):
        return 0
    if moment.at is not None:
        return microseconds(moment.at)
    is_last_line = moment.line == max(summary.completeness, default=0)
    return summary.known_us if is_last_line and summary.completeness[moment.line].up_to <= moment.end else 0
