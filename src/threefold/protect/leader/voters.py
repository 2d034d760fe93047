"""Keeps the stores of an epoch complete and voting.

It drops a store that lost its data or returned to an older state, fills one that was away, and ends the epoch when
another store can vote.

A regular comparison of the stores sends no copy that its writer may still be sending (`SecondLook`). On a narrow line,
the third copy of a pack arrives minutes after the other two. So a large object is copied only if the previous
comparison has missed it too.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf

from threefold.kernel.errors import Damaged, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.process.start_order import after_starts
from threefold.protect.leader.candidacy import Leadership
from threefold.protect.leader.epoch import WAITING_S, Epoch, MembershipChangeError, NewEpochError
from threefold.protect.leader.fill import fill_voter
from threefold.protect.leader.fill_pruned import remove_pruned
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_init import Log, admit, revoke
from threefold.protect.leader.store_replacement import JoiningStore
from threefold.protect.reports.leader_beacon import StoreLine
from threefold.protect.reports.leader_feed import Emptied
from threefold.protect.reports.store_writes import StoreWrites
from threefold.storage.line.carrier import Rules
from threefold.storage.line.sharing import background_rules, the_line
from threefold.storage.line.uplink import Speed
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.deferred_entries import first_deferred_key
from threefold.storage.quorum.format_reader import read_known_format
from threefold.storage.quorum.receipts import exists, read_receipts, rollback_reason
from threefold.storage.quorum.requests import Answer
from threefold.storage.quorum.send_queue import SendQueue
from threefold.storage.quorum.store_status import Format, read_store_statuses
from threefold.storage.stores.health import StoreOperation
from threefold.storage.stores.probe import probe
from threefold.storage.stores.store import ABSENT, reconnections

_FILL_PERIOD_S = 2.0
_MEMORY_PERIOD_S = 5.0  # how often the leader checks that each store still has its data
_START_PERIOD_S = 25.0  # after this time, the next check also asks for the epoch's slot 0, if the log has grown
_QUIET_START_PERIOD_S = 300.0  # the same if it has not
_SWEEP_EVERY = 300  # every so many rounds each store is compared in full, even if nothing is known to be missing
_IDLE_MEMORY_PERIOD_S = 55.0
_IDLE_ROUND = 1 / 36  # what a round of an idle leader counts towards the next sweep
_FRUGAL_ROUND = 1 / 6  # the same in a frugal system that is in use: providers bill a listing like a write


class SecondLook:
    """Remembers the large objects that one store lacked. ``speed`` is that of the creates to this store."""

    def __init__(self, speed: Speed) -> None:
        self._speed = speed
        self._before: set[str] = set()
        self._now: set[str] = set()

    def begin(self) -> None:
        """Start the next comparison."""
        self._before = self._now
        self._now = set()

    def postpones(self, key: str, size: int) -> bool:
        """Decide whether a missing object is left to the next comparison."""
        if not (self._speed.is_measured and self._speed.is_slow_for(size)):
            return False
        self._now.add(key)
        return key not in self._before


class Voters:
    """Looks after the stores during one epoch: drops emptied ones, fills those that lack objects, and admits others."""

    def __init__(self, deps: LeaderContext, epoch: Epoch, joining: JoiningStore | None) -> None:
        """Prepare to look after the stores of ``epoch``. ``joining`` is a store that replaces another, if any."""
        self._deps = deps
        self._epoch = epoch
        self._log = epoch.log
        self._appender = epoch.appender
        self._filled_missing = dict.fromkeys(epoch.leadership.scope.stores, 0)
        self._filled_bytes = dict.fromkeys(epoch.leadership.scope.stores, 0)
        self._filling = ""
        self._away: set[str] = set()  # stores that did not answer for a while: may also lack objects of other writers
        self._lost = {name: why for name, why in self._log.rolled_back.items() if name not in self._log.members}
        self._set_back = set(self._lost)  # the lost stores that were set back to an older state, and not emptied
        self._gate = epoch.writer.gate
        self._have_start: set[str] = set()  # the stores that have shown slot 0 of this epoch
        self._start_asked = (-inf, self._appender.settled)  # when it was last asked for, and the log's end then
        self._maybe_misread: set[str] = set()  # lost stores that sent a wrong format object, and did not lack it
        self._whole_on: dict[str, int] = {}  # by store: the connection on which its last check has found ``format``
        self._refused: set[str] = set()  # stores that this epoch does not try to admit again
        self._second_looks = {name: SecondLook(the_line().route(each).speed) for name, each in deps.stores.items()}
        self._joining = joining
        # The store that has joined, until it has the entries that were deferred.
        self._joined = {deps.named.joining} if deps.named else set()
        # The stores that were set back, and vote only because no other two can, until they are filled.
        self._outdated = {name: why for name, why in self._log.rolled_back.items() if name in self._log.members}

    async def drop_emptied(self) -> None:
        """Keep checking each voting store's ``format`` object, and stop counting a store that has lost its data.

        What such a store accepts proves nothing (store_status.py). After a new connection, the store also has to show
        its receipt, even if no entry is sent to it. Runs until cancelled.
        """
        while True:
            rereads_start = self._is_start_due()
            for name in list(self._appender.queues):
                answer = await read_known_format(self._deps.stores[name], self._log.incarnations[name])
                self._note_emptying(name, answer)
                if why := self._loss_in(name, answer):
                    self._appender.drop(name)
                    self._note_loss(name, why)
                    if answer is not ABSENT:
                        self._maybe_misread.add(name)
                elif isinstance(answer, bytes):
                    await self._ask_for_receipts(name, rereads_start=rereads_start)
            await self._until_check_is_due()

    def _note_emptying(self, name: str, answer: Answer) -> None:
        """Record that a store has lost ``format`` without an interruption. A new disk causes one, a delete does not."""
        connection = reconnections(self._deps.stores[name])
        if self._whole_on.pop(name, None) == connection and answer is ABSENT:
            self._deps.feed.emptied[name] = Emptied(self._epoch.number, self._deps.clock.now())
        if isinstance(answer, bytes):
            self._whole_on[name] = connection

    def _is_start_due(self) -> bool:
        """Decide whether this check asks each store for slot 0, and record it if so."""
        now = self._deps.clock.monotonic()
        asked_at, settled = self._start_asked
        period_s = _QUIET_START_PERIOD_S if settled == self._appender.settled else _START_PERIOD_S
        if now - asked_at < period_s:
            return False
        self._start_asked = (now, self._appender.settled)
        return True

    async def _ask_for_receipts(self, name: str, *, rereads_start: bool) -> None:
        """Have a store's receipt checked if that is due. Slot 0 is its first one, because the appender sends none.

        Objects can also be deleted while the connection stays open. A store that has lost slot 0 in that way counts
        as set back.
        """
        if self._gate.is_due(name):
            self._gate.hold(name)
        receipts = self._appender.receipts
        start = object_keys.slot_key(self._epoch.number, 0)
        if not (rereads_start or receipts.lacks_lasting(name)):
            return
        answer = await self._deps.stores[name].read(start, length=1)
        if exists(answer):
            self._have_start.add(name)
            receipts.note_lasting(name, start)
        elif answer is ABSENT and name in self._have_start and name in self._appender.queues:
            self._appender.drop(name)
            self._gate.rolled_back[name] = start

    def _note_loss(self, name: str, why: str) -> None:
        """Log once that a store has lost data, and keep the reason for the status."""
        if self._lost.get(name) != why:
            self._lost[name] = why
            self._deps.report("store lost", level="error", store=name, reason=why)

    def _loss_in(self, name: str, answer: Answer) -> str:
        """Say how this answer to a read of ``format`` shows that the store has lost its data; "" if it does not."""
        if answer is ABSENT:
            return "the store answers without the log's format object: it was emptied"
        if not isinstance(answer, bytes):
            return ""
        try:
            incarnation = Format.decode(answer).incarnation
        except Damaged as damage:
            return damage.message
        if incarnation != self._log.incarnations[name]:
            return "the store sent another format object: it may have been emptied and filled again"
        return ""

    async def _until_check_is_due(self) -> None:
        """Wait until the stores have to be checked for lost data again.

        An idle leader checks rarely while every store has every entry. The other two stores then are a quorum without
        an emptied one. When a store lacks an entry, the votes of the others matter, and none of them counts for more
        than `_MEMORY_PERIOD_S` unchecked.
        """
        clock = self._deps.clock
        until = clock.monotonic() + _IDLE_MEMORY_PERIOD_S
        await clock.sleep(_MEMORY_PERIOD_S)
        while self._is_idle() and self._appender.idle and clock.monotonic() < until:
            await clock.sleep(1.0)

    def _is_idle(self) -> bool:
        """Return whether this process is an idle leader, which sends fewer requests to the stores."""
        return self._deps.feed.is_idle(self._deps.clock.monotonic())

    def _weight_of_round(self, *, has_grown: bool) -> float:
        """Return what a round counts towards the next sweep. ``has_grown`` says that WAL has arrived during it."""
        if self._deps.is_frugal and (has_grown or not self._is_idle()):
            return _FRUGAL_ROUND
        return _IDLE_ROUND if self._is_idle() else 1.0

    async def keep_filled(self, on_filled: Callable[[], None]) -> None:
        """Keep filling the stores that lack objects, admit stores that do not vote, and advance a replacement.

        ``on_filled`` is called after a voting store was filled completely. Raises NewEpochError when a further store
        can vote, and MembershipChangeError when a replacement is ready for its next step.
        """
        await after_starts(self._deps.clock)
        rounds_left = 0.0
        received = self._appender.received
        while True:
            await self._deps.clock.sleep(_FILL_PERIOD_S)
            rounds_left -= self._weight_of_round(has_grown=self._appender.received != received)
            received = self._appender.received
            sweeps = rounds_left <= 0
            if sweeps:
                rounds_left = _SWEEP_EVERY
            for name in self._deps.stores:
                await self._look_after(name, on_filled, sweeps=sweeps)
            if self._joining is not None:
                await self._move(self._joining)

    async def _look_after(self, name: str, on_filled: Callable[[], None], *, sweeps: bool) -> None:
        """Take one round's step for a store: admit it, note that it is away, or fill it.

        With ``sweeps``, the store is compared with the others even if nothing is known to be missing.
        """
        queue = self._appender.queues.get(name)
        if queue is None:
            await self._admit(name)
            return
        if queue.failures:
            if queue.failures > 1:
                self._away.add(name)
            return
        lacks = self._is_known_to_lack(name, queue)
        if not (lacks or sweeps):
            return
        # These are read before the filling: what the store misses during it needs another pass.
        missing = queue.missing
        dropped_bytes = queue.dropped_bytes
        self._second_looks[name].begin()
        if await self._fill(name, may_postpone=not lacks):
            self._filled_missing[name] = missing
            self._filled_bytes[name] = dropped_bytes
            self._away.discard(name)
            self._joined.discard(name)
            self._outdated.pop(name, None)
            on_filled()

    def _is_known_to_lack(self, name: str, queue: SendQueue) -> bool:
        """Return whether a voting store has missed objects, was away, or is behind for another reason."""
        return queue.missing > self._filled_missing[name] or name in self._away or self._is_behind(name)

    def _is_behind(self, name: str) -> bool:
        """Return whether a store has voted since the start of the epoch without being complete."""
        return name in self._joined or name in self._outdated

    def _log_needs_line(self) -> bool:
        """Decide whether filling pauses for the log. Without two working stores, commits may wait for the filling."""
        working = sum(not queue.failures for queue in self._appender.queues.values())
        return self._appender.is_catching_up and working >= QUORUM

    async def _move(self, joining: JoiningStore) -> None:
        """Advance the replacement of a store by filling the store that joins.

        Does nothing while a store that stays fails, or while commits wait. Raises MembershipChangeError when the
        joining store is ready for the next membership.
        """
        now = self._deps.membership
        named = self._deps.named
        after = named.following(now) if named else None
        if after is None:
            return
        staying = after.stores if after.is_joint else now.stores
        queues = [self._appender.queues.get(name) for name in staying]
        are_well = all(queue is not None and not queue.failures for queue in queues)
        if not are_well or self._epoch.stream.spools or self._epoch.stream.oldest_waiting() > WAITING_S:
            return
        counts = self._epoch.counted_entries()
        with background_rules(Rules(paused=self._log_needs_line)):
            if now.is_joint:
                is_ready = await joining.last(counts)
            else:
                is_ready = await joining.ahead(counts)
        if is_ready:
            self._deps.report("moving to another store", leaving=after.leaving, joining=after.joining)
            raise MembershipChangeError(after)

    async def _admit(self, name: str) -> None:
        """Try to let a store vote that was silent when the epoch began, is new, was emptied or was set back.

        The store is normally filled first. Raises NewEpochError on success, because the store votes only from the next
        epoch on.
        """
        if name in self._refused:
            return
        # The same query as at the start of an epoch: a store that is too slow for it would end one epoch after another.
        seen = await self._epoch.driver.run(read_store_statuses(tuple(self._deps.stores)))
        found = seen.members.get(name)
        if found is not None and (name in self._gate.rolled_back or name in self._set_back):
            may_vote = self._is_ours(name, found) and await self._prepare_rolled_back(name)
        elif found is not None:
            may_vote = await self._prepare_returning(name, found)
        elif name in seen.uninitialised:
            if name not in self._lost and name in self._gate.rolled_back:
                self._note_loss(name, self._loss_in(name, ABSENT))
            may_vote = await self._prepare_empty(name)
        else:
            may_vote = False
        if may_vote:
            self._appender.receipts.discard(name)
            self._deps.report("store votes again from the next epoch on", store=name)
            raise NewEpochError

    async def _prepare_returning(self, name: str, found: Format) -> bool:
        """Check and fill a store that has the ``format`` object ``found``, and return whether it may vote."""
        was_misread = name in self._maybe_misread and found.incarnation == self._log.incarnations[name]
        if name in self._lost and not was_misread:
            return False
        if not self._is_ours(name, found):
            return False
        # The store has its data. If commits wait for a second store it is admitted now, and filled later.
        if self._epoch.stream.oldest_waiting() > WAITING_S:
            return True
        return await self._fill(name)

    async def _prepare_rolled_back(self, name: str) -> bool:
        """Take the vote from a store that was set back, or else fill it, and return whether it may vote.

        If the other two stores have kept their data, it loses its ``format`` object, and is treated as emptied from the
        next round on. Otherwise it keeps that object, because a log with a single voting store could never go on. It
        then votes again when it has all that the remaining store can give.

        Raises Fenced if a newer leader has begun, because its trim also removes receipts.
        """
        await self._epoch.look_for_newer()
        self._set_back.add(name)
        if key := self._gate.rolled_back.get(name):
            self._note_loss(name, rollback_reason(key))
        # A store whose objects were deleted can show the receipts that it has given since.
        receipts = self._appender.receipts.by_store() | {other: (key,) for other, key in self._gate.rolled_back.items()}
        others = {other: receipts.get(other, ()) for other in self._deps.stores if other != name}
        shown = await self._epoch.driver.run(read_receipts(others))
        if shown.has_quorum and await revoke(self._deps.stores[name]):
            return False
        if not shown.intact:  # no store can fill it: those that are left go on with what they have
            return bool(shown.lacking)
        return await self._fill(name)

    async def _prepare_empty(self, name: str) -> bool:
        """Fill and test a store that has no ``format`` object, give it one, and return whether it may vote.

        That object comes last, because it makes every reader believe the store's "absent".
        """
        store = self._deps.stores[name]
        if not await self._fill(name):
            return False
        proof = await probe(store, self._deps.clock)
        if not proof.passed:
            if proof.answers:  # the store answers, so the failure is not a matter of reachability
                self._refuse(name, proof.refusal)
            return False
        try:
            await admit(store, self._log.format, self._deps.clock)
        except Unavailable:
            return False
        return True

    def _is_ours(self, name: str, found: Format) -> bool:
        """Decide whether a store's ``format`` object is that of our log. If it is not, the store is refused."""
        ours = self._log.format
        if (found.log, found.key_id) == (ours.log, ours.key_id):
            return True
        self._refuse(name, f"it holds the log of another database system, {found.log}")
        return False

    def _refuse(self, name: str, why: str) -> None:
        """Exclude a store from voting for the rest of this epoch, and log why."""
        self._refused.add(name)
        self._lost[name] = why
        self._deps.report("store may not vote", level="error", store=name, reason=why)

    async def _fill(self, name: str, *, may_postpone: bool = False) -> bool:
        """Copy to the store ``name`` what it lacks from the other voting stores, and return whether it is complete.

        With ``may_postpone``, copies that may still be on their way are left out.
        """
        others = {other: queue for other, queue in self._appender.queues.items() if other != name}
        working = {other: queue for other, queue in others.items() if not queue.failures}
        sources = [self._deps.stores[other] for other in working]
        # A store that was skipped may hold objects that the others lack. If it is lost, waiting for it would stop the
        # protection. So one source that has the whole log is enough for a store that was only set back.
        has_whole_log = any(not self._is_known_to_lack(other, queue) for other, queue in working.items())
        has_all_sources = len(working) == len(others) or (name in self._set_back and has_whole_log)
        counts = self._epoch.counted_entries()
        self._filling = name
        try:
            whole = [store for store in sources if not self._is_behind(store.name)]
            if name in self._set_back and (pruned := await remove_pruned(self._deps.stores[name], whole)):
                self._deps.report("removed pruned snapshots from the store", store=name, keys=", ".join(pruned))
            codec = self._epoch.leadership.scope.codec.fork()
            postpones = self._second_looks[name].postpones if may_postpone else lambda *_: False
            pending = partial(self._appender.dispatcher.pending_keys, name)
            with background_rules(Rules(paused=self._log_needs_line)):
                done = await fill_voter(
                    self._deps,
                    name,
                    sources,
                    codec,
                    counts,
                    joined=name in self._joined,
                    postpones=postpones,
                    pending=pending,
                )
        finally:
            self._filling = ""
        if done.objects:
            self._deps.report("store filled", store=name, objects=done.objects, bytes=done.bytes)
        return done.complete and bool(sources) and has_all_sources

    # --- status ---

    def behind_bytes(self) -> dict[str, int]:
        """Return how many bytes of this epoch's objects each voting store lacks."""
        return {
            name: queue.waiting_bytes + queue.flying_bytes + queue.dropped_bytes - self._filled_bytes[name]
            for name, queue in self._appender.queues.items()
        }

    def set_back(self) -> tuple[str, ...]:
        """Return the stores that were set back to an older state, and that vote again once they are filled."""
        return tuple(sorted(self._set_back - self._refused))

    def lines(self, writes: StoreWrites, now: float) -> tuple[StoreLine, ...]:
        """Describe the state of each store for the beacon, including a store that joins."""
        lines = tuple(self._line(name, writes.refusal(name, now), now) for name in self._deps.stores)
        if self._joining is None:
            return lines
        state = "joining" if self._deps.membership.is_joint else "learner"
        return (*lines, StoreLine(self._joining.name, state, 0, 0, 0.0, 0.0, self._joining.reason))

    def remedies(self, writes: StoreWrites) -> dict[str, str]:
        """Return what solves the fault of each store, where that is known. As in `lines`, the log's error is first."""
        return writes.hints() | {name: queue.hint for name, queue in self._appender.queues.items() if queue.hint}

    def _line(self, name: str, refusal: str, now: float) -> StoreLine:
        """Describe one store for the beacon. ``refusal`` says why it has accepted no beacon recently, if so."""
        creates = self._deps.health.latency(name, StoreOperation.CREATE, now)
        queue = self._appender.queues.get(name)
        waiting_bytes = missing = 0
        error = ""
        if queue is not None:
            waiting_bytes = queue.waiting_bytes
            missing = max(0, queue.missing - self._filled_missing[name])
            error = queue.reason or refusal
        return StoreLine(
            name=name,
            state=self._state_of(name, queue, refusal),
            waiting_bytes=waiting_bytes,
            missing=missing,
            p50_ms=round(creates.p50 * 1000, 2) if creates else 0.0,
            p99_ms=round(creates.p99 * 1000, 2) if creates else 0.0,
            reason=error or self._lost.get(name) or self._outdated.get(name) or self._log.silent.get(name, ""),
        )

    def _state_of(self, name: str, queue: SendQueue | None, refusal: str) -> str:
        """Return the word by which the status describes a store, such as "voting", "behind", "silent" or "lost".

        ``queue`` is None for a store that does not vote in this epoch.
        """
        if queue is None:
            if name == self._filling:
                return "filling"
            return "lost" if name in self._lost else "not voting"
        if queue.failures or refusal:
            return "silent"
        if queue.missing <= self._filled_missing[name]:
            return "behind" if self._is_behind(name) else "voting"
        # A store that has only had to wait for the line has not failed, and counts for commits all the time.
        return "filling" if name == self._filling and name in self._away else "behind"


def joining_store(deps: LeaderContext, log: Log, leadership: Leadership) -> JoiningStore | None:
    """Prepare the filling of the store that replaces another one. Returns None if no replacement is pending."""
    after = deps.named.following(deps.membership) if deps.named else None
    if after is None:
        return None
    joint = deps.membership if deps.membership.is_joint else after
    scope = leadership.scope
    return JoiningStore(
        name=joint.joining,
        target=deps.all_stores[joint.joining],
        staying=[deps.all_stores[name] for name in joint.stores],
        leaving=deps.all_stores.get(joint.leaving),
        membership=joint,
        log=log.format,
        keyring=deps.keyring,
        codec=scope.codec.fork(),
        clock=deps.clock,
        report=deps.report,
        first_deferred=first_deferred_key(leadership.first.header, leadership.resumed.recent, scope.segment_bytes),
    )
