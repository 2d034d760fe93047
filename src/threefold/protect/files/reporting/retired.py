"""Finds the sets that are no longer protected, as after a new name in the settings.

The stores keep such a set as it was at its last change. At its old path, its files would replace newer ones.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cache

from threefold.kernel.parsing.time_text import iso
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.file_version import time_of


def retired_sets(stored: Sequence[Catalogue], configured: Collection[str]) -> dict[str, str]:
    """Return a warning, by the set's name, for each stored set that is no longer protected.

    That is a set whose name is not among the ``configured`` ones. Settings without sets, as on a new machine, do not
    say which are protected. A set then counts if a newer one has its path.
    """

    @cache
    def changed_us(catalogue: Catalogue) -> int:
        """Return the time of the newest version of a set's files, or the start of its protection if it has none."""
        chosen = catalogue.select(catalogue.moment_at(None), deleted=True)
        return max((each.version.changed_us for each in chosen), default=began_us(catalogue))

    def active_us(catalogue: Catalogue) -> int:
        """Return when a set was last known to be in use: its last change, or the start of its newest branch."""
        return max(changed_us(catalogue), *(each.began_us for each in catalogue.summary.branches.values()))

    def reason(catalogue: Catalogue) -> str:
        """Say why a set counts as no longer protected, or return "" if it is protected."""
        if configured:
            return "" if catalogue.stores.name in configured else "the settings have only other sets"
        rivals = (each for each in stored if each is not catalogue and each.source == catalogue.source)
        newer = next((each for each in rivals if active_us(each) > active_us(catalogue)), None)
        return f"the newer set {newer.stores.name} has its path" if newer else ""

    return {
        each.stores.name: f"{each.stores.name} is no longer protected ({why}); its last change was at "
        f"{iso(time_of(changed_us(each)))}, so its files may be outdated"
        for each in stored
        if (why := reason(each))
    }


def began_us(catalogue: Catalogue) -> int:
    """Return the time at which the set's protection began, in microseconds."""
    return min(each.began_us for each in catalogue.summary.branches.values())
