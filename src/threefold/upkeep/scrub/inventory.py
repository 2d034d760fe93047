"""Contents and health of each store, for `threefold store status`. Read-only: listings and a few small reads."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.storage.kinds import Care, kind_of, prefixes_with
from threefold.storage.quorum import object_keys
from threefold.storage.room import INODES_HINT, READ_ONLY_HINT, Room
from threefold.storage.stores.failures import FULL
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import ObjectStore, Unknown
from threefold.upkeep.prune.merged_listing import StoreListing, holdings
from threefold.upkeep.scrub.score import Score, Tally, scores
from threefold.upkeep.scrub.scrub_record import ScrubRecord, read_record

_LATENCY_SAMPLES: Final = 20  # small reads of each store, to measure its current latency
_MAX_FAILURES_IN_ROW: Final = 2  # of these reads; with a silent store, each one waits for its time limit


@dataclass(slots=True)
class StoreStatus:
    """The contents, the last scrub's findings and the score of one store.

    ``holds`` gives the contents by purpose; claims, keys and timelines count as `other`.
    """

    name: str
    holds: dict[str, StoreListing] = field(default_factory=dict)
    trouble: str = ""  # why its listing is incomplete
    hint: str = ""  # what makes it answer again, if that is known
    cause: str = ""  # the operating system's error, if it cannot be reached
    refusal: str = ""  # why it takes no writes although it answers; ``hint`` is then for this
    found: Mapping[str, int] = field(default_factory=dict)  # counts of the last scrub: missing, damaged, mended
    today: Tally = field(default_factory=Tally)
    score: Score | None = None

    @property
    def total(self) -> StoreListing:
        """Return the number and size of the store's objects over all purposes."""
        holds = self.holds.values()
        return StoreListing(sum(each.objects for each in holds), sum(each.bytes for each in holds))


@dataclass(slots=True)
class Inventory:
    """The status of every store, and the record of the last scrub."""

    stores: list[StoreStatus]
    scrub: ScrubRecord


async def take_inventory(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, health: HealthBook
) -> Inventory:
    """Count what each store holds, measure its latency, and compute its score.

    A store that does not answer is included, with the reason in ``trouble``.
    """
    found = {name: StoreStatus(name) for name in stores}
    record = await read_record(stores, keyring)
    await asyncio.gather(
        *(_measure_latency(store, found[name]) for name, store in stores.items()),
        *(_add_holdings(stores, prefix, clock, found) for prefix in prefixes_with(Care.SCRUB)),
    )
    for health_now in health.snapshot(clock.monotonic()):
        if health_now.name in found:
            found[health_now.name].today.took(health_now)
    tallies = {
        name: [*(day[name] for _, day in sorted(record.days.items()) if name in day), status.today]
        for name, status in found.items()
    }
    for name, score in scores(tallies).items():
        found[name].score = score
        found[name].found = record.counts.get(name, {})
    return Inventory(list(found.values()), record)


def add_refusal(status: StoreStatus, room: Room | None, leader: LeaderStatus | None) -> None:
    """Note why a store takes no writes, which no read shows. ``leader`` is the report of a leader that runs.

    The store's ``room`` tells it without a leader, and also while small writes still fit.
    """
    if status.trouble:
        return
    name = status.name
    if room and room.is_read_only:
        status.refusal, status.hint = f"{name} has a read-only disk", READ_ONLY_HINT
    elif room and room.has_no_inodes:
        status.refusal, status.hint = f"{name} has a full disk: its inodes are used up", INODES_HINT
    elif room and not room.free:
        status.refusal, status.hint = f"{name} has a full disk", FULL
    elif leader:
        for line in leader.stores:
            if line.name == name and (line.state == "silent" or name in leader.remedies):
                status.refusal = line.reason or "the leader's writes fail"
                status.hint = leader.remedies.get(name, "")


async def _measure_latency(store: ObjectStore, status: StoreStatus) -> None:
    """Send small reads to the store, so that its health statistics show its latency. Keep a failure's hint."""
    failures_in_row = 0
    for _ in range(_LATENCY_SAMPLES):
        answer = await store.read(object_keys.FORMAT)
        status.hint = answer.hint if isinstance(answer, Unknown) else ""
        status.cause = answer.cause if isinstance(answer, Unknown) else ""
        failures_in_row = failures_in_row + 1 if isinstance(answer, Unknown) else 0
        if failures_in_row == _MAX_FAILURES_IN_ROW:
            return


async def _add_holdings(
    stores: Mapping[str, ObjectStore], prefix: str, clock: Clock, found: Mapping[str, StoreStatus]
) -> None:
    """Count the objects under ``prefix`` on each store, and add them to the store's status in ``found``."""
    silent: dict[str, str] = {}
    purpose = kind_of(prefix).listed_as
    for name, holding in (await holdings(stores, prefix, clock, silent)).items():
        total = found[name].holds.setdefault(purpose, StoreListing())
        total.objects += holding.objects
        total.bytes += holding.bytes
    for name, why in silent.items():
        found[name].trouble = why
