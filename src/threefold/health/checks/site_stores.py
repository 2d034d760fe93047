"""Finds the stores that would be lost with the primary's site. The promise allows one.

`init`, `up`, `check`, `store replace` and the console all show this one finding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from threefold.kernel import local_files
from threefold.kernel.majority import QUORUM
from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store, places_of

KIND: Final = "stores-at-site"
SUBJECT: Final = "stores at the site"


def stores_at_site(settings: Settings) -> list[Store]:
    """Return the stores at the site. One that is being replaced does not count, and its successor does."""
    replaced = {store.replaces for store in settings.store}
    places = places_of(settings.store)
    return [store for store in settings.store if places[store.name] and store.name not in replaced]


def site_finding(settings: Settings) -> Finding | None:
    """Return a note for one store at the site, a warning for more, and None if there is none."""
    stores = stores_at_site(settings)
    if not stores:
        return None
    on_machine = all(is_loopback(urlsplit(store.endpoint or "").netloc) for store in stores)
    place, where = ("machine", "on this machine") if on_machine else ("site", "at this site")
    if len(stores) == 1:
        effect = f"if the {place} is lost, both other stores are needed"
        return Finding(KIND, Severity.NOTE, f"{stores[0].name} is {where}", consequence=effect, subject=SUBJECT)
    who = "all three stores"
    surplus = "two of them by stores"
    if len(stores) == QUORUM:
        who = f"{stores[0].name} and {stores[1].name}"
        surplus = "one of them by a store"
    effect = (
        "they survive a mistake or the loss of the database, but not the loss of this "
        f"{place} (fire, theft, an attacker)"
    )
    if _share_a_disk(settings, stores):
        effect += ", or of the disk that they share"
    remedy = Remedy(f"replace {surplus} elsewhere with ", Command("store replace", stores[-1].name, "URL").quoted)
    if not on_machine:
        remedy = Remedy(remedy, "; if one is elsewhere already, set at_site = false in its [[store]]")
    return Finding(KIND, Severity.WARNING, f"{who} are {where}", remedy, effect, subject=SUBJECT)


def _share_a_disk(settings: Settings, stores: Sequence[Store]) -> bool:
    folders = [settings.folder / local_files.STORAGE / store.name for store in stores if store.is_served_here]
    try:
        return len({folder.stat().st_dev for folder in folders}) < len(folders)
    except OSError:
        return False
