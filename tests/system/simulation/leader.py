"""The processes that use the log: leaders, as in docs/explanation/quorum-log.md, and readers.

The tested decisions are production code: `read_log`, `fence`, `opening`, `start`, `resume`, `Appender`, `trim`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tests.system.simulation.active_site import active_switch_number, switch_in_progress
from tests.system.simulation.wal import ORIGIN, Primary, Timeline
from tests.system.simulation.world import Execution, Process
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, Fenced, Refused, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.protect.sites.step_consensus import read_switches
from threefold.protect.sites.switch_steps import Switches
from threefold.storage.quorum import (
    deferred_entries,
    leader_change,
    object_keys,
    read_procedure,
    start,
    store_status,
    trim,
)
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.constants import QUORUM, WIDE_WINDOW
from threefold.storage.quorum.dispatcher import Encode, Encoded
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.quorum.history import History as Spans
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership, MembershipChangedError
from threefold.storage.quorum.objects import Codec, Header, LogObject
from threefold.storage.quorum.requests import Pause
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.terms import StoreTerms

if TYPE_CHECKING:
    from tests.system.simulation.run import Run

LOG_ID = 7_000_000_000_000_000_001
MEMBER_CHECK_INTERVAL_S = 2.0
PROCESS_TIMEOUT_S = 90.0  # then a leader or a reader is restarted and reads the membership again


class CachingCodec(Codec):
    """The real codec, with a cache of decoded objects."""

    def __init__(self) -> None:
        super().__init__(Keyring(bytes(32)), LOG_ID)
        self._opened: dict[bytes, LogObject] = {}
        self._headers: dict[bytes, Header] = {}

    def encode(self, header: Header, payload: bytes = b"", compressed: bytes | None = None) -> LogObject:
        made = super().encode(header, payload, compressed)
        self._opened[made.body] = made
        return made

    def open(self, body: bytes) -> LogObject:
        found = self._opened.get(body)
        if found is None:
            found = self._opened[body] = super().open(body)
        return found

    def open_header(self, body: bytes) -> Header:
        if len(body) > 116:
            body = body[:116]
        found = self._headers.get(body)
        if found is None:
            found = self._headers[body] = super().open_header(body)
        return found


NextMembership = Callable[[Membership], Membership | None] | None


class Client(Process):
    """A process that uses the stores. It accepts replies only from the incarnations that it saw first."""

    def __init__(self, run: Run, name: str) -> None:
        super().__init__(run.world, name)
        self.run = run
        self.writer = f"{run.world.rng.getrandbits(128):032x}"
        self.incarnations: dict[str, int] = {}
        self.cache = EntryCache()
        self.configured = run.configured  # the stores in its settings
        self.reachable = run.reachable  # the stores that it can reach; None: all

    def execute(
        self, procedure: Generator[Any, Any, Any], done: Callable[[Any], None], failed: Callable[[Exception], None]
    ) -> None:
        Execution(self, procedure, done, failed, self.incarnations).start()

    def connect(
        self, stores: tuple[str, ...] | None = None, membership: Membership = INITIAL_MEMBERSHIP
    ) -> Generator[Any, Any, Scope]:
        """Waits until two voting stores of this membership can be reached, and returns them."""
        try:
            voters = self.configured.voters(membership)
        except Refused as stale:
            self.run.operator.on_refused_settings(self.configured, membership)
            raise Fenced(f"its settings are old: {stale}") from None
        voters = tuple(s for s in voters if s in (stores or voters) and s in (self.reachable or voters))
        for _ in range(200):
            statuses = yield from store_status.read_store_statuses(voters)
            if len(statuses.members) >= 2:
                self.incarnations.update({name: int(found.incarnation) for name, found in statuses.members.items()})
                return self.run.scope(tuple(statuses.members), self.writer, membership)
            yield Pause(0.5)
        raise Unavailable("fewer than two members respond")

    def with_cache(self, scope: Scope) -> Scope:
        """Lets the walks of this process share the entries that they have read."""
        if not self.run.plan.caches:
            return scope
        incarnations = {store: str(self.incarnations[store]) for store in scope.stores}
        return replace(scope, settled=self.cache.entries(incarnations, self.world.now))


class Leader(Client):
    """One DRaaS server: it reads the log, takes over and appends, until it is fenced or crashes."""

    def __init__(
        self, run: Run, name: str, primary: Primary, *, reads_first: bool, next_membership: NextMembership = None
    ) -> None:
        """``next_membership``: the change with which its epoch begins, given the membership in force."""
        super().__init__(run, name)
        self.primary = primary
        self.membership = INITIAL_MEMBERSHIP
        self._next_membership = next_membership
        self.reads_first = reads_first
        self.damaged_since: float | None = None  # when an entry was first damaged on two stores
        self.own_end: tuple[int, int] | None = None  # where this process ended an epoch that was blocked
        self.epoch = 0
        self.appender: Appender | None = None
        self._found: LogState | None = None
        self.first_deferred = ""
        self.declared_window = 0
        self._reported = 0
        self._trimming = False
        self._trimmed: tuple[int, int] | None = None
        self._trim_starts: trim.ListingStarts = {}
        self._poll_at = -1.0
        self._progress = run.world.now
        self.execute(self._lead(), lambda _: None, self._stop)

    def _stop(self, error: Exception) -> None:
        self.crash(f"stops: {type(error).__name__} {error}")
        self.run.on_leader_stopped(self, error)

    def _lead(self) -> Generator[Any, Any, None]:
        membership = INITIAL_MEMBERSHIP
        while True:
            try:
                yield from self._lead_under(membership)
                return
            except MembershipChangedError as changed:
                self.world.note(f"{self.name} finds {changed}")
                membership = changed.membership

    def _lead_under(self, membership: Membership) -> Generator[Any, Any, None]:
        run, primary = self.run, self.primary
        scope = replace((yield from self.connect(membership=membership)), own_end=self.own_end, primary_resends=True)
        change = self._next_membership(membership) if self._next_membership else None
        scope = self._stores_for_change(change, scope) if change is not None else self.with_cache(scope)
        if self.reads_first:
            yield from self._check_site()
            found = yield from read_procedure.read_log(scope)
            if not self._continues(found):
                raise Fenced("the log continued without this primary")
            yield from leader_change.prepare_resume(scope, found)
        while True:
            self.epoch, found = yield from self._claim(scope)
            run.checker.on_claim(self.epoch, self)
            self.world.note(f"{self.name} claims epoch {self.epoch}, the log ends at {found and int(found.end)}")
            if not (yield from self._may_still_lead()):
                raise Fenced("a switch was ordered")
            if not self._still_continues(found):
                raise Fenced("the log continued without this primary")
            begin, last = self._opening(found)
            run.checker.on_epoch_start(self.epoch, begin.timeline, self)
            if change is not None:
                begin = replace(begin, membership=change)
            if run.plan.wide and self.world.rng.random() < 0.7:
                begin = replace(begin, window=WIDE_WINDOW)
            first = yield from start.start(scope, self.epoch, begin)
            if change is not None:
                scope, change = (yield from self._scope_after(change, scope)), None
            if last:
                break
        resumed = yield from leader_change.resume(scope, found, first)
        self.world.note(f"{self.name} leads epoch {self.epoch} on {primary.timeline} from {int(first.header.end)}")
        self._found, self.declared_window = found, begin.window
        self.first_deferred = deferred_entries.first_deferred_key(first.header, resumed.recent, scope.segment_bytes)
        self.membership = scope.membership
        terms = {store: StoreTerms(5.0 * (store in run.plan.charging), at_site=False) for store in scope.stores}
        self.appender = Appender(scope, first, resumed.recent, resumed.begin, run.limits, terms)
        self.appender.offer_bundle(resumed.bundle)
        if run.plan.batches:
            self.appender.third.capable.update(scope.stores)
        self._progress = self.world.now
        run.on_leading(self)
        self._acknowledge()
        self.offer()
        if run.loses_disks:
            self.later(MEMBER_CHECK_INTERVAL_S, self._check_members)

    def _stores_for_change(self, change: Membership, scope: Scope) -> Scope:
        """A membership change requires both remaining stores."""
        both = change.stores if change.is_joint else scope.membership.stores
        if not set(both) <= set(scope.stores):
            raise Unavailable("both remaining stores are needed")
        return replace(scope, stores=both)

    def _scope_after(self, change: Membership, scope: Scope) -> Generator[Any, Any, Scope]:
        """Returns the stores to write to after the change. A new one must have the format object."""
        new = tuple(store for store in change.stores if store not in scope.stores)
        statuses = yield from store_status.read_store_statuses(new)
        self.incarnations.update({name: int(found.incarnation) for name, found in statuses.members.items()})
        stores = (*scope.stores, *statuses.members)
        return replace(scope, stores=stores, membership=change)

    def _check_site(self) -> Generator[Any, Any, None]:
        """Avoids needless take-overs: no leader starts during a switch, or for a site that is no longer active."""
        if self.run.switches_sites:
            switches = yield from read_switches(self.run.decision_stores, Switches())
            self.primary.obsolete |= active_switch_number(switches) > self.primary.switch
            if switch_in_progress(switches) or self.primary.obsolete:
                raise Fenced("another site is active, or will be")

    def _claim(self, scope: Scope) -> Generator[Any, Any, tuple[int, LogState | None]]:
        return (yield from leader_change.fence(scope))

    def _may_still_lead(self) -> Generator[Any, Any, bool]:
        """Ensures safety, because it reads the journal after the take-over (protect/leader/candidacy.py)."""
        if not self.run.switches_sites:
            return True
        switches = yield from read_switches(self.run.decision_stores, Switches())
        return not switch_in_progress(switches) and active_switch_number(switches) == self.primary.switch

    def _continues(self, found: LogState | None) -> bool:
        if found is None:
            return self.primary.timeline.number == 1
        if self.primary.continues(self.run.checker.end_timeline(found), found.end):
            return True
        self.run.checker.on_refused(self, found)
        self.primary.obsolete = True
        return False

    def _still_continues(self, found: LogState | None) -> bool:
        """The second comparison, after the take-over: the log may have grown since the first one."""
        return self._continues(found)

    def _opening(self, found: LogState | None) -> tuple[start.EpochOpening, bool]:
        """Returns how this epoch begins, and whether it is the last one before appending."""
        timeline = self.primary.timeline
        if found is None or found.timeline == timeline.number:
            return start.opening(found, timeline.number, Lsn(ORIGIN)), True
        fork = timeline.fork_from(self.run.checker.end_timeline(found))
        if fork is None:
            fork = timeline.fork  # only without the second comparison: see protocol_faults/takeover.py
        if found.tail or fork > found.placed:
            # An epoch on the old timeline first brings its last bytes to two stores.
            begin = start.opening(found, found.timeline, found.placed)
            if fork > begin.end:
                wal = begin.wal + timeline.bytes(begin.end, fork)
                begin = replace(begin, wal=wal)
            return begin, False
        return start.opening(found, timeline.number, Lsn(fork)), True

    def offer(self) -> None:
        """Takes the WAL that the primary has flushed."""
        if self.appender is not None and self.primary.alive:
            if self.run.plan.wide:
                self.appender.set_window(wide=self.world.rng.random() < 0.8)
            if self.run.plan.narrow and not self.appender.buffered and self.world.rng.random() < 0.1:
                self.appender.gather_until = self.world.now + 0.5
            received = self.appender.received
            if self.primary.flushed > received:
                self.appender.offer(self.primary.timeline.bytes(received, self.primary.flushed))
        self._pump()

    def _pump(self) -> None:
        appender = self.appender
        if appender is None:
            return
        for send in appender.poll(self.world.now):
            request = send.request
            if isinstance(request, Encode):
                encoded = Encoded(appender._scope.codec.encode_parts(request.header, request.parts))
                self.later(0.001, lambda token=send.token, encoded=encoded: self._answered(token, encoded))
            else:
                self.world.send(
                    self,
                    request,
                    lambda answer, token=send.token: self._answered(token, answer),
                    self.incarnations.get(request.store),
                )
        self.run.check_window(self)
        retry_at = appender.next_retry()
        if retry_at is not None and retry_at > self.world.now and retry_at != self._poll_at:
            self._poll_at = retry_at
            self.later(retry_at - self.world.now + 0.0001, self._pump)

    def _answered(self, token: int, answer: Any) -> None:
        appender = self.appender
        appender.answer(token, answer, self.world.now)
        if appender.fenced:
            self._stop(Fenced(appender.fenced))
            return
        if appender.blocked:
            self.run.restart_after_blocked(self, appender.blocked)
            return
        self._acknowledge()
        if appender.covered is not None and appender.covered != self._trimmed and not self._trimming:
            self._trimming = True
            self.later(self.world.rng.random() * 0.3, self._trim)
        self._pump()

    def _acknowledge(self) -> None:
        settled = self.appender.settled
        if settled > self._reported:
            self._reported = settled
            self._progress = self.world.now
            self.primary.acked = max(self.primary.acked, settled)
            self.run.checker.on_acknowledged(self, settled)
            self.run.on_acknowledged(self.primary)

    def _trim(self) -> None:
        covered = self._trimmed = self.appender.covered
        spans = self.spans

        def finished(_: object) -> None:
            self._trimming = False

        trimming = trim.trim(self.appender._scope, spans, self.epoch, covered, starts=self._trim_starts)
        self.execute(trimming, finished, self._stop)

    def _check_members(self) -> None:
        """Drops the members that have another incarnation or no format object: they have lost their data."""

        def learned(statuses: store_status.StoreStatuses) -> None:
            for store in [*statuses.uninitialised, *statuses.members]:
                found = statuses.members.get(store)
                if store in self.appender.queues and (
                    found is None or int(found.incarnation) != self.incarnations[store]
                ):
                    self.world.note(f"{self.name} drops {store}")
                    self.appender.drop(store)
            self.later(MEMBER_CHECK_INTERVAL_S, self._check_members)

        self.execute(store_status.read_store_statuses(tuple(self.incarnations)), learned, self._stop)

    def is_blocked_by_damage(self) -> bool:
        """Whether the next entry to settle is damaged on two stores that respond."""
        if self.appender is None or self.stalled:
            return False
        key = object_keys.slot_key(self.epoch, self.appender.settled_slot + 1)
        return sum(key in store.damaged and store.up for store in self.world.stores.values()) >= QUORUM

    @property
    def spans(self) -> Spans:
        """The epochs before its own one."""
        return self._found.spans if self._found else ()

    @property
    def stuck(self) -> bool:
        """Whether nothing was acknowledged for a long time, although there is WAL to acknowledge."""
        if self.appender is None:
            return self.world.now - self._progress > PROCESS_TIMEOUT_S
        behind = self.primary.alive and self.primary.flushed > self.appender.settled
        return behind and self.world.now - self._progress > PROCESS_TIMEOUT_S


class Reader(Client):
    """Reads the log without fencing, as a recovery does."""

    def __init__(
        self,
        run: Run,
        name: str,
        stores: tuple[str, ...],
        then: Callable[[Reader, LogState, Timeline], None] | None = None,
        empty: Callable[[], None] | None = None,
    ) -> None:
        super().__init__(run, name)
        self._empty = empty
        self._then = then
        self._stores = stores
        self.later(PROCESS_TIMEOUT_S, lambda: self.crash("times out"))
        self.execute(self._read(), lambda _: self.crash("is done"), lambda error: self.crash(f"gives up: {error}"))

    def _read(self) -> Generator[Any, Any, None]:
        checker = self.run.checker
        membership = INITIAL_MEMBERSHIP
        while True:
            scope = yield from self.connect(self._stores, membership)
            acked = checker.acknowledged_so_far()
            try:
                found = yield from read_procedure.read_log(
                    scope, checks_end=self.run.plan.caches and scope.decisive > 1
                )
                break
            except MembershipChangedError as changed:
                membership = changed.membership
        if found is None:
            checker.check_empty_log(acked, self.name)
            if self._empty is not None:
                self._empty()
            return
        self.world.note(f"{self.name} finds the log up to {int(found.end)} of timeline {found.timeline}")
        timeline = yield from checker.verify(scope, found, acked, self.name, last_segments=3)
        if self._then is not None:
            self._then(self, found, timeline)


def decode(codec: Codec, answer: object) -> LogObject | None:
    if not isinstance(answer, bytes):
        return None
    try:
        return codec.open(answer)
    except Damaged:
        return None
