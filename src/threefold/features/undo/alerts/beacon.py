"""The watcher's beacon, ``beacons/alerts``: its position in the log, and the newest and the undelivered alerts.

`threefold status` shows it, and a restarted watcher continues from it. Position and alerts are in one object, so that
an older copy repeats alerts but loses none.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat, known_fields, nonce_from
from threefold.kernel.errors import Unavailable
from threefold.kernel.majority import QUORUM
from threefold.protect.reports.leader_beacon import check_key_file
from threefold.storage.stores.beacons import decode_copies, write_beacon
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.store import ObjectStore, Unknown

KEY: Final = "beacons/alerts"
BEACON_INTERVAL_S: Final = 30.0
_FORMAT: Final = DocumentFormat("alerts", compressed=True)
_TIMEOUT_S: Final = 5.0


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


@dataclass(slots=True)
class WatchState:
    """The content of the watcher's beacon: how far it has checked the log, its alerts, and its health.

    All commits before ``position`` in ``part`` are checked. ``timeline`` is 0 at first. Times are ISO 8601.
    """

    since: str  # where the first watcher begins
    part: int = 0
    timeline: int = 0
    position: int = 0
    alerts: list[Alert] = field(default_factory=list)  # oldest first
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


async def read_state(stores: Mapping[str, ObjectStore], keyring: Keyring) -> WatchState | None:
    """Read the watcher's newest beacon from the stores, or return None if no watcher has run.

    Raises Unavailable without two stores, and BadInput for an outdated key file.
    """
    answers = await answers_before_deadline(stores, lambda store: store.read(KEY), _TIMEOUT_S)
    if sum(not isinstance(answer, Unknown) for answer in answers.values()) < QUORUM:
        raise Unavailable("too few stores answer", hint="run `threefold store status`")
    copies = decode_copies(answers, lambda body: _FORMAT.open(body, KEY, keyring, _state_from))
    check_key_file(copies.unknown_keys, keyring, len(stores))
    return copies.newest(lambda state: state.beat)


async def write_state(stores: Mapping[str, ObjectStore], state: WatchState, keyring: Keyring, clock: Clock) -> bool:
    """Give ``state`` its next beat, write it as the watcher's beacon, and return whether two stores accepted it."""
    state.beat, state.at = state.beat + 1, clock.now().isoformat()
    body = _FORMAT.seal(asdict(state), KEY, keyring, nonce_from(clock.new_id()))
    answers = await write_beacon(stores, KEY, body, _TIMEOUT_S)
    return sum(answer is None for answer in answers.values()) >= QUORUM


def _state_from(record: dict[str, Any]) -> WatchState:
    """Build the watcher's state from the beacon's JSON record, ignoring fields that this version does not know."""
    record["alerts"] = [Alert(**known_fields(Alert, each)) for each in record["alerts"]]
    return WatchState(**known_fields(WatchState, record))
