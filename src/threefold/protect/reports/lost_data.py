"""The record of what the stores have lost, in the overwritten object `beacons/integrity`.

A scrub, a verification and each snapshot bring it up to date. The checks turn it into findings, `threefold list` names
the moments that are gone, and the DRaaS server and the files agent send again what production still has. Safety does
not depend on it (invariant 2): a wrong record causes a needless upload or a wrong finding, and deletes nothing.
Prune only keeps more for it: a snapshot that it names replaces no other.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import TooFewStores, Unavailable
from threefold.kernel.parsing.json_records import Mandatory, reader_of
from threefold.protect.reports.lost_data_signal import announce
from threefold.storage.stores.beacons import Beacon, Certainty
from threefold.storage.stores.store import ObjectStore

KEY: Final = "beacons/integrity"
# The subjects of the record. The last two are followed by the name of a set, and of a store.
DATABASE: Final = "database"
OTHER: Final = "other"
FILES: Final = "files/"
RUN: Final = "run/"  # followed by a command whose last run could not read what is stored
STORE: Final = "store/"

_ATTEMPTS: Final = 4
_READ_BACK_S: Final = 0.25
_HINT: Final = "run `threefold store status`"


@dataclass(frozen=True, slots=True)
class LostPart:
    """Earlier moments that cannot be recovered whole. The times are ISO 8601, and "" leaves that end open.

    Without ``is_certain``, a store that did not answer may still have them.
    """

    since: str
    until: str
    reason: str
    is_certain: bool = True


@dataclass(frozen=True, slots=True)
class Damage:
    """What is wrong with one subject of the record.

    - ``current`` says what the newest state lacks, and is empty once that is stored again.
    - ``gone`` has the earlier moments, and ``snapshots`` the reason for each snapshot that is not usable.
    - ``keys`` names the objects that exist, but are damaged on every store. A listing does not show that.
    - ``found_by`` names the command that has found a store's bad copies.
    - ``remedy`` says what a person has to do, if the loss does not heal by itself.
    - ``has_fallback`` means that a recovery still works, from an earlier snapshot.
    """

    current: str = ""
    gone: Mandatory[tuple[LostPart, ...]] = ()
    snapshots: Mapping[str, str] = field(default_factory=dict)
    keys: Mandatory[tuple[str, ...]] = ()
    found_by: str = ""
    remedy: str = ""
    has_fallback: bool = False

    def unless_on(self, silent: Collection[str], owner: str) -> Damage:
        """Return the damage without the claim of a loss, if ``silent`` stores may still have the data of ``owner``."""
        if not silent:
            return self
        names = " and ".join(sorted(silent))
        reason = f"data of {owner} is missing, but may still be on {names}, which did not answer"
        return replace(
            self,
            current=self.current and reason,
            gone=tuple(replace(each, reason=reason, is_certain=False) for each in self.gone),
            snapshots=dict.fromkeys(self.snapshots, reason),
            remedy=self.remedy and f"bring {names} back, and run `threefold store scrub`",
        )


INTACT: Final = Damage()


@dataclass(frozen=True, slots=True)
class Integrity:
    """The damage of each subject that has any. ``beat`` counts the writes."""

    subjects: Mandatory[Mapping[str, Damage]] = field(default_factory=dict)
    beat: Mandatory[int] = 0

    def of(self, subject: str) -> Damage:
        """Return the damage of a subject, or `INTACT`."""
        return self.subjects.get(subject, INTACT)


_BEACON: Final[Beacon[Integrity]] = Beacon(
    KEY,
    DocumentFormat("integrity", compressed=True),
    reader_of(Integrity),
    order=attrgetter("beat"),
    certainty=Certainty.ANY_ANSWERS,
    timeout_s=10.0,
)


async def read_integrity(stores: Mapping[str, ObjectStore], keyring: Keyring) -> Integrity:
    """Read the newest record. Raises Unavailable if too few stores answer.

    A damaged copy, or one under a retired master key, counts as absent, so that the next write replaces it.
    """
    copies = await _BEACON.read(stores, keyring)
    if not copies.is_known:
        raise TooFewStores("too few stores answer whether stored data is lost", hint=_HINT)
    return copies.newest or Integrity()


async def record_integrity(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, found: Mapping[str, Damage]
) -> None:
    """Store the results for these subjects if they are new, and keep the others. Raises Unavailable.

    Another process may write at the same time, so the record is read back until it has the results.
    """
    for _ in range(_ATTEMPTS):
        before = await read_integrity(stores, keyring)
        changed = [subject for subject, damage in found.items() if before.of(subject) != damage]
        if not changed:
            return
        subjects = {name: damage for name, damage in {**before.subjects, **found}.items() if damage != INTACT}
        await _BEACON.write(stores, Integrity(subjects, before.beat + 1), keyring, clock, wait_for_all=True)
        announce(keyring, changed)
        await clock.sleep(_READ_BACK_S * (1 + clock.random()))
    raise Unavailable(f"the stores do not accept {KEY}", hint=_HINT)
