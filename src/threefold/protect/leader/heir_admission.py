"""Keeps a DRaaS server from leading for a deposed primary, and says why commits wait.

A catch-up fences the log for a replica that is about to be promoted, its *heir* (catch_up_fence.py). An heir is *ready*
when it has the whole log. The rule that safety rests on is in quorum/heirs.py. The clock ends only the wait for an heir
that is not ready.

`wait_for_catch_up` lets the barred server wait, with a beacon that says why commits wait.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from typing import Final

from psycopg.conninfo import make_conninfo

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.sql import read_only_session
from threefold.protect.leader.continuity import LogContinuation, NewPart
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.primary.commit_wait import waiting_for
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.protect.reports import leader_beacon
from threefold.protect.reports.store_writes import StoreWrites
from threefold.storage.quorum.claim import claims_of_catch_ups
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.heirs import Heir, Heirs, awaited, barring_heir, ready_heirs
from threefold.storage.quorum.log_parts import timeline_of
from threefold.storage.quorum.log_walk import LogState
from threefold.storage.quorum.objects import Codec
from threefold.storage.quorum.slot_view import Scope, read_slots
from threefold.storage.terms import SPARSE_BEACON_S

# How long the old primary waits for a replica that is not ready. Its catch-up may have been killed.
CATCH_UP_S: Final = 20.0
_SQL_TIMEOUT_S: Final = 3.0
_WAY_OUT: Final = Remedy(
    "switch over; or if this primary stays the leader, run once: ", Command("protect", "--take-over")
)
_SERVER_SQL: Final = f"""
SELECT {STARTED_SQL} AS started,
       CASE WHEN NOT pg_is_in_recovery() THEN left(pg_walfile_name(pg_current_wal_lsn()), 8) END AS timeline
"""

# How long a catch-up gets from its claim to its slot 0. A claim during that time would make it begin again.
_FENCE_S: Final = 5.0
_POLL_S: Final = 0.1


class Barred(Unavailable, kind="Unavailable"):
    """The fence of a catch-up forbids an epoch for this primary now, so its commits wait."""

    def __init__(self, failure: str, *, hint: str) -> None:
        self.finding = waiting_for(Finding("leader", Severity.CRITICAL, failure, hint))
        super().__init__(self.finding.text, hint=hint)


class Admission:
    """Decides for each attempt to lead for one site whether the fence of a catch-up bars the primary.

    ``switch`` is the number of the switch that made the site active; heirs of other switches are ignored.
    """

    def __init__(self, deps: LeaderContext, switch: int) -> None:
        self._deps = deps
        self._switch = switch
        # Fences up to this epoch are overruled. It is None until the next check has found the existing fences.
        self._overruled_epoch: int | None = 0
        self._choice = ""
        self.expects_promotion = False  # at the last check, a catch-up had fenced the log for a replica
        self._wait: tuple[Heir, float] | None = None  # the heir that is not ready, and when the wait began

    async def check(self, found: LogState, link: ReplicationLink, decision: LogContinuation | NewPart) -> Heirs:
        """Check that no catch-up bars the primary, and return the heirs that the new slot 0 has to repeat.

        ``found`` is the log, ``link`` the connection to the primary, and ``decision`` the result of comparing the two.
        Raises Barred if an heir bars the primary, and Unavailable if the primary cannot be asked.
        """
        if self._overruled_epoch is None:
            self._overruled_epoch = max((each.epoch for each in found.heirs), default=0)
        heirs = tuple(each for each in current_heirs(found) if each.switch == self._switch)
        self.expects_promotion = bool(awaited(heirs, timeline_of(found.timeline)))
        if not heirs or (isinstance(decision, NewPart) and decision.successor):
            return ()
        if bar := await find_bar(heirs, found, link, decision):
            heir, error = bar
            if heirs[-1].epoch <= self._overruled_epoch:
                self._deps.report("--take-over overrules the fence of a catch-up", level="warning", heir=heir.name)
                return ()
            if heir.ready or not self._has_waited_for(heir):
                raise error
        return ready_heirs(heirs)

    def overrule(self, choice: str) -> None:
        """Apply an operator's ``choice`` of the primary. Each choice ends only the fences of the next check."""
        if choice != self._choice:
            self._choice, self._overruled_epoch = choice, None

    def began(self) -> None:
        """Record that an epoch is about to stream, which uses up the operator's permission to overrule a fence."""
        self._overruled_epoch = 0
        self._choice = ""

    def _has_waited_for(self, heir: Heir) -> bool:
        """Decide whether the primary has waited `CATCH_UP_S` for an heir that is not ready, and may continue.

        The time counts from the first call for this heir.
        """
        now = self._deps.clock.monotonic()
        if self._wait is None or self._wait[0] != heir:
            self._wait = heir, now
        return now - self._wait[1] >= CATCH_UP_S


async def find_bar(
    heirs: Heirs, found: LogState, link: ReplicationLink, decision: LogContinuation | NewPart
) -> tuple[Heir, Barred] | None:
    """Return the heir that forbids an epoch for the primary at ``link``, with the error to show the operator.

    ``heirs`` must not be empty. Returns None if no heir bars the primary. Raises Unavailable if the primary cannot be
    asked.
    """
    lacks, log = isinstance(decision, NewPart) and decision.lacks, timeline_of(found.timeline)
    timeline = (await link.identify()).timeline
    started = await _started(link, timeline) if awaited(heirs, log) or not heirs[-1].ready else ""
    heir = barring_heir(heirs, log, started=started, timeline=timeline, lacks=lacks)
    return None if heir is None else (heir, _barred_by(heir, timeline, log, is_awaited=bool(awaited(heirs, log))))


def current_heirs(found: LogState) -> Heirs:
    """Return the heirs of the log, corrected so that an heir that already writes to the log is not awaited.

    Normally an heir is awaited until the log is on a later timeline than the heir's. But if the log's timeline had no
    WAL at the fence, the heir never learns of that timeline, and takes the same number. For example, the log is on an
    empty timeline 3 and the heir on timeline 2, so its promotion begins timeline 3 again. Once that timeline has
    entries after the fence, the ready heirs are returned with timeline 2.
    """
    log, ready = timeline_of(found.timeline), ready_heirs(found.heirs)
    if not ready or ready[-1].timeline != log:
        return found.heirs
    spans, fence = [each for each in found.spans if each.timeline == found.timeline], ready[-1].epoch
    was_empty = all(each.start == each.end for each in spans if each.epoch <= fence)
    if not (was_empty and any(each.last_slot for each in spans if each.epoch > fence)):
        return found.heirs
    return tuple(replace(each, timeline=log - 1) if each.ready else each for each in found.heirs)


def _barred_by(heir: Heir, timeline: int, log: int, *, is_awaited: bool) -> Barred:
    """Build the error that tells the operator why commits wait because of ``heir``, and how that ends.

    ``timeline`` is the primary's timeline, and ``log`` the log's. ``is_awaited`` says whether the log still waits for
    the promotion of a ready heir.
    """
    if not heir.ready:
        return Barred(
            f"{heir.name} catches up for its promotion",
            hint=f"if its catch-up does not end, they continue after {CATCH_UP_S:g} s",
        )
    why = f"{heir.name} has caught up and may be promoted"
    if not is_awaited:  # the log may have followed another server since, and this primary may be the heir itself
        why = f"it does not continue the log's timeline {log}"
    return Barred(f"the primary on timeline {timeline} is fenced, as {why}", hint=_WAY_OUT)


async def _started(link: ReplicationLink, timeline: int) -> str:
    """Ask the primary for the start time of its postmaster, by which an heir is recognised (`Heir.started`).

    Returns "" for a server in recovery. Raises Unavailable if the answering server is not on ``timeline``, as when a
    proxy has chosen another server.
    """
    dsn = make_conninfo(link.dsn, replication="database")  # commits that wait for us may hold all other sessions
    async with read_only_session(dsn, application_name="threefold look", timeout_s=_SQL_TIMEOUT_S) as session:
        (row,) = await session.rows(_SERVER_SQL)
    if row["timeline"] is None:
        return ""
    if int(row["timeline"], 16) != timeline:
        raise Unavailable("the primary has just changed", hint="this is retried")
    return str(row["started"])


async def wait_for_catch_up(deps: LeaderContext, log: int, after: int) -> tuple[bool, bool]:
    """Find out whether a catch-up has fenced this server, and give the catch-up time to create its slot 0.

    Returns two answers: whether a catch-up has claimed an epoch above ``after``, and whether its claim is the highest
    one. In the second case, the call waits until that epoch's slot 0 exists, for `_FENCE_S` at most.
    """
    driver, clock = Driver(deps.stores, deps.clock), deps.clock
    scope = Scope(tuple(deps.stores), Codec(deps.keyring, log), clock.new_id())
    until = clock.monotonic() + _FENCE_S
    while True:
        highest, claims = await driver.run(claims_of_catch_ups(scope, after))
        if highest not in claims:
            return bool(claims), False
        (first,) = await driver.run(read_slots(scope, highest, [0]))
        if first.entry is not None or clock.monotonic() > until:
            return True, True
        await clock.sleep(_POLL_S)


class BarredBeacon:
    """Keeps the leader's beacon alive, with the reason why commits wait, while this server has no epoch.

    It continues the newest beacon in the stores, unless another server writes that beacon.
    """

    def __init__(self, deps: LeaderContext) -> None:
        """Start without a reason why commits wait. No beacon is written yet."""
        self._deps = deps
        self._reason = ""
        self._barred: Finding | None = None
        self._task: asyncio.Task[None] | None = None

    def show(self, error: Unavailable) -> None:
        """Publish ``error`` as the reason why this server does not lead: log it once, and keep it in the beacon."""
        reason = f"{error.message}; {error.hint}"
        if reason != self._reason:
            self._reason = reason
            self._barred = error.finding if isinstance(error, Barred) else None
            self._deps.report("not leading for this primary", level="warning", **error.for_log())
        if self._task is None:
            self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Stop writing the beacon, and forget the reason."""
        task, self._task, self._reason = self._task, None, ""
        if task is not None:
            await cancel_and_wait(task)

    async def _run(self) -> None:
        """Rewrite the beacon regularly if it is ours, or if its writer has stopped or is silent.

        Runs until cancelled.
        """
        deps, clock = self._deps, self._deps.clock
        writes = StoreWrites(clock.monotonic())
        seen, changed = (0, 0), clock.monotonic()
        while True:
            try:
                last = await leader_beacon.read_leader(deps.stores, deps.keyring)
            except ThreefoldError:  # the attempts to lead report it
                last = None
            if last is not None:
                if leader_beacon.sequence(last) != seen:
                    seen, changed = leader_beacon.sequence(last), clock.monotonic()
                ours = (last.machine, last.pid) == (deps.machine, os.getpid())
                silence_s = leader_beacon.SILENCE_WAITING_S + (SPARSE_BEACON_S if last.is_sparse else 0.0)
                if ours or last.state == "stopped" or clock.monotonic() - changed >= silence_s:
                    answers = await leader_beacon.write_leader(
                        deps.stores, self._next(last, writes), deps.keyring, clock
                    )
                    writes.record(deps.stores, answers, clock.monotonic())
            await clock.sleep(leader_beacon.PERIOD_S)

    def _next(self, last: leader_beacon.LeaderStatus, writes: StoreWrites) -> leader_beacon.LeaderStatus:
        """Build the beacon that follows ``last``: it names this process, and says why it waits for a primary."""
        deps = self._deps
        return replace(
            last,
            host=deps.host,
            machine=deps.machine,
            pid=os.getpid(),
            beat=last.beat + 1,
            at=deps.clock.now().isoformat(timespec="milliseconds"),
            state="waiting-for-primary",
            reason=self._reason,
            barred=self._barred,
            received=last.settled,
            rpo_seconds=0.0,
            commits=None,
            idle_s=0.0,
            paused_s=0.0,
            is_sparse=False,
            spared="",
            line=None,
            bundled="",
            skipped_s={},
            accepted_s=writes.ages(deps.clock.monotonic()) or last.accepted_s,
        )
