"""Leads one epoch: runs the background tasks beside the stream of the primary's WAL, and ends the epoch in order.

The background tasks send status replies to the primary, write the beacon, check that the stores still have their data,
trim entries that segments cover, and fill stores that were away. None of them can delay the stream, and none of them
decides what is acknowledged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

from threefold.kernel.errors import Fenced, ThreefoldError
from threefold.kernel.output.finding import Origin
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.leader.background_tasks import background_tasks
from threefold.protect.leader.beacon_writer import LeaderBeacon
from threefold.protect.leader.candidacy import Leadership
from threefold.protect.leader.epoch import Epoch, NewEpochError
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_init import Log
from threefold.protect.leader.primary_watch import PrimaryWatch
from threefold.protect.leader.spool_manager import SpoolManager
from threefold.protect.leader.stream import STATUS_PERIOD_S
from threefold.protect.leader.voters import Voters, joining_store
from threefold.protect.primary.active_site import ActiveSite
from threefold.storage.quorum.object_keys import slot_key
from threefold.storage.quorum.trim import ListingStarts, trim

# The longest epoch. Segments can be pruned only before the first byte of the newest epoch
# (upkeep/prune/reachability.py).
_MAX_EPOCH_S = 24 * 3600.0
_SPOOL_POLL_S = 0.5
_SETTLE_TIMEOUT_S = 5.0


class Leader:
    """Runs one epoch that this process has begun: its stream, its background tasks, and its orderly end."""

    def __init__(
        self,
        deps: LeaderContext,
        log: Log,
        leadership: Leadership,
        active: ActiveSite,
        spooling: SpoolManager | None = None,
    ) -> None:
        """Build the epoch's commit path, its beacon and its watches of the stores and the primary, all unstarted."""
        self._deps = deps
        self.epoch = Epoch(deps, log, leadership, spooling)
        self._voters = Voters(deps, self.epoch, joining_store(deps, log, leadership))
        self._watch: PrimaryWatch | None = None
        if active.primary is not None:
            sync = deps.durability.max_lag is None
            system = leadership.system_identifier
            self._watch = PrimaryWatch(active.primary, deps, sync=sync, system_identifier=system, line=self.epoch.line)
            self._watch.on_state = self.epoch.stream.observe
        self.beacon = LeaderBeacon(deps, self.epoch, active, self._voters, self._watch)
        self._trimmed: tuple[int, int] | None = None
        self._trim_starts: ListingStarts = {}
        for piece in leadership.resumed.recent[:2]:  # after a fork, the first piece is that of a segment
            deps.feed.last_covered = slot_key(piece.epoch, piece.slot)

    async def lead(self, work: Coroutine[None, None, None], left: Callable[[], bool]) -> None:
        """Run ``work``, normally the stream of WAL, and the background tasks until one of them ends the epoch.

        Then it settles what was received and writes a last beacon, unless the epoch was fenced, and raises what ended
        the epoch. ``left`` returns whether another site is active by then, so that no more entries can be settled.
        """
        background = asyncio.create_task(self._run_background_tasks())
        stream = asyncio.create_task(work)
        fenced = False
        ended = "stopped"
        try:
            await asyncio.wait({background, stream}, return_when=asyncio.FIRST_COMPLETED)
            for task in (background, stream):
                if task.done():
                    await task
        except BaseExceptionGroup as group:
            first = _most_severe(group)
            fenced = isinstance(first, Fenced)
            ended = "between-epochs" if isinstance(first, NewEpochError) else ended
            raise first from None
        except NewEpochError:
            ended = "between-epochs"
            raise
        except Fenced:
            fenced = True
            raise
        finally:
            await cancel_and_wait(stream)
            if not (fenced or left()):
                fenced = await self._settle()
            await cancel_and_wait(background)
            await self.epoch.writer.close()
            if fenced and ended == "between-epochs":
                raise self.epoch.ended_by_another() from None  # otherwise our next epoch would end a healthy leader's
            if not (fenced or left()):
                await self.beacon.write(ended)

    async def _settle(self) -> bool:
        """Try to settle everything that was received, so that the next leader finds no tail and starts faster.

        Returns whether another server fenced this one in the meantime.
        """
        try:
            async with asyncio.timeout(_SETTLE_TIMEOUT_S):
                await self.epoch.settle_all()
            await self.epoch.send_last_bundle()
        except TimeoutError:
            self._deps.report("stopped with changes that are on fewer than two stores", level="warning")
        except Fenced:
            return True
        return False

    # --- background tasks ---

    async def _run_background_tasks(self) -> None:
        """Run the epoch's background tasks until one of them raises an error, such as Fenced or NewEpochError.

        The error arrives in an exception group.
        """
        epoch = self.epoch
        voters = self._voters
        optional = background_tasks({"window": epoch.adjust_window}, self._deps.clock, self._deps.report)
        async with optional, asyncio.TaskGroup() as group:
            for task in (
                self._watch_fence(),
                self._keep_sending_status(),
                self.beacon.run(),
                voters.drop_emptied(),
                self._keep_trimming(),
            ):
                group.create_task(task)
            group.create_task(voters.keep_filled(on_filled=self._trim_again))
            if self._watch is not None:
                group.create_task(self._watch.run())
            if epoch.spooling is not None:
                group.create_task(self._spool_when_stalled(epoch.spooling))
                group.create_task(epoch.spooling.feed(epoch.writer, epoch.stream.moving))
                group.create_task(epoch.spooling.declare())
            epoch.writer.pump()

    async def _watch_fence(self) -> None:
        """Wait until the log's writer has stopped permanently, and then end the epoch with the fitting error.

        Raises NewEpochError if an entry can never settle in this epoch, and Fenced if another server has ended it.
        """
        await self.epoch.writer.fenced.wait()
        if self.epoch.appender.blocked:
            self._deps.report(
                "beginning the next epoch",
                level="warning",
                reason=self.epoch.appender.blocked,
                origin=Origin.STORES.value,
            )
            raise NewEpochError
        raise self.epoch.ended_by_another()

    async def _spool_when_stalled(self, spooling: SpoolManager) -> None:
        """Switch to the spool on the local disk whenever too few stores answer. Runs until cancelled."""
        while True:
            await self._deps.clock.sleep(_SPOOL_POLL_S)
            if not spooling.active and self.epoch.stream.stalled:
                epoch = self.epoch
                await spooling.begin(epoch.log.format.log, epoch.number, epoch.line, epoch.appender)
                self.epoch.stream.send_status()

    async def _keep_sending_status(self) -> None:
        """Send the primary a status update at regular intervals. Runs until cancelled.

        PostgreSQL drops a standby that is silent for wal_sender_timeout. With durability ``async``, the updates are
        also frequent enough for ``max_lag``.
        """
        lag = self._deps.durability.max_lag
        period = STATUS_PERIOD_S if lag is None else min(STATUS_PERIOD_S, max(lag / 2, 0.05))
        while True:
            await self._deps.clock.sleep(period)
            self.epoch.stream.send_status()

    async def _keep_trimming(self) -> None:
        """Keep deleting the entries whose WAL is in a segment on two stores, and end the epoch after a day.

        Raises NewEpochError when the epoch has lasted `_MAX_EPOCH_S`.
        """
        began = self._deps.clock.monotonic()
        while True:
            await self._deps.clock.sleep(1.0)
            if self._deps.clock.monotonic() - began > _MAX_EPOCH_S:
                raise NewEpochError
            covered = self.epoch.appender.covered
            if covered is None or covered == self._trimmed:
                continue
            spans = self.epoch.leadership.spans
            if self._trimmed is not None:
                # Everything below was trimmed earlier; only the newest three spans can still hold covered entries.
                spans = spans[-3:]
            self._trimmed = covered
            self._deps.feed.last_covered = slot_key(*covered)
            receipts = self.epoch.appender.receipts.last
            scope = self.epoch.leadership.scope
            await self.epoch.driver.run(trim(scope, spans, self.epoch.number, covered, receipts, self._trim_starts))

    def _trim_again(self) -> None:
        """Make the next trim start from the oldest epoch again, after a store was filled.

        That store still has the entries that were trimmed while it was away.
        """
        self._trimmed = None
        self._trim_starts = {}


def _most_severe(group: BaseExceptionGroup) -> BaseException:
    """Choose the error to raise when several tasks have failed: the ThreefoldError with the highest exit code.

    If the group has no ThreefoldError, any one of its errors is returned.
    """
    leaves: list[BaseException] = []
    waiting: list[BaseException] = [group]
    while waiting:
        each = waiting.pop()
        if isinstance(each, BaseExceptionGroup):
            waiting.extend(each.exceptions)
        else:
            leaves.append(each)
    ours = [leaf for leaf in leaves if isinstance(leaf, ThreefoldError)]
    return max(ours, key=lambda leaf: leaf.exit_code) if ours else leaves[0]
