"""The leader's beacon: a status object that the leader overwrites in every store.

It is written every two seconds, and sooner when a WAL segment is settled, but at most once a second. An idle
leader writes it every two minutes, after new WAL, and on request (wake_up.py). A frugal system
(storage/terms.py) saves further writes, and each beacon announces that:

- ``is_sparse``: the leader stays idle although commits go on. The log may then reach beyond ``settled``.
- ``spared``: this store gets a beacon only every `SPARSE_BEACON_S` (protect/leader/idleness.py). A reader of two
  stores still has a current one. To a reader of that store alone, the leader is idle.

It serves liveness only (invariant 2). A waiting server observes with its own clock whether the beacon *changes*. Only
seals decide whether the leader may still write. The beacon is encrypted like every object in a store.

The first version of Threefold rejects a beacon with unknown fields. Later fields are therefore inside
``puts_per_store``, which that version reads only by store name, under a key that no store can have as its name.
``timeline`` is stored together with the part of the log (storage/quorum/log_parts.py). The first version does not know
parts; its `threefold snapshot` refuses a timeline that differs from the primary's, and so does not record a snapshot of
a later part as one of the first part.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring, outdated_key_file
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.parsing.json_records import Mandatory, TextLsn, from_json
from threefold.protect.primary.commit_wait import CommitReport, Effect, commit_finding, effect_of
from threefold.protect.reports.check_results import Results, from_record, to_record
from threefold.protect.reports.line_report import LineReport
from threefold.protect.reports.stored_findings import (
    FACTS,
    facts_record,
    finding_from,
    finding_record,
    in_earlier_words,
    remedy_from,
    remedy_record,
    with_facts,
    with_facts_of_text,
)
from threefold.protect.reports.survival import Kept
from threefold.protect.reports.wait_history import WaitHistory
from threefold.storage.quorum.constants import QUORUM
from threefold.storage.quorum.log_parts import line_of, timeline_of
from threefold.storage.stores.beacons import Beacon, BeaconCopies, Certainty
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.storage.terms import SPARSE_BEACON_S

LEADER = "beacons/leader"
PERIOD_S = 2.0
IDLE_PERIOD_S: Final = 120.0
IDLE_TIMEOUT_S: Final = 3.0  # for a request of an idle leader, whose connection may have to be opened again
WAKE_POLL_S: Final = 10.0  # an idle leader reads one store this often
WAKE_S: Final = 2 * WAKE_POLL_S  # the longest time until it has read a request to wake up that two stores hold
# A waiting server treats the leader as gone when its beacon has not changed for this long.
SILENCE_S = 10.0
# The same for a server that was started to take over (``protect --wait``): two and a half beacon periods.
SILENCE_WAITING_S = 5.0
# An observer calls a leader silent if its last report is older than this.
LEADER_SILENT_S: Final = 10.0
_LATER: Final = "+"  # the key in ``puts_per_store`` of the fields that the first version does not know
_LATER_FIELDS: Final = ("commits", "accepted_s", "voters", "part", "snapshot_pending", "history")
# These are later fields too, and are stored only if they are set.
PACE_FIELDS: Final = ("idle_s", "paused_s", "is_sparse", "spared", "skipped_s")
_OPTIONAL_FIELDS: Final = ("line", "bundled", "receipts", "set_back", "keeping", "barred", "remedies")


@dataclass(frozen=True, slots=True)
class StoreLine:
    """One store as the leader sees it."""

    name: str
    state: str  # voting, behind, filling, lost, silent
    waiting_bytes: int
    missing: int
    p50_ms: float
    p99_ms: float
    reason: str


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """What the leader reports about itself in its beacon.

    ``settled`` is the LSN that it has reported to the primary. Times are ISO 8601 in UTC.
    """

    epoch: int
    writer: str
    host: str
    machine: str  # host, boot and process-number space: ``pid`` is valid only there
    pid: int
    beat: int
    at: str
    state: str  # streaming, waiting-for-stores, spooling, waiting-for-primary
    reason: str
    system_identifier: int
    timeline: int
    settled: TextLsn
    received: TextLsn
    durability: str
    rpo_seconds: float  # age of the oldest change that is not on two stores yet; 0 when all are
    puts_per_store: Mapping[str, int] = field(default_factory=dict)
    stores: Mandatory[tuple[StoreLine, ...]] = ()
    memory_bytes: int = 0
    site: str = ""  # the site whose PostgreSQL it leads for
    switch: int = 0  # the number of the switch that made that site active
    spool_bytes: int = 0  # the size of the spool: changes that are confirmed but only on the DRaaS server's disk
    commits: CommitReport | None = None
    accepted_s: Mapping[str, float] = field(default_factory=dict)  # seconds since each store accepted a write
    voters: tuple[str, ...] | None = None  # the stores that this epoch counts; None: not reported
    part: int = 0  # the part of the log (storage/quorum/log_parts.py)
    snapshot_pending: bool = False  # the newest part has no snapshot yet, so its changes cannot be recovered
    history: WaitHistory | None = None
    idle_s: float = 0.0  # the leader is idle: its next beacon may take this long
    paused_s: float = 0.0  # the part of ``accepted_s`` in which the leader was idle, and tried no write
    is_sparse: bool = False  # the leader is idle, and new WAL does not cause a beacon at once
    spared: str = ""  # the store that may not get the next beacons
    # By store, for how long the leader has left it out. ``accepted_s`` excludes this time, so that no build blames it.
    skipped_s: Mapping[str, float] = field(default_factory=dict)
    checks: Results = field(default_factory=dict)  # a later field; only faults and notes are stored
    line: LineReport | None = None  # a later field; None unless the line has been busy lately
    bundled: str = ""  # a later field: the store that gets its copies in bundles, to save requests
    # A later field: the keys of objects that each store has confirmed (quorum/receipts.py). A store is identified by
    # its incarnation, because another machine may give it another name.
    receipts: Mapping[str, Sequence[str]] = field(default_factory=dict)
    set_back: Sequence[str] = ()  # a later field: the stores that are filled, because they returned to an older state
    keeping: tuple[Kept, ...] = ()  # a later field: what each store keeps; empty before the first probe
    barred: Finding | None = None  # a later field: why a catch-up keeps this server from leading, as in ``reason``
    remedies: Mapping[str, str] = field(default_factory=dict)  # a later field: what solves each store's ``reason``

    @property
    def waits_for_line(self) -> bool:
        """Return whether the leader receives WAL and stores it, but is behind because the line is full.

        Its state is "waiting-for-stores" then: a recovery takes "streaming" as proof that the log is complete.
        """
        return self.state == "waiting-for-stores" and self.line is not None and self.line.backlog is not None


def leader_record(status: LeaderStatus) -> dict[str, Any]:
    """Return the fields of a leader's status, as its beacon and `threefold status --json` name them."""
    record = asdict(status)
    if status.commits is not None:
        record["commits"]["problems"] = [_problem_record(each) for each in status.commits.problems]
    record["barred"] = status.barred and finding_record(status.barred)
    return record


def _problem_record(problem: Finding) -> dict[str, Any]:
    """Return the fields of a problem of the primary's commits."""
    texts = {"effect": effect_of(problem).value, "text": problem.text, "hint": problem.remedy}
    return {**texts, FACTS: facts_record(problem)}


def _stored_problem(problem: Finding) -> dict[str, Any]:
    """Lay out a problem for a beacon, with its text in two wordings.

    An earlier release decides by the words of "text" whether commits wait, and whether a switch would lose some.
    """
    return _problem_record(problem) | {"text": in_earlier_words(problem.text), "shown": problem.text}


def _problem_from(record: Mapping[str, Any]) -> Finding:
    text = record.get("shown", record["text"])
    problem = commit_finding(Effect(record["effect"]), str(text), str(record["hint"]))
    return with_facts(problem, record.get(FACTS))


def _barred_from(record: Mapping[str, Any]) -> Finding | None:
    """Read why a catch-up keeps the server from leading. An earlier release says that only in the beacon's reason."""
    if record.get("barred"):
        return finding_from(record["barred"])
    if record["state"] != "waiting-for-primary" or not record["reason"].startswith("commits wait: "):
        return None
    cause, _, remedy = record["reason"].partition("; ")
    return with_facts_of_text(Finding("leader", Severity.CRITICAL, cause, remedy))


def _stored_status(status: LeaderStatus) -> dict[str, Any]:
    """Lay out a leader's status for its beacon, so that the first version of Threefold can read it too."""
    record = leader_record(status) | {"settled": str(status.settled), "received": str(status.received)}
    if status.commits is not None:
        record["commits"]["problems"] = [_stored_problem(each) for each in status.commits.problems]
    if status.barred is not None:  # an earlier release recognises that by the reason's words
        record["reason"] = in_earlier_words(status.reason)
    record["remedies"] = {name: remedy_record(each) for name, each in status.remedies.items()}
    later = {name: record.pop(name) for name in _LATER_FIELDS}
    later |= {name: value for name in PACE_FIELDS if (value := record.pop(name))}
    later |= {name: value for name in _OPTIONAL_FIELDS if (value := record.pop(name))}
    del record["checks"]
    if found := to_record(status.checks):
        later["checks"] = found
    if status.history is None:
        del later["history"]
    record["timeline"] = line_of(status.part, status.timeline)
    record["puts_per_store"] = {**status.puts_per_store, _LATER: later}
    return record


def _status_from(record: dict[str, Any]) -> LeaderStatus:
    """Convert the JSON record of a beacon into a `LeaderStatus`, undoing the layout of `_stored_status`."""
    record |= record["puts_per_store"].pop(_LATER, {})
    if (commits := record.get("commits")) is not None:
        commits = from_json(CommitReport, commits, problems=tuple(map(_problem_from, commits["problems"])))
    return from_json(
        LeaderStatus,
        record,
        timeline=timeline_of(record["timeline"]),
        commits=commits,
        checks=from_record(record.get("checks", {})),
        barred=_barred_from(record),
        remedies={name: remedy_from(each) for name, each in record.get("remedies", {}).items()},
    )


def sequence(status: LeaderStatus) -> tuple[int, int]:
    """Return the key by which beacons are ordered: a later beacon has a higher one, also from another leader."""
    return status.epoch, status.beat


BEACON: Final[Beacon[LeaderStatus]] = Beacon(
    LEADER,
    DocumentFormat("beacon", marked=True),
    _status_from,
    to_stored=_stored_status,
    order=sequence,
    certainty=Certainty.ONE_COPY,
)
_IDLE_BEACON: Final = replace(BEACON, timeout_s=IDLE_TIMEOUT_S)


async def write_leader(
    stores: Mapping[str, ObjectStore], status: LeaderStatus, keyring: Keyring, clock: Clock
) -> dict[str, None | Unknown]:
    """Write the leader's beacon to every store.

    Returns the answers that arrived in time, by store. An answer is None if the store accepted the beacon.
    """
    beacon = _IDLE_BEACON if status.idle_s else BEACON
    return await beacon.write(stores, status, keyring, clock)


async def read_leader(stores: Mapping[str, ObjectStore], keyring: Keyring) -> LeaderStatus | None:
    """Return the leader's newest beacon in the stores that answer in time, or None if they have none.

    Raises BadInput if two copies are encrypted under an unknown key.
    """
    return (await _read(stores, keyring)).newest


async def find_leader(
    stores: Mapping[str, ObjectStore],
    keyring: Keyring,
    on_copies: Callable[[BeaconCopies[LeaderStatus]], None] = lambda _: None,
) -> tuple[LeaderStatus | None, bool]:
    """Return the leader's newest beacon or None, and whether that answer is certain.

    It is certain if a beacon was read, or if two stores have none. ``on_copies`` is called with each store's copy.
    """
    copies = await _read(stores, keyring)
    on_copies(copies)
    return copies.newest, copies.is_known


async def read_leaders(stores: Mapping[str, ObjectStore], keyring: Keyring) -> list[LeaderStatus]:
    """Return each store's copy of the leader's beacon, from the stores that answer in time.

    Raises BadInput if two copies are encrypted under an unknown key.
    """
    return list((await _read(stores, keyring)).by_store.values())


def decode_each(answers: Mapping[str, object], keyring: Keyring, stores: int) -> dict[str, LeaderStatus]:
    """Decode the stores' answers to a read of the leader's beacon, and return the readable copies by store.

    ``stores`` is the number of stores. Raises BadInput if two copies are encrypted under an unknown key.
    """
    copies = BEACON.copies_in(answers, keyring, stores)
    check_key_file(copies.unknown_keys, keyring, stores)
    return _as_seen(copies.by_store)


def _as_seen(copies: Mapping[str, LeaderStatus]) -> dict[str, LeaderStatus]:
    """Mark the beacon as an idle leader's if only the spared store has shown it, so that the reader asks for more."""
    return {
        store: replace(each, idle_s=SPARSE_BEACON_S, is_sparse=True) if copies.keys() == {each.spared} else each
        for store, each in copies.items()
    }


def check_key_file(unknown_keys: Sequence[str], keyring: Keyring, stores: int) -> None:
    """Raise BadInput if the beacons show that this host's key file is outdated.

    That is the case if two of the ``stores``, or the only one, have a beacon under a master key that the keyring lacks.
    ``unknown_keys`` has the key id of each such copy (`BeaconCopies`).
    """
    if len(unknown_keys) >= min(QUORUM, stores):
        raise outdated_key_file(unknown_keys[0], keyring)


async def _read(stores: Mapping[str, ObjectStore], keyring: Keyring) -> BeaconCopies[LeaderStatus]:
    """Read the leader's beacon from all stores, and raise BadInput if the copies show an outdated key file."""
    copies = await BEACON.read(stores, keyring)
    check_key_file(copies.unknown_keys, keyring, len(stores))
    return replace(copies, by_store=_as_seen(copies.by_store))
