"""`threefold files run`: a second synchronous standby, which confirms WAL once the files before it are stored.

The agent keeps one connection to the primary (primary_link.py), and one `Keeper` for each set (keeper.py). It confirms
the lowest position that the keepers of the watched sets allow. A watched set without a keeper, as after an error,
allows none, so commits wait. A set that is only scanned never delays a commit.

`LineFigures` chooses what the agent's beacon says about the line. Each change of a figure costs a write to every store.
So a short upload shows none, and a long one changes them rarely.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from math import inf
from typing import Final

from threefold.kernel.errors import BadInput, Fenced, Refused, ThreefoldError, UnknownMasterKey
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Origin
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import Report, log_event
from threefold.postgres.host_choice import Superseded
from threefold.protect.files.reporting.set_observations import SetObservations
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.keeper import Keeper
from threefold.protect.files.storing.primary_link import AgentStream, NameTakenError, connect
from threefold.protect.files.storing.row_lookup import Ready, RowLookup
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.protect.reports.files_beacon import (
    AgentStatus,
    SetStatus,
    files_failure,
    find_agent,
    write_agent,
)
from threefold.storage.files import set_keys
from threefold.storage.files.set_stores import SetStores
from threefold.storage.line.sharing import the_line
from threefold.storage.quorum.membership import StoreReplacedError
from threefold.storage.stores.copy_order import are_arriving, awaited_bytes
from threefold.storage.terms import SPARSE_BEACON_S

_FIRST_AFTER_S: Final = 2.0
_PERIOD_S: Final = 10.0
_NOTABLE_CHANGE: Final = 0.3  # of the rate

_RECONNECT_S: Final = (0.1, 1.0)
_SUCCESSOR_S: Final = 30.0  # an agent that starts beside another one usually replaces it within this time
_LONG_ATTEMPT_S: Final = 4.0
_RESTART_S: Final = (0.5, 10.0)
_BEACON_POLL_S: Final = 0.25
_BEACON_PERIOD_S: Final = 2.0  # between two beacons with changed figures; a changed state is written immediately
_RUNS_TIMEOUT_S: Final = 3.0
_BEACON_TRUSTED_S: Final = 4.0  # another site needs longer to take over from a silent one

# The primary's connection string; None while this agent must not work, because its site is not the active one.
Where = Callable[[], Awaitable[str | None]]


class LineFigures:
    """The ``awaited_bytes`` and the ``rate`` for `AgentStatus`."""

    def __init__(self) -> None:
        self.awaited_bytes = 0
        self.rate = 0
        self._due_at = inf
        self._commits_wait = False

    def update(self, awaited_bytes: int, rate: float, now: float, *, has_backlog: bool) -> None:
        """Take the line's present figures, if they are due. Third copies alone are not reported."""
        commits_wait = bool(awaited_bytes)
        if not commits_wait:
            self.awaited_bytes = 0
        if not commits_wait and not has_backlog:
            self.rate = 0
            self._due_at = inf
        elif self._due_at == inf or (commits_wait and not self._commits_wait):
            self._due_at = now + _FIRST_AFTER_S
        elif now >= self._due_at:
            self._due_at = now + _PERIOD_S
            self.awaited_bytes = awaited_bytes
            if commits_wait or abs(rate - self.rate) > _NOTABLE_CHANGE * self.rate:
                self.rate = round(rate)
        self._commits_wait = commits_wait


class Agent:
    """Protects the sets that share one standby name, and confirms WAL to the primary for all of them together.

    ``where`` is asked before each connection for the primary's address, and ``report`` receives the events for the log.
    The agent of a system that ``is_frugal`` (storage/terms.py) publishes its statistics less often. ``generation`` is
    that of the stores' membership.
    """

    def __init__(
        self,
        standby: str,
        sets: Sequence[ProtectedSet],
        where: Where,
        *,
        report: Report = log_event,
        is_frugal: bool = False,
        generation: int = 0,
    ) -> None:
        """Prepare to protect ``sets``, of which there must be at least one, without connecting to the primary."""
        self._standby = standby
        self._sets = list(sets)
        self._stores = sets[0].stores
        self._clock = self._stores.clock
        self._where = where
        self._statistics_period_s = SPARSE_BEACON_S if is_frugal else _BEACON_PERIOD_S
        self._generation = generation
        self._report = report
        self._conditions = {each.name: SetObservations(each.location) for each in sets}
        self._keepers: dict[str, Keeper] = {}
        self._keeping: list[asyncio.Task[None]] = []
        self._primary: ObservedPrimary | None = None  # the primary for which the present keepers run
        self._link: AgentStream | None = None
        self._followed: tuple[int | None, int] = (None, 0)  # the system and timeline of the last known primary
        self._connected = asyncio.Event()
        self._reason = "starting"
        self._line = LineFigures()
        self._last_beacon = ("", float("-inf"))  # the time in it, and the monotonic time at which it was stored
        self._runs: dict[str, int] = {}  # by set: the run of its last keeper, which may have been fenced since
        self._dsn = ""  # the connection string of the present link
        self._lookups = {s.name: RowLookup(s, s.rows, partial(self._ready_for_lookup, s.name)) for s in sets if s.rows}

    async def run(self) -> None:
        """Protect the sets until the task is cancelled, and connect to the primary again after each failure.

        If the agent is connected when it ends, it records its stop in the beacon and in each journal. Raises
        StoreReplacedError or UnknownMasterKey, after which the agent needs new settings. Any other ThreefoldError is
        logged, and followed by another attempt.
        """
        beacons = asyncio.create_task(self._publish())
        lookups = [asyncio.create_task(each.run()) for each in self._lookups.values()]
        pause = _RECONNECT_S[0]
        started = self._clock.monotonic()
        try:
            while True:
                began = self._clock.monotonic()
                try:
                    await self._serve()
                    pause = _RECONNECT_S[0]
                except (StoreReplacedError, UnknownMasterKey):
                    raise
                except Superseded as error:
                    self._followed = error.successor.system_id, error.successor.timeline
                    pause = _RECONNECT_S[0]
                    self._wait_for(error.message, error.hint)
                except ThreefoldError as error:
                    is_serious = isinstance(error, BadInput | Refused)
                    self._wait_for(error.message, error.hint, None if is_serious else error.origin or Origin.AGENT)
                    is_successor = isinstance(error, NameTakenError) and began - started < _SUCCESSOR_S
                    if is_successor or self._clock.monotonic() - began > _LONG_ATTEMPT_S:
                        pause = _RECONNECT_S[0]
                await self._clock.sleep(pause)
                pause = min(2 * pause, _RECONNECT_S[1])
        finally:
            last = self.status() if self._keepers else None
            await cancel_and_wait(beacons, *lookups)
            try:
                if last is not None and last.state == "running":
                    ends = [keeper.record_stop() for keeper in self._keepers.values()]
                    await asyncio.gather(self._write(replace(last, state="stopped")), *ends)
            finally:
                await self._stop_keepers()

    def status(self) -> AgentStatus:
        """Return the agent's present state as the content of its beacon, still without a time.

        ``stored_to`` is set only when the connection has ended and every keeper is idle. A planned switch waits for
        that.
        """
        keepers = self._keepers.values()
        stored_to = ""
        keeps_all_sets = len(keepers) == len(self._sets)
        if self._primary and not self._link and keeps_all_sets and all(keeper.idle for keeper in keepers):
            stored_to = str(Lsn(self._primary.position))
        return AgentStatus(
            standby=self._standby,
            host=socket.gethostname(),
            pid=os.getpid(),
            at="",
            state="waiting" if self._reason else "running",
            reason=self._reason,
            sets=tuple(map(self._set_status, self._sets)),
            stored_to=stored_to,
            awaited_bytes=self._line.awaited_bytes,
            line_rate=self._line.rate,
            generation=self._generation,
        )

    def _set_status(self, each: ProtectedSet) -> SetStatus:
        """Return the status of one set, from its keeper if it has one, with the findings of its row lookup."""
        if keeper := self._keepers.get(each.name):
            status = keeper.status()
        else:
            problems = tuple(filter(None, [self._conditions[each.name].failure]))
            status = SetStatus(each.name, each.location, each.waits, starting=True, problems=problems)
        lookup = self._lookups.get(each.name)
        return status if lookup is None else lookup.added_to(status)

    def _ready_for_lookup(self, name: str) -> Ready | None:
        """Return what the row lookup of the set ``name`` needs: the primary's address and the stored files.

        Returns None until the agent is connected, and has stored the set's first scan and its backlog.
        """
        keeper = self._keepers.get(name) if self._link else None
        if keeper is None or not keeper.stored:
            return None
        return Ready(self._dsn, keeper.stored, keeper.status().scan_seconds, keeper.lacking)

    def _wait_for(self, reason: str, hint: str = "", origin: Origin | None = Origin.AGENT) -> None:
        """Note why the agent is not connected, for the beacon, and log the reason if it is a new one.

        ``origin`` is the part for whose return it waits. Without one, a person has to act.
        """
        if reason != self._reason and origin:
            self._report("waiting", level="warning", reason=reason, hint=hint, origin=origin.value)
        elif reason != self._reason:
            self._report("waiting", level="error", reason=reason, hint=hint)
        self._reason = reason

    async def _serve(self) -> None:
        """Connect to the primary once, and confirm its WAL until the connection or a keeper ends.

        At a site that is not the active one, it does not connect, and stops the keepers as soon as all are idle. Raises
        the error that has ended the connection or the keeper.
        """
        await self._check_keepers()
        dsn = await self._where()
        if dsn is None:
            self._wait_for("this site is not the active one")
            if all(keeper.idle for keeper in self._keepers.values()):
                await self._stop_keepers()
            return
        async with connect(dsn, self._standby, self._stores, *self._followed) as link:
            self._followed = link.system_id, link.primary.timeline
            if await self._where() != dsn:  # the active site may have changed while the agent was connecting
                return
            await self._follow(link)
            streaming = asyncio.create_task(link.stream(self._received))
            try:
                self._link = link
                self._dsn = dsn
                self._reason = ""
                self._connected.set()
                self._report("connected", standby=self._standby, position=str(Lsn(link.primary.position)))
                self._received()
                await asyncio.wait([streaming, *self._keeping], return_when=asyncio.FIRST_COMPLETED)
            finally:
                self._link = None
                self._connected.clear()
                await cancel_and_wait(streaming)
                for keeper in self._keepers.values():
                    keeper.pause()
        await self._check_keepers()
        streaming.result()
        self._wait_for("the primary has ended the connection")

    async def _follow(self, link: AgentStream) -> None:
        """Prepare the keepers for a new connection: resume the present ones if that is safe, or else start new ones.

        Resuming saves a scan of each set. It is safe if the primary continues the same history (the same part and
        timeline, and no lower position), and no other agent has begun a run of any set since.
        """
        old = self._primary
        new = link.primary
        if old is not None and _continues(old, new) and await self._owns_all_runs():
            for keeper in self._keepers.values():
                keeper.resume()
            # The keepers hold the old object, so the new link has to update that one.
            old.position = new.position
            old.ahead_us = new.ahead_us
            link.primary = old
            return
        await self._stop_keepers()
        runs = {each.name: await each.stores.newest(set_keys.RUNS) for each in self._sets}
        self._primary = new
        self._keeping = [asyncio.create_task(self._keep(each, new, runs[each.name])) for each in self._sets]

    async def _owns_all_runs(self) -> bool:
        """Decide whether each set has a keeper, and that keeper's run is still the newest one in the stores."""
        for each in self._sets:
            keeper = self._keepers.get(each.name)
            if keeper is None or keeper.run_number != await each.stores.newest(set_keys.RUNS):
                return False
        return True

    async def _check_keepers(self) -> None:
        """Raise the error with which the task of a set has ended, if one has, after stopping all keepers."""
        if ended := [task for task in self._keeping if task.done()]:
            await self._stop_keepers()
            ended[0].result()

    async def _stop_keepers(self) -> None:
        """Cancel the task of each set and wait for its end, so that the next connection starts new keepers."""
        keeping = self._keeping
        self._keeping = []
        self._primary = None
        await cancel_and_wait(*keeping)
        self._runs.clear()

    async def _keep(self, each: ProtectedSet, primary: ObservedPrimary, found_run: int) -> None:
        """Keep one set protected: run a keeper for it, and start a new one after a pause whenever it fails.

        A keeper starts only while the agent is connected. ``found_run`` is the set's newest run at the connection.
        Raises Fenced, which needs a new connection, and StoreReplacedError or UnknownMasterKey, which need new
        settings.
        """
        condition = self._conditions[each.name]
        pause = _RESTART_S[0]
        is_restart = False
        while True:
            await self._connected.wait()
            each = self._scanned_if_remote(each)
            keeper = self._keepers[each.name] = Keeper(each, primary, condition, self._confirm)
            try:
                if is_restart:
                    await _require_no_other_run(each.stores, found_run)
                await keeper.run()
            except (Fenced, StoreReplacedError, UnknownMasterKey):
                raise
            except ThreefoldError as error:
                condition.failure = files_failure(error)
            finally:
                del self._keepers[each.name]
            is_restart = True
            pause = _RESTART_S[0] if keeper.confirmed else min(2 * pause, _RESTART_S[1])
            await self._clock.sleep(pause)

    def _scanned_if_remote(self, each: ProtectedSet) -> ProtectedSet:
        """Return the set, changed from watched to scanned if it is on a network or FUSE file system.

        Other hosts change such files without an event in this kernel, so commits cannot wait for them.
        """
        if not each.waits or not isinstance(each.source, FolderSource):
            return each
        if kind := each.source.remote_file_system():
            self._report(f"saves cannot wait for files on {kind}: they are scanned", level="warning", set=each.name)
            each = replace(each, waits=False)
            self._sets = [each if other.name == each.name else other for other in self._sets]
        return each

    def _received(self) -> None:
        """Tell each keeper that WAL has arrived, and confirm what needs no further work."""
        for keeper in self._keepers.values():
            keeper.received()
        self._confirm()

    def _confirm(self) -> None:
        """Confirm to the primary the highest WAL position that the keepers of all watched sets allow.

        For example, if WAL has arrived up to 900 and two keepers allow 900 and 700, the agent confirms 700.
        """
        if self._link is None:
            return
        position = self._link.primary.position
        for each in self._sets:
            if each.waits:
                keeper = self._keepers.get(each.name)
                allowed = keeper.confirmed if keeper else 0  # without a keeper nothing is stored, so commits wait
                position = min(position, allowed)
        self._link.confirm(position)

    async def _publish(self) -> None:
        """Keep the agent's beacon in the stores up to date, and log the changes of its status, until cancelled.

        Only an agent that has keepers writes the beacon, because another site's agent has the same name. While a
        changed state cannot be written, the agent tells the primary that it is cut off from the stores.
        """
        shown = written = None
        written_at = float("-inf")
        is_recalled = False
        while True:
            if self._primary is None:
                is_recalled = False
            elif not is_recalled:
                # Once this agent has written a beacon, the previous one's findings are gone from the stores.
                is_recalled = written is not None or await self._recall()
            self._measure_line(shown)
            status = self.status()
            now = self._clock.monotonic()
            if status != shown:
                self._log_changes(shown, status)
                shown = status
            urgent = written is None or _without_figures(status) != _without_figures(written)
            has_news = written is None or _without_statistics(status) != _without_statistics(written)
            period_s = _BEACON_PERIOD_S if has_news else self._statistics_period_s
            due = status != written and (urgent or now - written_at >= period_s)
            if self._primary is None:
                written = None
            elif due and await self._write(status):
                written = status
                written_at = now
            if self._link is not None:
                is_unwritten = urgent and written is not status
                self._link.report_stores(cut_off=is_unwritten and not are_arriving(self._stores.stores.values()))
            await self._clock.sleep(_BEACON_POLL_S)

    def _measure_line(self, last: AgentStatus | None) -> None:
        """Bring the figures about the line up to date. ``last`` is the previous status."""
        awaited = awaited_bytes(self._stores.stores.values())
        has_backlog = last is not None and any(each.pending_files for each in last.sets)
        self._line.update(awaited, the_line().rate, self._clock.monotonic(), has_backlog=has_backlog)

    async def _recall(self) -> bool:
        """Give the row lookups their findings from the previous beacon, so that a restart does not end a problem.

        Returns whether the stores have answered.
        """
        if not self._lookups:
            return True
        previous, is_certain = await find_agent(self._stores.stores, self._stores.keyring, self._standby)
        if previous is not None:
            for each in previous.sets:
                if lookup := self._lookups.get(each.name):
                    lookup.recall(each, datetime.fromisoformat(previous.at))
        return is_certain

    async def _write(self, status: AgentStatus) -> bool:
        """Write a status to the stores as the agent's beacon, with the present time. Returns whether that is done.

        An agent that was cut off or idle may have been replaced by another site's. It must not overwrite that agent's
        beacon, which is written again only when its status changes.
        """
        try:
            if await self._is_superseded():
                return True
        except (ThreefoldError, TimeoutError):
            return False
        dated = replace(status, at=self._clock.now().isoformat(timespec="microseconds"))
        is_stored = await write_agent(self._stores.stores, dated, self._stores.keyring, self._clock)
        if is_stored:
            self._last_beacon = dated.at, self._clock.monotonic()
        return is_stored

    async def _is_superseded(self) -> bool:
        """Decide whether another agent has begun a run, and may have written the beacon.

        This costs no request soon after the last beacon, and otherwise one read while the beacon is still that one.
        Raises ThreefoldError or TimeoutError if the answer is unknown.
        """
        self._runs |= {name: keeper.run_number for name, keeper in self._keepers.items() if keeper.run_number}
        dated, written_at = self._last_beacon
        if not any(self._runs.values()) or self._clock.monotonic() - written_at < _BEACON_TRUSTED_S:
            return False
        stored, is_certain = await find_agent(self._stores.stores, self._stores.keyring, self._standby)
        if is_certain and (stored is None or stored.at == dated):
            return False
        async with asyncio.timeout(_RUNS_TIMEOUT_S):
            for each in self._sets:
                run = self._runs.get(each.name, 0)
                if run and await each.stores.newest(set_keys.RUNS, run) > run:
                    return True
        return False

    def _log_changes(self, before: AgentStatus | None, now: AgentStatus) -> None:
        """Log what is new between two statuses: a set's new kind of problem, and the start or end of its backlog."""
        earlier_sets = before.sets if before else now.sets
        for old, new in zip(earlier_sets, now.sets, strict=True):
            for problem in new.problems:
                if problem.kind not in {each.kind for each in old.problems}:
                    self._report(problem.cause, level="error", set=new.name, hint=problem.remedy)
            if new.pending_files and not old.pending_files and not new.starting:
                self._report(
                    "storing in the background", set=new.name, files=new.pending_files, bytes=new.pending_bytes
                )
            was_incomplete = old.starting or old.pending_files
            is_incomplete = new.starting or new.pending_files
            if was_incomplete and not is_incomplete:
                self._report("files stored", set=new.name, files=new.files, bytes=new.bytes, commits_can_wait=new.waits)


def _continues(old: ObservedPrimary, new: ObservedPrimary) -> bool:
    """Decide whether the primary of a new connection has the same part and timeline, and no lower position."""
    return (old.part, old.timeline) == (new.part, new.timeline) and old.position <= new.position


async def _require_no_other_run(stores: SetStores, found_run: int) -> None:
    """Raise Fenced if another agent has begun a run of the set since this one has connected.

    That may be the agent of a site that has replaced this one. Only a new connection checks which one is production.
    """
    known = max(found_run, stores.claimed.get(set_keys.RUNS, 0))
    if await stores.newest(set_keys.RUNS, known) > known:
        raise Fenced(f"another process has taken over the journal of {stores.name}")


def _without_statistics(status: AgentStatus) -> AgentStatus:
    """Clear the counts and times that change with each stored file or scan."""
    sets = (replace(each, files=0, bytes=0, store_seconds=0.0, scan_seconds=0.0, watches=0) for each in status.sets)
    return replace(status, sets=tuple(sets), line_rate=min(status.line_rate, 1))


def _without_figures(status: AgentStatus) -> object:
    """Reduce a status to the parts whose change has to reach the beacon immediately.

    Numbers such as the count of files are left out, because their changes can wait for `_BEACON_PERIOD_S`.
    """
    sets = [
        (s.starting, bool(s.pending_files), [each.kind for each in s.problems], len(s.accepted)) for s in status.sets
    ]
    return status.state, status.stored_to, sets
