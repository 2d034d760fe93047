"""What a DRaaS server works with: its stores, keys and settings, and where it reports."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.features import FeatureGate, allow_all
from threefold.kernel.report import Report
from threefold.protect.leader.primary_watch import CommitLog
from threefold.protect.leader.spool_manager import SpoolLocation
from threefold.protect.leader.stream import Durability
from threefold.protect.production.primary_judgement import Judgement
from threefold.protect.reports.leader_feed import LeaderFeed
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, ConfiguredStores, Membership
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.store import ObjectStore
from threefold.storage.terms import StoreTerms, is_frugal


@dataclass(frozen=True, slots=True)
class LeaderContext:
    """The settings and services that a DRaaS server works with."""

    stores: Mapping[str, ObjectStore]
    health: HealthBook
    keyring: Keyring
    clock: Clock
    report: Report
    host: str
    machine: str
    durability: Durability
    puts: Callable[[], Mapping[str, int]]  # requests that create or overwrite objects, by store, since the start
    spool: SpoolLocation | None = None  # keeps commits while too few stores answer; None: commits wait instead
    terms: Mapping[str, StoreTerms] = field(default_factory=dict)  # a store without an entry is free
    membership: Membership = INITIAL_MEMBERSHIP  # the membership by which ``stores`` were chosen
    named: ConfiguredStores | None = None  # the stores in the settings, if one of them is to be replaced
    all_stores: Mapping[str, ObjectStore] = field(default_factory=dict)  # also a joining and a leaving store
    snapshot_command: tuple[str, ...] = ()  # takes a snapshot when a new part of the log needs one
    waits_forever: bool = False  # no commit may return unprotected, so commits wait for that snapshot
    # Whether the switch of this number seems to be the newest. Cheaper than a read of the active site, but no proof.
    seems_newest: Callable[[int], Awaitable[bool]] | None = None
    feed: LeaderFeed = field(default_factory=LeaderFeed)
    commit_log: CommitLog = field(default_factory=CommitLog)
    gate: FeatureGate = allow_all
    may_idle: Callable[[], Awaitable[bool]] | None = None  # whether no process needs frequent beacons
    cache: EntryCache = field(default_factory=EntryCache)  # the entries that this process has read
    on_judgement: Callable[[Judgement], None] = lambda _: None  # receives each judgement of the primary's standing
    copy_id: Callable[[], str] = str  # the id that the folder has for a primary that is a copy, or ""

    @property
    def is_frugal(self) -> bool:
        """Return whether this system saves periodic requests also while it is busy."""
        return is_frugal(self.terms, is_async=self.durability.max_lag is not None)
