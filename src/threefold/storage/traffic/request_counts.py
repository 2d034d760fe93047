"""Counts the requests to the stores, by day, store, purpose and operation, for all processes of a system. Pure.

The *purpose* explains what a part of the bill was for. It is derived from the command (verb) that sent the request, and
from the prefix of the object key.

A record has the counts of one verb for the last `DAYS_KEPT` calendar days. Each process regularly adds its new counts
(traffic_recorder.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass, field, fields, replace
from datetime import datetime, timedelta
from typing import Any, Final

from threefold.kernel.parsing.json_records import Mandatory, from_json, to_json
from threefold.storage.kinds import kind_of
from threefold.storage.stores.health import StoreOperation, Traffic

PREFIX: Final = "beacons/traffic-"
DAYS_KEPT: Final = 30
_MAX_RECOVERIES: Final = 20

COORDINATION: Final = kind_of("epochs").billed_as
BEACONS: Final = kind_of("beacons").billed_as
LOG: Final = kind_of("log").billed_as
BUNDLES: Final = kind_of("bundles").billed_as
ALERTS: Final = "alerts"
RECOVERY: Final = "recovery"
SNAPSHOTS: Final = kind_of("snapshots").billed_as
SEGMENTS: Final = kind_of("wal").billed_as
SCRUB: Final = "scrub"
WARM: Final = "warm standby"
LOOKS: Final = "looks"
PROBE: Final = kind_of("probe").billed_as
FILES: Final = "files"  # a purpose, the prefix of its objects, and the verb of the files agent
# The commands that run permanently.
PERMANENT_VERBS: Final = frozenset({"protect", "standby", "sentinel", "crm", "watch", "plan", FILES})
# Commands whose requests all have one purpose, independent of the object key.
_BY_VERB: Final = {
    "recover": RECOVERY,
    "eject": RECOVERY,
    "drill": RECOVERY,
    "verify": "verification",
    "store": SCRUB,
    "prune": "retention",
    "list": LOOKS,
    "check": LOOKS,
    "cost": LOOKS,
    "look": LOOKS,
    "upgrade": LOOKS,
    "records": "records",
    "watch": ALERTS,
    "plan": "disaster plan",
    "standby": WARM,  # including its beacon, because all these requests are caused by the standby
    FILES: FILES,
}


def purpose_of(verb: str, prefix: str) -> str:
    """The purpose of a request. ``prefix``: the first part of the object key."""
    return _BY_VERB.get(verb) or kind_of(prefix).billed_as


@dataclass(slots=True)
class Count:
    """The number of billed requests, and of those without an answer (``unknown``), with the bytes of their bodies.

    ``large_bytes``, ``large_seconds``: the size and duration of large requests, for measuring the throughput.
    """

    requests: int = 0
    unknown: int = 0
    bytes_out: int = 0
    bytes_in: int = 0
    large_bytes: int = 0
    large_seconds: float = 0.0

    def add(self, other: Count) -> None:
        for each in _FIELDS:
            setattr(self, each, getattr(self, each) + getattr(other, each))

    def minus(self, other: Count) -> Count:
        return Count(*(getattr(self, each) - getattr(other, each) for each in _FIELDS))


_FIELDS: Final = tuple(each.name for each in fields(Count))
Cell = tuple[str, str, StoreOperation]  # store, purpose, operation


@dataclass(frozen=True, slots=True)
class Recovered:
    """A completed recovery: its time (ISO 8601), its duration in seconds, and the bytes that it read."""

    at: str
    seconds: float
    bytes: int


@dataclass(slots=True)
class TrafficRecord:
    """The counts of one verb. ``since``, ``until``: the start and the last update (ISO 8601). ``days``: by UTC date."""

    since: Mandatory[str] = ""
    until: Mandatory[str] = ""
    beat: Mandatory[int] = 0
    days: dict[str, dict[Cell, Count]] = field(default_factory=dict)
    recovered: Mandatory[list[Recovered]] = field(default_factory=list)
    # When a build that does not register last wrote the record (protect/registry/feature_registry.py).
    earlier_build: str = ""

    def add(
        self, began: datetime, now: datetime, counts: Mapping[Cell, Count], recovered: Iterable[Recovered] = ()
    ) -> None:
        """Add the new counts of a process. ``began``: the start of the period in which they were counted."""
        self.since = self.since or began.isoformat(timespec="milliseconds")
        self.until = now.isoformat(timespec="milliseconds")
        today = self.days.setdefault(f"{now:%Y-%m-%d}", {})
        for cell, count in counts.items():
            today.setdefault(cell, Count()).add(count)
        first = first_day(now)
        for old in [day for day in self.days if day < f"{first:%Y-%m-%d}"]:
            del self.days[old]
        self.since = max(datetime.fromisoformat(self.since), first).isoformat(timespec="milliseconds")
        self.recovered = [*self.recovered, *recovered][-_MAX_RECOVERIES:]


def first_day(now: datetime) -> datetime:
    """The start of the first of the last `DAYS_KEPT` calendar days."""
    return now.replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=DAYS_KEPT - 1)


def cells(verb: str, traffic: Iterable[Traffic]) -> dict[Cell, Count]:
    """The counts of a process since its start."""
    found: dict[Cell, Count] = {}
    for each in traffic:
        cell = (each.store, purpose_of(verb, each.purpose), each.operation)
        count = Count(*(getattr(each, name) for name in _FIELDS))
        found.setdefault(cell, Count()).add(count)
    return found


def new_counts(counts: Mapping[Cell, Count], before: Mapping[Cell, Count]) -> dict[Cell, Count]:
    """The difference between ``counts`` and the earlier ``before``."""
    new = {cell: count.minus(before.get(cell, Count())) for cell, count in counts.items()}
    return {cell: count for cell, count in new.items() if count.requests}


def key_of(verb: str) -> str:
    return f"{PREFIX}{verb}"


def stored_counts(record: TrafficRecord) -> object:
    """Lay out a record for the stores: each cell and its count are one row."""
    days = {day: [[*cell, *astuple(count)] for cell, count in counts.items()] for day, counts in record.days.items()}
    return to_json(replace(record, days={})) | {"days": days}


def counts_from(stored: Mapping[str, Any]) -> TrafficRecord:
    """Read a result of `stored_counts`."""
    days = {
        day: {(store, purpose, StoreOperation(name)): Count(*counts) for store, purpose, name, *counts in rows}
        for day, rows in stored["days"].items()
    }
    earlier_build = stored.get("earlier_build", stored["until"])  # such a build drops the field
    return from_json(TrafficRecord, stored, days=days, earlier_build=earlier_build)
