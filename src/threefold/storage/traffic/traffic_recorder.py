"""Saves request counts in the stores, in `beacons/traffic-{verb}`, so that they survive restarts.

The DRaaS server has no disk state, so the counts are in the stores. Every ten minutes and at its end, a process adds
its counts to the record of its verb. That costs three reads and three writes, independent of the number of commits.

The counts are not needed for safety (invariant 2). If two processes of one verb write at the same time, the counts of a
few minutes can be lost. A store that does not answer within a second is skipped. It does not count as "no record
exists" (invariant 7), so at least two answers are needed for a write. Otherwise the counts are added the next time.

`status` is not counted: users run it every two seconds (`watch`), and saving its counts would double its requests.
The files agent saves its counts only while it works, because an idle one sends no requests.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.majority import QUORUM
from threefold.storage.stores.beacons import Beacon, Certainty, list_beacons
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import ObjectStore
from threefold.storage.traffic.request_counts import (
    FILES,
    PREFIX,
    Cell,
    Count,
    Recovered,
    TrafficRecord,
    cells,
    counts_from,
    key_of,
    new_counts,
    stored_counts,
)

FIRST_S: Final = 60.0
EVERY_S: Final = 600.0
NOT_KEPT: Final = frozenset({"", "status"})
_ACTIVITY_POLL_S: Final = 1.0


class TrafficRecorder:
    """Saves the counts of one process, which runs the command ``verb``."""

    def __init__(
        self, verb: str, stores: Mapping[str, ObservedStore], health: HealthBook, keyring: Keyring, clock: Clock
    ) -> None:
        self._verb = verb
        self._stores = stores
        self._health = health
        self._keyring = keyring
        self._clock = clock
        self._uncounted_since = clock.now()  # the start of the period that is not saved yet
        self._saved: dict[Cell, Count] = {}
        self._recovered: list[Recovered] = []

    def recovered(self, seconds: float, size: int) -> None:
        """Record the duration of a completed recovery, which is used to estimate the RTO."""
        at = self._clock.now().isoformat(timespec="seconds")
        self._recovered.append(Recovered(at, round(seconds, 2), size))

    async def run(self) -> None:
        """Save the counts regularly, until cancelled. The caller must call `flush` once more afterwards."""
        pause = FIRST_S
        while True:
            await self._clock.sleep(pause)
            await while_idle(self._verb, self._stores, self._clock)
            await self.flush()
            pause = EVERY_S

    async def flush(self) -> None:
        """Save the counts since the last call."""
        if self._verb in NOT_KEPT:
            return
        # The six requests of this flush are counted by the next one, if there is one.
        now = cells(self._verb, (each for store in self._stores.values() for each in store.traffic()))
        new = new_counts(now, self._saved)
        health = self._health.snapshot(self._clock.monotonic())
        answering = {each.name for each in health if not each.consecutive_failures}
        silent = {each.name for each in health if each.is_unheard}
        silent |= {name for name, store in self._stores.items() if store.hangs}
        if len(answering - silent) >= QUORUM:
            answering -= silent  # a short command, or a commit during a reload, would otherwise wait for it twice
        stores = {name: store for name, store in self._stores.items() if name in answering}
        if not new or not stores:
            return
        beacon = counts_beacon(self._verb)
        copies = await beacon.read(stores, self._keyring, wait_for_all=True)
        if not copies.is_known:
            return  # a newer record may exist, and must not be overwritten
        record = copies.newest or TrafficRecord()
        record.beat += 1
        at = self._clock.now()
        record.add(self._uncounted_since, at, new, self._recovered)
        await beacon.write(stores, record, self._keyring, self._clock, wait_for_all=True)
        self._saved, self._recovered, self._uncounted_since = now, [], at


async def while_idle(verb: str, stores: Mapping[str, ObservedStore], clock: Clock) -> None:
    """Wait until the files agent sends a request for a file. In other processes, return immediately."""

    def requests() -> int:
        return sum(each.requests for store in stores.values() for each in store.traffic() if each.purpose == FILES)

    before = requests()
    while verb == FILES and requests() == before:
        await clock.sleep(_ACTIVITY_POLL_S)


async def read_record(stores: Mapping[str, ObjectStore], verb: str, keyring: Keyring) -> TrafficRecord:
    """Read the newest record of a verb from all stores; an empty record if there is none."""
    return (await counts_beacon(verb).read(stores, keyring, wait_for_all=True)).newest or TrafficRecord()


async def read_traffic(stores: Mapping[str, ObjectStore], keyring: Keyring) -> dict[str, TrafficRecord]:
    """Read the records of all verbs."""
    verbs = [key.removeprefix(PREFIX) for key in await list_beacons(stores, PREFIX, wait_for_all=True)]
    return {verb: await read_record(stores, verb, keyring) for verb in verbs}


def counts_beacon(verb: str) -> Beacon[TrafficRecord]:
    """Return the beacon with the counts of a verb."""
    return Beacon(
        key_of(verb),
        DocumentFormat("traffic", compressed=True),
        counts_from,
        to_stored=stored_counts,
        order=attrgetter("beat"),
        certainty=Certainty.INTACT_ONLY,
    )
