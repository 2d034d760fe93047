"""Monitors the three stores: whether each answers, and the beacons that it holds.

Each store has a separate loop, so a store that hangs does not delay the others. "Object not found" counts as an answer
too.

While the monitor is calm (monitor.py), the stores take turns. A store that is skipped counts as answering, because the
leader's beacon shows that it accepts writes. The store that the leader spares has old beacons, and takes no turn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from math import inf
from operator import attrgetter
from typing import Final

from threefold.features.failover.detection.last_reply import LastReply
from threefold.features.failover.detection.phi_accrual import PhiAccrualDetector
from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.majority import QUORUM
from threefold.protect.reports import leader_beacon
from threefold.protect.reports.leader_beacon import LeaderStatus
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.protect.reports.wake_up import request_wake_up
from threefold.protect.sites import monitor_report
from threefold.protect.sites.monitor_report import LeaderObservation, MonitorReport, ProbeResult, ReportFreshness
from threefold.storage.stores.beacons import PREFIX as BEACONS
from threefold.storage.stores.beacons import Beacon, beacon_keys, list_beacons
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.store import ABSENT, ObjectStore, Page

ROUND_S: Final = 1.0
_CALM_PAUSE_S: Final = 1.5  # the next turn is in the first round after this time
_CALM_SPARED_S: Final = 10.0  # between two reads of the spared store
_CALM_LISTING_S: Final = 20.0
_STORE_TIMEOUT_S: Final = 3.0
# New monitors are searched for by a listing every so many rounds. A listing may miss one; the next finds it.
_LISTING_EVERY: Final = 10
# After so many rounds without a change a monitor's report is read only in rounds with a listing.
_MAX_UNCHANGED: Final = 600


async def read_reports(stores: Mapping[str, ObjectStore], keyring: Keyring) -> dict[str, MonitorReport]:
    """Read the last report of each monitor from the stores, whether or not the monitor is still alive.

    If the stores differ, the report with the highest beat is returned. This is for display and not for the detector:
    after a restart of the monitor, the highest beat may belong to the earlier run.
    """
    keys = await list_beacons(stores, monitor_report.PREFIX)
    copies = await asyncio.gather(*(report_beacon(key).read(stores, keyring) for key in keys))
    return {report.vantage: report for each in copies if (report := each.newest)}


class StoreMonitor:
    """Reads the beacons of all stores in a loop, which also shows whether each store answers.

    ``on_news`` is called with each report that proves that its monitor is alive (`ReportFreshness`).
    """

    def __init__(
        self,
        stores: Mapping[str, ObjectStore],
        keyring: Keyring,
        clock: Clock,
        at: Callable[[], float],
        *,
        reads_reports: bool,
        on_news: Callable[[MonitorReport], None],
    ) -> None:
        """Prepare to read the beacons, without starting yet. ``at`` returns the time for each observation.

        With ``reads_reports``, the reports of other monitors are read too.
        """
        self._stores = stores
        self._keyring = keyring
        self._clock = clock
        self._at = at
        self._reads_reports = reads_reports
        self._on_news = on_news
        self._aspects = {name: LastReply(_STORE_TIMEOUT_S) for name in stores}
        self.answers = dict.fromkeys(stores, 0)
        self.ms: dict[str, float] = {}
        self.leader: LeaderStatus | None = None
        self._leader_beats = PhiAccrualDetector(leader_beacon.PERIOD_S, at())
        self._leader_changed = False
        self.feed = LeaderFeed()
        self.doubt = asyncio.Event()  # is clear while the monitor is calm
        self.doubt.set()
        self._read_at = dict.fromkeys(stores, -inf)
        self._listed_at = -inf
        self._newest = ReportFreshness()
        self._unchanged: dict[str, int] = {}  # by object key: rounds without a new report
        self._unknown_keys: dict[str, Sequence[str]] = {}  # by store: unknown master keys of the leader's beacon

    async def run(self) -> None:
        """Poll each store in a loop of its own, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for name, store in self._stores.items():
                group.create_task(self._rounds(name, store))

    def seen(self) -> dict[str, ProbeResult]:
        """Return for each store whether it currently answers this monitor."""
        at = self._at()
        results = {name: aspect.result(at) for name, aspect in self._aspects.items()}
        if ProbeResult.SILENT not in results.values():
            return results
        at -= CONNECTIONS.allowance_s()  # the answer may be in a router's queue
        return {name: aspect.result(at) for name, aspect in self._aspects.items()}

    def check(self) -> None:
        """Check that the local key file is current, and raise BadInput if it is not.

        It is outdated if two stores show that the log continues under a master key that the keyring lacks.
        """
        unknown_keys = [key_id for of_store in self._unknown_keys.values() for key_id in of_store]
        leader_beacon.check_key_file(unknown_keys, self._keyring, len(self._stores))

    def draas(self) -> LeaderObservation:
        """Return the state of the DRaaS server from its newest beacon, including whether that beacon still changes."""
        leader = self.leader
        if leader is None:
            return LeaderObservation()
        silent = self._leader_beats.silent(self._at() - (leader_beacon.WAKE_S if leader.idle_s else 0))
        seen = ProbeResult.SILENT if silent else ProbeResult.OK if self._leader_changed else ProbeResult.UNKNOWN
        if silent and self._sees_only_spared():
            seen = ProbeResult.UNKNOWN
        return LeaderObservation(
            seen=ProbeResult.REFUSED if leader.state == "stopped" else seen,
            epoch=leader.epoch,
            beat=leader.beat,
            state="waiting for a full line" if leader.waits_for_line else leader.state,
            received=int(leader.received),
            timeline=leader.timeline,
            reason=leader.reason,
        )

    @property
    def spared(self) -> str:
        """Return the store to which the leader writes few beacons, or ""."""
        return self.leader.spared if self.leader else ""

    def _sees_only_spared(self) -> bool:
        """Tell whether only the spared store answers, so that an unchanged beacon says nothing about the leader."""
        may_answer = [name for name, seen in self.seen().items() if seen in {ProbeResult.OK, ProbeResult.UNKNOWN}]
        return may_answer == [self.spared]

    async def _rounds(self, name: str, store: ObjectStore) -> None:
        """Poll one store every second until cancelled. While the monitor is calm, poll it only in its turn."""
        rounds = 0
        while True:
            began = self._clock.monotonic()
            if self.doubt.is_set():
                await self._round(name, store, with_listing=rounds % _LISTING_EVERY == 0)
                if self.leader and name == self.spared and self._sees_only_spared():
                    await request_wake_up({name: store}, self._keyring, self._clock, self.leader)
            elif self._has_turn(name, began):
                lists = name != self.spared and began - self._listed_at >= _CALM_LISTING_S
                await self._round(name, store, with_listing=lists)
            else:
                self._aspects[name].answer(ProbeResult.OK, started=self._at(), at=self._at())
                self.answers[name] += 1
            rounds += 1
            left = max(0.1, ROUND_S - (self._clock.monotonic() - began))
            await (self._clock.sleep(left) if self.doubt.is_set() else self.while_calm(left))

    async def while_calm(self, seconds: float) -> None:
        """Sleep for ``seconds``, but return as soon as the monitor is not calm."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.doubt.wait()

    def _has_turn(self, name: str, now: float) -> bool:
        """Tell whether a calm monitor polls this store now: it has waited longest, and no store was read just now."""
        if name == self.spared:
            return now - self._read_at[name] >= _CALM_SPARED_S
        times = [at for other, at in self._read_at.items() if other != self.spared]
        return self._read_at[name] == min(times) and now - max(times) >= _CALM_PAUSE_S

    async def _round(self, name: str, store: ObjectStore, *, with_listing: bool) -> None:
        """Poll one store once: read the leader's beacon, which shows whether the store answers, and the reports.

        ``with_listing`` also searches for new monitors, and reads the reports that have not changed for a long time. A
        store that fails ends the calm.
        """
        started, began = self._at(), self._clock.monotonic()
        self._read_at[name] = began
        self._aspects[name].ask(started)
        body = await store.read(leader_beacon.LEADER)
        definite = isinstance(body, bytes) or body is ABSENT
        self._aspects[name].answer(ProbeResult.OK if definite else ProbeResult.FAILED, started=started, at=self._at())
        if not definite:
            self.doubt.set()
            return
        self.answers[name] += 1
        self.ms[name] = round((self._clock.monotonic() - began) * 1000, 1)
        leaders = self._record_leader(name, body) if isinstance(body, bytes) else {}
        readable = sum(
            seen is ProbeResult.OK and not self._unknown_keys.get(each) for each, seen in self.seen().items()
        )
        self.feed.read(leaders, self._clock.monotonic(), certain=readable >= QUORUM)
        if not self._reads_reports:
            return
        if with_listing:
            self._listed_at = began
            page = await store.list(BEACONS)
            for key in beacon_keys(page, monitor_report.PREFIX) if isinstance(page, Page) else []:
                self._unchanged.setdefault(key, 0)
        keys = [
            key
            for key, unchanged in self._unchanged.items()
            if with_listing or unchanged < _MAX_UNCHANGED * len(self._stores)
        ]
        bodies = await asyncio.gather(*(store.read(key) for key in keys))
        for key, report_body in zip(keys, bodies, strict=True):
            self._unchanged[key] += 1
            copies = report_beacon(key).copies_in({name: report_body}, self._keyring)
            if copies.absent:
                self._newest.absent(name, key.removeprefix(monitor_report.PREFIX))
            report = copies.by_store.get(name)
            if report is not None and self._newest.take(name, report):
                self._unchanged[key] = 0
                self._on_news(report)

    def _record_leader(self, name: str, body: bytes) -> Mapping[str, LeaderStatus]:
        """Decode the leader's beacon from the store ``name``, and keep it if it is newer than the known one.

        Returns the beacon under the store's name, or an empty mapping if it cannot be decoded.
        """
        copies = leader_beacon.BEACON.copies_in({name: body}, self._keyring)
        self._unknown_keys[name] = copies.unknown_keys
        leader, known = copies.by_store.get(name), self.leader
        if leader is not None and (known is None or leader_beacon.sequence(leader) > leader_beacon.sequence(known)):
            self.leader = leader
            self._leader_changed = known is not None
            self._leader_beats.beat(self._at())
        return copies.by_store


def report_beacon(key: str) -> Beacon[MonitorReport]:
    """Return the beacon of the monitor whose report is stored under ``key``."""
    marked = DocumentFormat("beacon", marked=True)
    return Beacon(
        key, marked, monitor_report.report_from, to_stored=monitor_report.stored_report, order=attrgetter("beat")
    )
