"""`threefold files run`: a second synchronous standby, which confirms WAL once the files before it are stored."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Final

from threefold.engine.files.condition import Condition
from threefold.engine.files.folder import Folder
from threefold.engine.files.keeper import Keeper
from threefold.engine.files.observer import Primary, ProtectedSet
from threefold.engine.files.primary_link import NameTakenError, PrimaryLink, connect
from threefold.engine.files.row_lookup import Ready, RowLookup
from threefold.engine.health.files_beacon import (
    AgentStatus,
    FilesProblem,
    FilesProblemKind,
    SetStatus,
    find_agent,
    write_agent,
)
from threefold.kernel.errors import BadInput, Fenced, Refused, ThreefoldError, UnknownMasterKey
from threefold.kernel.lsn import Lsn
from threefold.kernel.report import Report, log_event
from threefold.kernel.tasks import cancel_and_wait
from threefold.postgres.host_choice import Superseded
from threefold.storage.files import object_keys
from threefold.storage.quorum.membership import StoreReplacedError

_RECONNECT_S: Final = (0.1, 1.0)
_SUCCESSOR_S: Final = 30.0  # an agent that starts beside another one usually replaces it within this time
_LONG_ATTEMPT_S: Final = 4.0
_RESTART_S: Final = (0.5, 10.0)
_BEACON_POLL_S: Final = 0.25
_BEACON_PERIOD_S: Final = 2.0  # for changed figures; a changed state is written immediately

# The primary's connection string; None while this agent must not work, because its site is not the active one.
Where = Callable[[], Awaitable[str | None]]


class Agent:
    """The agent of the sets with one standby name."""

    def __init__(
        self,
        standby: str,
        sets: Sequence[ProtectedSet],
        where: Where,
        *,
        report: Report = log_event,
    ) -> None:
        self._standby = standby
        self._sets = list(sets)
        self._stores = sets[0].stores
        self._clock = self._stores.clock
        self._where = where
        self._report = report
        self._conditions = {each.name: Condition(each.location) for each in sets}
        self._keepers: dict[str, Keeper] = {}
        self._keeping: list[asyncio.Task[None]] = []
        self._primary: Primary | None = None  # that of the keepers
        self._link: PrimaryLink | None = None
        self._followed: tuple[int | None, int] = (None, 0)  # the system and timeline of the last known primary
        self._connected = asyncio.Event()
        self._reason = "starting"
        self._dsn = ""  # that of the link
        self._lookups = {s.name: RowLookup(s, s.rows, partial(self._ready_for_lookup, s.name)) for s in sets if s.rows}

    async def run(self) -> None:
        """Runs until it is cancelled. Raises StoreReplacedError, UnknownMasterKey, BadInput: it needs new settings."""
        beacons = asyncio.create_task(self._publish())
        lookups = [asyncio.create_task(each.run()) for each in self._lookups.values()]
        pause, started = _RECONNECT_S[0], self._clock.monotonic()
        try:
            while True:
                began = self._clock.monotonic()
                try:
                    await self._serve()
                    pause = _RECONNECT_S[0]
                except (StoreReplacedError, UnknownMasterKey):
                    raise
                except Superseded as error:
                    self._followed, pause = (error.successor.system_id, error.successor.timeline), _RECONNECT_S[0]
                    self._wait_for(error.message, error.hint)
                except ThreefoldError as error:
                    self._wait_for(error.message, error.hint, serious=isinstance(error, BadInput | Refused))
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
        keepers = self._keepers.values()
        stored = self._primary and not self._link and len(keepers) == len(self._sets) and all(k.idle for k in keepers)
        return AgentStatus(
            standby=self._standby,
            host=socket.gethostname(),
            pid=os.getpid(),
            at="",
            state="waiting" if self._reason else "running",
            reason=self._reason,
            sets=tuple(map(self._set_status, self._sets)),
            stored_to=str(Lsn(self._primary.position)) if stored and self._primary else "",
        )

    def _set_status(self, each: ProtectedSet) -> SetStatus:
        if keeper := self._keepers.get(each.name):
            status = keeper.status()
        else:
            problems = tuple(filter(None, [self._conditions[each.name].failure]))
            status = SetStatus(each.name, each.location, each.waits, starting=True, problems=problems)
        return self._lookups[each.name].added_to(status) if each.name in self._lookups else status

    def _ready_for_lookup(self, name: str) -> Ready | None:
        keeper = self._keepers.get(name) if self._link else None
        return Ready(self._dsn, keeper.stored, keeper.status().scan_seconds) if keeper and keeper.stored else None

    def _wait_for(self, reason: str, hint: str = "", *, serious: bool = False) -> None:
        if reason != self._reason:
            self._report("waiting", level="error" if serious else "warning", reason=reason, hint=hint)
        self._reason = reason

    async def _serve(self) -> None:
        """One connection to the primary."""
        await self._check_keepers()
        dsn = await self._where()
        if dsn is None:
            self._wait_for("this site is not the active one")
            if all(keeper.idle for keeper in self._keepers.values()):
                await self._stop_keepers()
            return
        async with connect(dsn, self._standby, self._stores, *self._followed) as link:
            self._followed = link.system_id, link.primary.timeline
            if await self._where() != dsn:
                return
            await self._follow(link)
            streaming = asyncio.create_task(link.stream(self._received))
            try:
                self._link, self._dsn, self._reason = link, dsn, ""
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

    async def _follow(self, link: PrimaryLink) -> None:
        """Keep the keepers, which saves their scan, if the primary continues their history and no other agent ran."""
        old, new = self._primary, link.primary
        same = old is not None and (old.part, old.timeline) == (new.part, new.timeline) and old.position <= new.position
        for each in self._sets if same else ():
            keeper = self._keepers.get(each.name)
            same = same and keeper is not None and keeper.run_number == await each.stores.newest(object_keys.RUNS)
        if same and old is not None:
            for keeper in self._keepers.values():
                keeper.resume()
            old.position, old.ahead_us, link.primary = new.position, new.ahead_us, old
            return
        await self._stop_keepers()
        self._primary = new
        self._keeping = [asyncio.create_task(self._keep(each, new)) for each in self._sets]

    async def _check_keepers(self) -> None:
        """Raises the error with which a keeper has ended."""
        if ended := [task for task in self._keeping if task.done()]:
            await self._stop_keepers()
            ended[0].result()

    async def _stop_keepers(self) -> None:
        keeping, self._keeping, self._primary = self._keeping, [], None
        await cancel_and_wait(*keeping)

    async def _keep(self, each: ProtectedSet, primary: Primary) -> None:
        """Runs one keeper after the other. Raises the errors that need a new connection or new settings."""
        condition, pause = self._conditions[each.name], _RESTART_S[0]
        while True:
            await self._connected.wait()
            each = self._scanned_if_remote(each)
            keeper = self._keepers[each.name] = Keeper(each, primary, condition, self._confirm)
            try:
                await keeper.run()
            except (Fenced, StoreReplacedError, UnknownMasterKey):
                raise
            except ThreefoldError as error:
                condition.failure = FilesProblem(FilesProblemKind.FAILING, error.message, error.hint)
            finally:
                del self._keepers[each.name]
            pause = _RESTART_S[0] if keeper.confirmed else min(2 * pause, _RESTART_S[1])
            await self._clock.sleep(pause)

    def _scanned_if_remote(self, each: ProtectedSet) -> ProtectedSet:
        if each.waits and isinstance(each.source, Folder) and (kind := each.source.remote_file_system()):
            self._report(f"commits cannot wait for files on {kind}: they are scanned", level="warning", set=each.name)
            each = replace(each, waits=False)
            self._sets = [each if other.name == each.name else other for other in self._sets]
        return each

    def _received(self) -> None:
        for keeper in self._keepers.values():
            keeper.received()
        self._confirm()

    def _confirm(self) -> None:
        if self._link is None:
            return
        position = self._link.primary.position
        for each in self._sets:
            if each.waits:
                keeper = self._keepers.get(each.name)
                position = min(position, keeper.confirmed if keeper else 0)
        self._link.confirm(position)

    async def _publish(self) -> None:
        """The beacon belongs to the agent that has the keepers: another site's agent has the same name."""
        shown = written = None
        written_at, is_recalled = float("-inf"), False
        while True:
            is_recalled = self._primary is not None and (is_recalled or written is not None or await self._recall())
            status, now = self.status(), self._clock.monotonic()
            if status != shown:
                self._log_changes(shown, status)
                shown = status
            urgent = written is None or _without_figures(status) != _without_figures(written)
            due = status != written and (urgent or now - written_at >= _BEACON_PERIOD_S)
            if self._primary is None:
                written = None
            elif due and await self._write(status):
                written, written_at = status, now
            if self._link is not None:
                self._link.report_stores(cut_off=urgent and written is not status)
            await self._clock.sleep(_BEACON_POLL_S)

    async def _recall(self) -> bool:
        """Give the lookups their findings in the previous beacon. Returns whether the stores have answered."""
        if not self._lookups:
            return True
        previous, is_certain = await find_agent(self._stores.stores, self._stores.keyring, self._standby)
        if previous is not None:
            for each in previous.sets:
                if lookup := self._lookups.get(each.name):
                    lookup.recall(each, datetime.fromisoformat(previous.at))
        return is_certain

    async def _write(self, status: AgentStatus) -> bool:
        dated = replace(status, at=self._clock.now().isoformat(timespec="microseconds"))
        return await write_agent(self._stores.stores, dated, self._stores.keyring, self._clock)

    def _log_changes(self, before: AgentStatus | None, now: AgentStatus) -> None:
        for old, new in zip(before.sets if before else now.sets, now.sets, strict=True):
            for problem in new.problems:
                if problem.kind not in {each.kind for each in old.problems}:
                    self._report(problem.message, level="error", set=new.name, hint=problem.hint)
            if new.pending_files and not old.pending_files and not new.starting:
                self._report(
                    "storing in the background", set=new.name, files=new.pending_files, bytes=new.pending_bytes
                )
            if (old.starting or old.pending_files) and not (new.starting or new.pending_files):
                self._report("files stored", set=new.name, files=new.files, bytes=new.bytes, commits_can_wait=new.waits)


def _without_figures(status: AgentStatus) -> object:
    sets = [
        (s.starting, bool(s.pending_files), [each.kind for each in s.problems], len(s.accepted)) for s in status.sets
    ]
    return status.state, status.stored_to, sets
