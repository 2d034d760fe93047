"""The findings of a suspected attack, and the advice that they share. Pure.

A files agent finds encrypted files (protect/files/reporting/encryption.py), and the leader finds removals in the stores
(health/checks/removals.py). Such a finding is sent without [alerts] delay, names no file, and lasts until a person
accepts it.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Final

from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.kernel.output.remedy import ManualPage, Remedy
from threefold.kernel.output.words import together
from threefold.kernel.parsing.time_text import iso
from threefold.protect.applications.acceptance import accept_hint
from threefold.storage.stores.keeping import ATTACK_PAGE

SUSPECTED_ATTACK: Final = "suspected-attack"
IN_FILES: Final = f"{SUSPECTED_ATTACK}/files"
IN_STORES: Final = f"{SUSPECTED_ATTACK}/stores"
REMOVALS_CHECK: Final = "removals"

# The command is for another machine, so it gets no option that selects this one's settings.
FIRST_STEPS: Final = Remedy(
    'disconnect this server from the network now. Then follow the page "Survive an attack" (',
    ManualPage(ATTACK_PAGE),
    "): on a new machine, run `sudo threefold recover FILE` with the recovery file",
)


def attack_remedy(key: str) -> Remedy:
    """Say what to do about a suspected attack that the value ``key`` of the setting `accept` accepts."""
    return Remedy.of_steps(FIRST_STEPS, f"only if you know that it was no attack, {accept_hint(key)}")


def of_removals(store: str, first: datetime, last: datetime) -> Finding:
    """Report removals of needed objects between two times of the store's clock."""
    cause = f"needed objects were removed from store {store} from {_second(first)} on, and not by Threefold"
    return _in_stores(store, cause, first, last)


def of_emptied(stores: Sequence[str], first: datetime, last: datetime) -> Finding:
    """Report stores that were emptied one after another, and cannot tell how."""
    cause = f"the stores {together(stores)} were emptied one after another, from {_second(first)} on"
    return _in_stores("+".join(stores), cause, first, last)


def stores_of(finding: Finding) -> str:
    """Return the part of the id of a finding about the stores that names them."""
    return finding.id.split("/")[2]


def period_of(finding: Finding) -> tuple[datetime, datetime]:
    """Return the times of the first and the last removal of a finding about the stores."""
    first, last = map(datetime.fromisoformat, finding.names)
    return first, last


def _in_stores(stores: str, cause: str, first: datetime, last: datetime) -> Finding:
    """Build the finding. Its id has the time, so that accepting it does not accept the next one."""
    name = f"{IN_STORES}/{stores}/{_second(first)}"
    return Finding(
        name,
        Severity.CRITICAL,
        f"suspected attack: {cause}",
        attack_remedy(name),
        at_once=True,
        traits=(Trait.NAMES_ACCEPT,),
        names=(first.isoformat(), last.isoformat()),
    )


def _second(at: datetime) -> str:
    return iso(at.replace(microsecond=0))
