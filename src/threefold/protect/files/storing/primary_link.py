"""The files agent's connection to the primary: it receives the WAL, discards it, and confirms positions.

PostgreSQL counts connections, not names. Two agents with one name would satisfy ``FIRST 2 (threefold,
threefold_files)`` without the DRaaS server. So the connection first creates a temporary slot, which exists once and
ends with it. The slot reserves no WAL, and the stream does not use it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Origin
from threefold.postgres.hosts import next_primary_dsn, unless_superseded
from threefold.postgres.replication import stream_messages
from threefold.postgres.replication.connection import ReplicationLink, StreamEnd
from threefold.postgres.replication.primary_shutdown import unless_blocking_shutdown
from threefold.postgres.replication.stream_messages import Keepalive, WalData
from threefold.postgres.wal.timeline import parse_history
from threefold.protect.files.watching.observer import ObservedPrimary
from threefold.protect.primary.active_site import RESERVE_SESSION
from threefold.protect.primary.agent_links import CUT_OFF
from threefold.protect.production.life import leads_for
from threefold.protect.production.primary_judgement import read_postmaster
from threefold.protect.production.recovery_marks import recoveries_in
from threefold.protect.reports import leader_beacon
from threefold.storage.files.file_version import microseconds
from threefold.storage.files.set_stores import SetStores

# The primary ends the connection of a lost host after this time, which frees the name.
_SENDER_TIMEOUT: Final = "-c wal_sender_timeout=20s"
_LEADER_WAIT_S: Final = 3 * leader_beacon.PERIOD_S
_LEADER_POLL_S: Final = 0.25
_CLOCK_SAMPLES: Final = 3
_NOWHERE: Final = Lsn(0)


class NameTakenError(Unavailable):
    """Another agent is connected under the same standby name."""


class AgentStream:
    """An open replication stream on which the files agent learns the primary's position, and confirms positions.

    The link keeps ``primary`` up to date. ``dsn`` names all hosts of the system, so that the link can notice the
    promotion of another one.
    """

    def __init__(self, link: ReplicationLink, primary: ObservedPrimary, dsn: str, system_id: int) -> None:
        """Wrap the open replication ``link`` to the primary, with no position confirmed yet.

        ``system_id`` is PostgreSQL's system identifier of that primary.
        """
        self.primary = primary
        self.system_id = system_id
        self._dsn = dsn
        self._link = link
        self._confirmed = self._applied = _NOWHERE
        self._ahead = deque([primary.ahead_us], maxlen=8)  # clock samples; the largest had the shortest delay

    def confirm(self, position: int) -> None:
        """Report the WAL up to ``position`` as flushed, so that the commits up to there stop waiting for the agent.

        The caller must have stored the files before that position. A position that is not above the last one is
        ignored.
        """
        if position > self._confirmed:
            self._confirmed = Lsn(position)
            self._send_status()

    def report_stores(self, *, cut_off: bool) -> None:
        """Tell the primary whether the agent is cut off from the stores, which the agent's beacon then cannot say.

        The signal is the replay position `CUT_OFF` in pg_stat_replication. It precedes every record, so it releases no
        commit.
        """
        applied = Lsn(CUT_OFF) if cut_off else _NOWHERE
        if applied != self._applied:
            self._applied = applied
            self._send_status()

    async def stream(self, on_wal: Callable[[], None]) -> None:
        """Receive WAL until the primary ends the stream, and call ``on_wal`` whenever the position has grown.

        Raises Superseded when another host is promoted. Raises Unavailable if the connection fails, or if the primary
        shuts down while the agent is cut off from the stores: the shutdown would otherwise wait for a confirmation.
        """
        clock = self.primary.clock
        stream = unless_blocking_shutdown(self._stream(on_wal), self._link.dsn, clock, lambda: self._applied == CUT_OFF)
        await unless_superseded(stream, self._dsn, self.system_id, self.primary.timeline)

    async def _stream(self, on_wal: Callable[[], None]) -> None:
        """Pass the primary's messages to `_take` until the stream ends, from a callback of the socket if possible."""
        link = self._link

        def readable() -> None:
            """Handle the messages that have arrived, and end the socket's watch if more are left or the stream ends."""
            self._take(link.receive_nowait(), on_wal)
            if not link.drained:
                watch.end()

        while not isinstance(got := await link.receive(), StreamEnd):
            self._take(got, on_wal)
            if link.drained:
                watch = link.watch(readable)
                await watch.run()

    def _take(self, got: Sequence[WalData | Keepalive], on_wal: Callable[[], None]) -> None:
        """Process messages of the primary, and call ``on_wal`` once if they have advanced its position.

        Of WAL data, only the end position is kept. A keepalive updates the estimate of the primary's clock, and is
        answered if it asks for that.
        """
        primary = self.primary
        before = primary.position
        for message in got:
            if isinstance(message, WalData):
                primary.position = message.start + len(message.data)
            else:
                self._ahead.append(_ahead(stream_messages.moment(message.sent_at), primary.clock.now()))
                primary.ahead_us = max(self._ahead)
                if message.reply_asked:
                    self._send_status()
        if primary.position > before:
            on_wal()

    def _send_status(self) -> None:
        """Send the primary a standby status update: the confirmed position, and the signal of `report_stores`."""
        self._link.send_status(written=self._confirmed, flushed=self._confirmed, applied=self._applied)


@asynccontextmanager
async def connect(
    dsn: str, standby: str, stores: SetStores, system_id: int | None = None, timeline: int = 0
) -> AsyncIterator[AgentStream]:
    """Open the agent's replication stream under the name ``standby``, from the primary's present position on.

    The server must be the primary whose log the DRaaS server writes. ``system_id`` and ``timeline`` are those of the
    last known primary, and help to choose among several hosts. Raises NameTakenError if another agent has the name, and
    another ThreefoldError for any other failure.
    """
    server = await next_primary_dsn(dsn, system_id, timeline)
    options = f"{_SENDER_TIMEOUT} {conninfo_to_dict(dsn).get('options', '')}"
    clock = stores.clock
    connecting = ReplicationLink.connect(
        make_conninfo(server, options=options), application_name=standby, clock=clock, displaces=RESERVE_SESSION
    )
    async with await connecting as link:
        if await link.show("in_hot_standby") != "off":
            raise Unavailable("the server is a standby, not the primary")
        at = await link.identify()
        part = await unless_superseded(_part(link, stores), dsn, at.system_id, at.timeline)
        if not await link.create_temporary_slot(f"{standby}_lock"):
            raise NameTakenError(
                f"another agent is connected as {standby}",
                hint="run one agent for each standby name; the connection of a lost host ends within 20 s",
            )
        ahead_us = await measure_ahead(link, clock)
        at = await link.identify()
        history_file = await link.timeline_history(at.timeline)
        history = parse_history(at.timeline, history_file)
        await link.start_streaming(slot=None, start=at.flushed, timeline=at.timeline)
        forks = tuple((each.timeline, each.at) for each in history.switches)
        recoveries = recoveries_in(at.timeline, history_file)
        primary = ObservedPrimary(
            clock=clock,
            part=part,
            timeline=at.timeline,
            forks=forks,
            position=at.flushed,
            ahead_us=ahead_us,
            recoveries=recoveries,
        )
        yield AgentStream(link, primary, dsn, at.system_id)


async def measure_ahead(link: ReplicationLink, clock: Clock) -> int:
    """Measure by how many microseconds the primary's clock is ahead of this host's.

    An answer that is read late gives too little, which would date every version too early. So the largest of several
    samples counts.
    """
    return max([_ahead(await link.now(), clock.now()) for _ in range(_CLOCK_SAMPLES)])


async def _part(link: ReplicationLink, stores: SetStores) -> int:
    """Return the number of the part of the log that holds this server's WAL.

    It comes from a beacon that the leader has written just now. Raises Unavailable if no such beacon names this server
    within `_LEADER_WAIT_S`.
    """
    clock = stores.clock
    first = None
    until = clock.monotonic() + _LEADER_WAIT_S
    while clock.monotonic() < until:
        if leader := await leader_beacon.read_leader(stores.stores, stores.keyring):
            first = first or leader
            age = abs((clock.now() - datetime.fromisoformat(leader.at)).total_seconds())
            fresh = leader_beacon.sequence(leader) > leader_beacon.sequence(first) or age < 2 * leader_beacon.PERIOD_S
            if fresh and await _leads(leader, link):
                return leader.part
        await clock.sleep(_LEADER_POLL_S)
    raise Unavailable(
        "Threefold does not protect this primary",
        origin=Origin.SERVICE,
        hint="files belong to a history of the database: start `threefold protect`, or see `threefold status`",
    )


async def _leads(leader: leader_beacon.LeaderStatus, link: ReplicationLink) -> bool:
    """Decide whether the leader of this beacon writes the log of this very server.

    A leader streams only from production, so the agent shares its judgement. The beacon must also fit the server's WAL,
    or it may be that of an earlier part of the log.
    """
    server = await link.identify()
    same = (leader.system_identifier, leader.timeline) == (server.system_id, server.timeline)
    if not same or leader.state == "waiting-for-primary" or leader.settled > server.flushed:
        return False
    postmaster = await read_postmaster(link.dsn)
    if postmaster is None:  # this server refuses SQL to our role, so it would refuse the leader's queries too
        return leader.commits is None or bool(leader.commits.error)
    return leads_for(leader, postmaster)


def _ahead(primary: datetime, own: datetime) -> int:
    """Return by how many microseconds a reading of the primary's clock is ahead of one of this host's clock."""
    return microseconds(primary) - microseconds(own)
