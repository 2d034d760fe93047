"""The watcher's beacon, ``beacons/alerts``: its position in the log, and the newest and the undelivered alerts.

`threefold status` shows it, and a restarted watcher continues from it. Position and alerts are in one object, so that
an older copy repeats alerts but loses none.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import TooFewStores
from threefold.kernel.parsing.json_records import Mandatory, reader_of
from threefold.protect.reports.leader_beacon import check_key_file
from threefold.storage.stores.beacons import Beacon, Certainty
from threefold.storage.stores.store import ObjectStore

KEY: Final = "beacons/alerts"
BEACON_INTERVAL_S: Final = 30.0
_EARLIER: Final = " (in an earlier part of the log)"


@dataclass(slots=True)
class Alert:
    """One alert about a mass change, with the fields of the JSON output.

    ``pending`` says that the webhook has not accepted it yet.
    """

    id: str
    transaction: int
    at: str
    database: str
    rows: int
    tables: list[dict[str, Any]]
    rule: str
    summary: str
    command: str
    pending: bool = False
    marks: list[str] = field(default_factory=list)

    def of_earlier_part(self) -> Alert:
        """Return the alert without its undo, because its transaction's id may be another one's in the newest part."""
        summary = self.summary.removesuffix(_EARLIER) + _EARLIER
        return replace(self, summary=summary, command="")


@dataclass(slots=True)
class WatchState:
    """The content of the watcher's beacon: how far it has checked the log, its alerts, and its health.

    All commits before ``position`` in ``part`` are checked. ``timeline`` is 0 at first. Times are ISO 8601.
    """

    since: str  # where the first watcher begins
    part: int = 0
    timeline: int = 0
    position: int = 0
    alerts: Mandatory[list[Alert]] = field(default_factory=list)  # oldest first
    beat: int = 0
    at: str = ""
    checked_at: str = ""  # when the watcher last reached the end of the log
    interval_s: float = 0.0
    machine: str = ""
    pid: int = 0
    stopped: bool = False
    trouble: str = ""
    webhook_trouble: str = ""
    idle_s: float = 0.0  # the leader is idle, and the next beacon comes this much later


_BEACON: Final[Beacon[WatchState]] = Beacon(
    KEY,
    DocumentFormat("alerts", compressed=True),
    reader_of(WatchState),
    order=attrgetter("beat"),
    certainty=Certainty.ANY_ANSWERS,
    timeout_s=5.0,
)


async def read_state(stores: Mapping[str, ObjectStore], keyring: Keyring) -> WatchState | None:
    """Read the watcher's newest beacon from the stores, or return None if no watcher has run.

    Raises Unavailable without two stores, and BadInput for an outdated key file.
    """
    copies = await _BEACON.read(stores, keyring)
    if not copies.is_known:
        raise TooFewStores
    check_key_file(copies.unknown_keys, keyring, len(stores))
    return copies.newest


async def write_state(stores: Mapping[str, ObjectStore], state: WatchState, keyring: Keyring, clock: Clock) -> bool:
    """Give ``state`` its next beat, write it as the watcher's beacon, and return whether two stores accepted it."""
    state.beat, state.at = state.beat + 1, clock.now().isoformat()
    return await _BEACON.publish(stores, state, keyring, clock)
