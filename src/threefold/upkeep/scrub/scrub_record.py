"""Stores scrub results and store statistics in the stores themselves, as the overwritten object `beacons/scrub`.

The record includes the cursor of an interrupted scrub, because the DRaaS server keeps no state on disk. Safety does not
depend on the record (invariant 2). If it is lost, the next scrub starts from the beginning, and the scores lose their
history. The record is encrypted like every other object. Earlier releases reject one with a further field.

The cursor is a place in the order in which a scrub visits the kinds of objects (`remaining_prefixes`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.parsing.json_records import Mandatory, reader_of
from threefold.storage.kinds import Care, kind_of, prefixes_with
from threefold.storage.stores.beacons import Beacon
from threefold.storage.stores.store import ObjectStore
from threefold.upkeep.scrub.repair import Defect
from threefold.upkeep.scrub.score import Tally

KEY: Final = "beacons/scrub"
COMPLETE_KEY: Final = "beacons/scrub-complete"  # the start of the newest complete scrub, for the monitoring
_FORMAT: Final = DocumentFormat("scrub")
FINDINGS_MAX: Final = 1000  # findings stored in full; further ones are only counted
DAYS_KEPT: Final = 30

# Earlier releases fail on a cursor with any other prefix, and take "" as the start. So this set never grows.
_KNOWN_CURSORS: Final = {"keys", "epochs", "members", "switches", "timelines", "log", "wal", "snapshots", "packs"}
# The kinds whose cursor is "" come first.
_ORDER: Final = sorted(prefixes_with(Care.SCRUB), key=lambda prefix: prefix in _KNOWN_CURSORS)


@dataclass(slots=True)
class ScrubRecord:
    """One scrub, in progress or finished, and the tallies of the last `DAYS_KEPT` days."""

    run: str = ""
    beat: int = 0
    started: str = ""
    at: str = ""
    finished: bool = False
    prefix: str = ""  # the cursor: done are all earlier prefixes, and this one up to the key ``after``
    after: str = ""
    objects: dict[str, int] = field(default_factory=dict)  # store → number of objects read and verified
    bytes: dict[str, int] = field(default_factory=dict)
    counts: dict[str, dict[str, int]] = field(default_factory=dict)  # store → missing, damaged, ... and mended
    findings: Mandatory[list[Defect]] = field(default_factory=list)
    away: dict[str, str] = field(default_factory=dict)
    days: Mandatory[dict[str, dict[str, Tally]]] = field(default_factory=dict)  # date → store → tally

    @property
    def is_complete(self) -> bool:
        """Return whether the scrub has finished, and no store was unavailable."""
        return self.finished and not self.away

    def add(self, finding: Defect) -> None:
        """Count a defect for its store, and keep the details of the `FINDINGS_MAX` defects that matter most."""
        counts = self.counts.setdefault(finding.store, {})
        counts[finding.what] = counts.get(finding.what, 0) + 1
        counts["mended"] = counts.get("mended", 0) + finding.mended
        if len(self.findings) < FINDINGS_MAX:
            self.findings.append(finding)
        elif not finding.mended:  # the verdict rests on the findings, so repaired ones must not crowd this one out
            least = min(range(len(self.findings)), key=lambda place: _severity(self.findings[place]))
            if _severity(self.findings[least]) < _severity(finding):
                del self.findings[least]
                self.findings.append(finding)

    def repaired(self, store: str, findings: Sequence[Defect]) -> ScrubRecord:
        """Mark the defects as repaired that a later repair of ``store`` has repaired, and return this record.

        ``findings`` are the results of that repair.
        """
        mended = {finding.key for finding in findings if finding.store == store and finding.mended}
        for place, finding in enumerate(self.findings):
            if finding.store == store and finding.key in mended and not finding.mended:
                self.findings[place] = replace(finding, mended=True)
                self.counts[store]["mended"] += 1
        return self

    def tally(self, day: str, store: str) -> Tally:
        """Return the tally of ``store`` for ``day``, created if needed. Drops days beyond `DAYS_KEPT`."""
        made = self.days.setdefault(day, {}).setdefault(store, Tally())
        for old in sorted(self.days)[:-DAYS_KEPT]:
            del self.days[old]
        return made


def _severity(finding: Defect) -> int:
    """Rank a defect: 0 if it was repaired, 2 if the object is lost on all stores, and otherwise 1."""
    if finding.mended:
        return 0
    return 2 if finding.what == "lost" else 1


BEACON: Final[Beacon[ScrubRecord]] = Beacon(
    KEY, _FORMAT, reader_of(ScrubRecord), order=attrgetter("started", "beat"), timeout_s=None
)
COMPLETE_BEACON: Final[Beacon[str]] = Beacon(
    COMPLETE_KEY,
    _FORMAT,
    lambda stored: str(stored["started"]),
    to_stored=lambda started: {"started": started},
    order=str,
    timeout_s=None,
)


async def read_record(stores: Mapping[str, ObjectStore], keyring: Keyring) -> ScrubRecord:
    """Return the newest readable scrub record of all stores, or a new one if there is none."""
    return (await BEACON.read(stores, keyring, wait_for_all=True)).newest or ScrubRecord()


async def write_record(stores: Mapping[str, ObjectStore], record: ScrubRecord, keyring: Keyring, clock: Clock) -> None:
    """Write the record to every store that was available in this scrub. A failed write is ignored."""
    record.beat += 1
    record.at = clock.now().isoformat(timespec="seconds")
    available = {name: store for name, store in stores.items() if name not in record.away}
    await BEACON.write(available, record, keyring, clock, wait_for_all=True)
    if record.is_complete:
        await COMPLETE_BEACON.write(available, record.started, keyring, clock, wait_for_all=True)


def cursor_prefix(prefix: str) -> str:
    """Return the name under which a scrub's record stores this prefix as its cursor."""
    return prefix if prefix in _KNOWN_CURSORS else ""


def remaining_prefixes(cursor: str, last_key: str) -> list[tuple[str, str]]:
    """Return the prefixes that a scrub has yet to visit, each with the key after which it begins there.

    ``cursor`` and ``last_key`` are those of the scrub's record. Both are empty for a new scrub.
    """
    of_last_key = kind_of(last_key).prefix
    reached = cursor or of_last_key
    first = _ORDER.index(reached) if reached in _ORDER else 0
    return [(prefix, last_key if prefix == reached == of_last_key else "") for prefix in _ORDER[first:]]
