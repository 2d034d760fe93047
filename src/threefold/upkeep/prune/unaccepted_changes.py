"""Finds the suspected attacks and the mass changes of files that no person has accepted.

After a suspected attack, prune keeps the snapshot and the log for the moment before it, and all versions of files.
A mass change is mostly a clean-up, whose warning may stay for months. So it keeps only the versions of its own set.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.applications.acceptance import accept_hint, accepts
from threefold.protect.reports.leader_beacon import find_leader
from threefold.protect.reports.suspected_attack import REMOVALS_CHECK, period_of
from threefold.storage.files.compaction import read_notices
from threefold.storage.files.file_version import time_of
from threefold.storage.files.set_objects import CHANGES_TO_ACCEPT, NoticeKind
from threefold.storage.files.set_stores import SetStores
from threefold.storage.stores.store import ObjectStore

_ATTEMPTS: Final = 5


@dataclass(frozen=True, slots=True)
class UnacceptedChange:
    """A change from ``since`` on, which the value ``key`` of the setting `accept` accepts.

    ``only_set`` names the set of a mass change, and is empty for a suspected attack.
    """

    since: datetime
    text: str
    key: str
    only_set: str = ""

    @property
    def note(self) -> str:
        """Say what prune keeps for this change, and how to end that."""
        kept = "The earlier versions are" if self.only_set else "The state before that is"
        return f"{self.text}. {kept} kept until you {accept_hint(self.key)}"


async def read_unaccepted(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, sets: Collection[str], accept: Collection[str]
) -> list[UnacceptedChange]:
    """Read the leader's findings and the notices of these sets. Raises Unavailable."""
    for _ in range(_ATTEMPTS):  # a beacon's read has a short time limit; the survey reports stores that stay silent
        leader, is_certain = await find_leader(stores, keyring)
        if is_certain:
            break
    removals = [each for each in (leader.checks.get(REMOVALS_CHECK, ()) if leader else ()) if not accepts(accept, each)]
    found = [UnacceptedChange(period_of(each)[0], each.cause, each.id) for each in removals]
    for name in sorted(sets):
        # The agent ends a notice that its key accepts. The id of the warning accepts all mass changes of a set.
        accepts_all = accepts(accept, Finding(f"files/{name}/{NoticeKind.MASS_CHANGE}", Severity.WARNING, ""))
        kinds = {NoticeKind.ENCRYPTED} if accepts_all else CHANGES_TO_ACCEPT
        with suppress(Damaged):  # no version of such a set expires
            notices = await read_notices(SetStores(stores, keyring, clock, name))
            for each in notices:
                if each.kind in kinds and not each.until_us:
                    only_set = name if each.kind == NoticeKind.MASS_CHANGE else ""
                    found.append(UnacceptedChange(time_of(each.since_us), f"{name}: {each.text}", each.key, only_set))
    return found
