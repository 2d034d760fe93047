"""Keeps the primary's WAL streaming into an epoch, over several connections.

After each interruption it checks that the primary still continues the log, and ends the epoch if that is in doubt. A
promotion of another host is such an interruption, also while the former primary hangs or runs on.
"""

from __future__ import annotations

import asyncio
from typing import Final, NoReturn

from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.host_choice import Superseded
from threefold.postgres.replication.connection import ReplicationLink, StreamEnd
from threefold.postgres.replication.primary_shutdown import unless_blocking_shutdown
from threefold.postgres.replication.slots import end_stream, invalidated, is_running_out
from threefold.postgres.server_errors import MissingFile, SlotInUse, UnusableSlot
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.leader.continuity import still_sends
from threefold.protect.leader.epoch import Epoch, NewEpochError
from threefold.protect.leader.leader_context import LeaderContext
from threefold.protect.leader.log_comparison import part_for_successor, upgraded_system, wal_of_primary
from threefold.protect.leader.primary_connector import RECONNECT_S, PrimaryConnector
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.storage.quorum.history import heirs_of, wal_of
from threefold.storage.quorum.log_parts import part_of

_SLOT_POLL_S: Final = 5.0
# The pause after a stream that the primary could not continue doubles up to this, and starts again after a quiet time.
_MAX_BREAK_PAUSE_S: Final = 30.0
_BREAK_RESET_S: Final = 600.0


class WalReceiver:
    """Keeps the WAL of one site's primary streaming, for one epoch after another."""

    def __init__(self, deps: LeaderContext, primary: PrimaryAddress, connector: PrimaryConnector) -> None:
        """Prepare to stream WAL from ``primary`` over connections from ``connector``, without connecting yet."""
        self._deps = deps
        self._primary = primary
        self._connector = connector
        self.has_streamed = False
        self._again = False  # this epoch has had a stream
        self._breaks = 0  # streams in a row that the primary could not continue
        self._broke_off_at = 0.0

    async def run(self, epoch: Epoch) -> None:
        """Stream the primary's WAL into ``epoch``, and reconnect after errors.

        Raises NewEpochError when a new epoch has to begin.
        """
        self._again = False
        while True:
            await epoch.stream.wait_for_room()
            link = await self._connector.connect()
            try:
                await self._connector.while_primary(self._stream(epoch, link))
            except Superseded as error:
                epoch.reason = error.message
                self._deps.report("leaving the former primary", level="warning", **error.for_log())
            except NewEpochError:
                await epoch.settle_all()  # the primary may be unable to send it again
                raise
            except (MissingFile, UnusableSlot) as error:
                epoch.reason = error.message
                await self._handle_removed_wal(epoch, error)
            except SlotInUse as error:
                epoch.reason = error.message
                await self._end_other_stream(epoch, link, error)
            except Unavailable as error:
                epoch.reason = error.message
                await self._connector.pause_after(error)
            finally:
                await link.close()

    async def _stream(self, epoch: Epoch, link: ReplicationLink) -> None:
        """Check that the server at ``link`` continues the epoch's WAL, and then stream until the connection ends.

        Raises NewEpochError if the server may not continue it.
        """
        identity = await link.identify()
        await self._check_system(epoch, identity.system_id, link.dsn)
        history = parse_history(identity.timeline, await link.timeline_history(identity.timeline))
        received = epoch.stream.received
        if not still_sends(epoch.timeline, received, flushed=identity.flushed, history=history):
            raise NewEpochError  # the checks at the start of the next epoch find out the reason
        if self._again:
            await self._same_primary(epoch, link)
            if identity.timeline != epoch.timeline:  # a promoted replica has the slot only if its manager copies it
                await self._connector.ensure_slot(link)
            elif reason := await invalidated(link.dsn, self._primary.slot):
                raise UnusableSlot(f"the primary has invalidated the replication slot: {reason}")
        else:
            await self._admitted_primary(epoch, link)
        await link.start_streaming(slot=self._primary.slot, start=received, timeline=epoch.timeline)
        self._deps.report("streaming", at=str(received), timeline=epoch.timeline)
        epoch.reason = ""
        self._connector.forget_error()
        self._again = self.has_streamed = True
        await self._ended(epoch, await self._received(epoch, link))

    async def _check_system(self, epoch: Epoch, primary: int, dsn: str) -> None:
        """Check that ``primary``, the system identifier of the server at ``dsn``, is that of the epoch's database.

        Raises NewEpochError for a successor that an operator has accepted. For any other database system, raises
        Unavailable during an upgrade, and Refused otherwise.
        """
        deps, part, protected = self._deps, part_of(epoch.line), epoch.leadership.system_identifier
        if primary != protected:
            epoch.reason = "the primary is another database than the protected one"  # for the last beacon
            before = await upgraded_system(dsn, primary)
            await part_for_successor(
                deps.stores, deps.keyring, part=part, systems=[protected], primary=primary, upgraded_from=before
            )
            raise NewEpochError

    async def _received(self, epoch: Epoch, link: ReplicationLink) -> StreamEnd:
        """Receive WAL until the primary ends the stream. Raises Unavailable when the connection has to be closed.

        While the stores accept nothing, this server stops reading and the primary's walsender blocks. A checkpoint that
        invalidates our slot waits for the walsender to exit, so the primary's disk would fill up. The connection is
        closed before that happens, and also when it blocks a shutdown of the primary.
        """
        stream = epoch.stream
        receiving = asyncio.create_task(
            unless_blocking_shutdown(
                stream.run(link),
                link.dsn,
                self._deps.clock,
                lambda: stream.withholds() or (stream.stalled and not stream.spools),
            )
        )
        watching = asyncio.create_task(self._until_slot_runs_out(epoch, link))
        try:
            await asyncio.wait({receiving, watching}, return_when=asyncio.FIRST_COMPLETED)
            if receiving.done():
                return await receiving
            raise Unavailable(
                "the stores accept no writes, and the primary cannot keep its WAL any longer",
                hint="threefold store status; a new snapshot is taken automatically",
            )
        finally:
            await cancel_and_wait(receiving, watching)

    async def _until_slot_runs_out(self, epoch: Epoch, link: ReplicationLink) -> None:
        """Wait until reading is paused and the primary is about to invalidate our replication slot for its size."""
        while True:
            await self._deps.clock.sleep(_SLOT_POLL_S)
            if epoch.stream.held_back and await is_running_out(link.dsn, self._primary.slot):
                return

    async def _handle_removed_wal(self, epoch: Epoch, error: Refused) -> NoReturn:
        """End the epoch after the primary has removed needed WAL or our slot: settle, pause, and raise NewEpochError.

        The next epoch finds out whether a new part of the log has to begin. The pause doubles when this happens
        repeatedly.
        """
        now = self._deps.clock.monotonic()
        self._breaks = self._breaks + 1 if now - self._broke_off_at < _BREAK_RESET_S else 1
        self._broke_off_at = now
        self._deps.report("the primary cannot continue the stream", level="warning", **error.for_log())
        await epoch.settle_all()
        await self._deps.clock.sleep(min(RECONNECT_S * 2**self._breaks, _MAX_BREAK_PAUSE_S))
        raise NewEpochError

    async def _admitted_primary(self, epoch: Epoch, link: ReplicationLink) -> None:
        """Check before an epoch's first stream that the server is the one that was admitted after a catch-up.

        An earlier heir can be on a timeline of the same number. So the server must have the same address, and the WAL
        that slot 0 holds. Raises NewEpochError otherwise. Nothing is checked if the log has no heirs.
        """
        first = epoch.leadership.first
        if not heirs_of(first):
            return
        if link.dsn != epoch.leadership.dsn:
            raise NewEpochError
        end = first.header.end
        room = end % epoch.wal_segment_bytes
        last = wal_of(first)[-room:] if room else b""  # one address can lead to several servers
        if last and last != await wal_of_primary(link.dsn, self._deps.clock, Lsn(end - len(last)), end, epoch.timeline):
            raise NewEpochError

    async def _same_primary(self, epoch: Epoch, link: ReplicationLink) -> None:
        """Check at a reconnection that the server has the last WAL bytes that were received, not only their LSN.

        Raises NewEpochError when its WAL differs, or when only the stores can answer the question.
        """
        received = epoch.stream.received
        room = received % epoch.wal_segment_bytes  # the slot keeps nothing before this segment
        last = epoch.stream.last[-room:] if room else b""
        if not last:
            raise NewEpochError
        begin = Lsn(received - len(last))
        if last != await wal_of_primary(link.dsn, self._deps.clock, begin, received, epoch.timeline):
            raise NewEpochError

    async def _end_other_stream(self, epoch: Epoch, link: ReplicationLink, error: SlotInUse) -> None:
        """End the stream of a DRaaS server that we fenced and that still occupies the replication slot.

        This requires our own beacon on two stores. Otherwise another server may have fenced us: an old leader that
        reaches the primary but not the stores would keep ending the new leader's stream.
        """
        ours = await epoch.look_for_newer()
        try:
            if ours and await end_stream(link.dsn, self._primary.slot):
                self._deps.report("ended the stream that another protection service left behind", level="warning")
                return  # reconnect immediately: the other server, if it is alive, reconnects soon as well
        except ThreefoldError as refusal:
            self._deps.report(
                "cannot end the stream of another protection service", level="warning", reason=refusal.message
            )
        await self._connector.pause_after(error)

    async def _ended(self, epoch: Epoch, end: StreamEnd) -> None:
        """Handle a stream that the primary has ended: its timeline is over, or it was shut down.

        After the end of a timeline, this settles the received WAL and raises NewEpochError. After a shutdown, it pauses
        before the next connection.
        """
        if end.next_timeline is not None:
            self._deps.report("the primary's timeline ended", timeline=epoch.timeline, next=end.next_timeline)
            await epoch.settle_all()
            raise NewEpochError
        epoch.reason = "the primary was shut down"
        self._deps.report("the primary was shut down")
        await self._deps.clock.sleep(RECONNECT_S)
