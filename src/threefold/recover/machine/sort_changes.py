"""Decides whether a collation behaves otherwise on this machine than it did when the indexes were built. Pure.

The digests decide (postgres/collations.py). Versions decide only where there are no digests: for a snapshot of an
earlier release, for a database that Threefold's role could not read, and for a collation that is newer than the record.
In doubt a collation counts as changed, because a needless rebuild costs only time.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum

from threefold.storage.vault.server_record import Collation


class CollationChange(IntEnum):
    """How a collation behaves differently on this machine than on the old server."""

    NONE = 0
    CASING = 1  # only lower(), upper() and the classes of letters differ
    SORTING = 2


def change_of(here: Collation, recorded: Iterable[Collation], *, library_differs: bool = False) -> CollationChange:
    """Decide whether a collation, as measured ``here``, sorts or changes case differently than on the old server.

    ``here.version`` is the version in the recovered catalog. ``library_differs`` says that another collation of the
    same provider has changed. A log can pass over several machines, so one differing record in ``recorded`` is enough.
    """
    known = _measured(here, recorded)
    other_version = here.version != here.actual
    if not known:
        return CollationChange.SORTING if other_version or library_differs else CollationChange.NONE
    rebuilt_since = other_version and all(each.version != here.version for each in known)
    # Outside UTF8, the words behind the digests cover too few letters, so the library's version has to match too.
    too_few_words = here.encoding != "UTF8" and any(each.actual != here.actual for each in known)
    if rebuilt_since or too_few_words or any(each.sorting != here.sorting for each in known):
        return CollationChange.SORTING
    return CollationChange.CASING if any(each.casing != here.casing for each in known) else CollationChange.NONE


def only_version_differs(here: Collation, recorded: Iterable[Collation]) -> bool:
    """Decide whether an unchanged collation may get this machine's version, which ends PostgreSQL's warning.

    If the old server had that warning too, its indexes may have been wrong already, and the warning stays.
    """
    return here.version != here.actual and any(each.actual == here.version for each in _measured(here, recorded))


def _measured(here: Collation, recorded: Iterable[Collation]) -> list[Collation]:
    """Return the old server's records of the same collation as ``here`` that have digests of its behaviour."""
    return [each for each in recorded if each.sorting and each.definition == here.definition]
