"""Collects the facts for a server's standing, for a process that reads the leader's beacon instead of the log."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from psycopg.conninfo import make_conninfo

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, ThreefoldError, TooFewStores, Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.sql import read_only_session
from threefold.protect.primary.active_site import APPLICATION_NAME, PrimaryAddress
from threefold.protect.primary.cluster_manager import SIGNS_QUERY, recognise
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.protect.production.life import RunningPrimary, leads_for, life_of, seems_elsewhere
from threefold.protect.production.server_marks import ServerMarks
from threefold.protect.production.standing import (
    DescribedServer,
    LogHead,
    ProductionRole,
    Standing,
    is_chosen,
    standing_of,
)
from threefold.protect.production.stored_chain import StoredChain, records_on
from threefold.protect.production.succession import Chain, Succession, completed
from threefold.protect.reports.leader_beacon import LeaderStatus, find_leader
from threefold.storage.stores.store import ObjectStore

SESSION: Final = "standing by threefold"  # a name that begins with ours would wake an idle leader
_TIMEOUT_S: Final = 5.0
_LATER_RECORD_S: Final = 0.5  # how long the other stores are awaited once one has shown a successor
_POSTMASTER_SQL: Final = f"""
SELECT {STARTED_SQL} AS started,
       EXISTS (SELECT FROM pg_replication_slots JOIN pg_stat_replication ON pid = active_pid
                WHERE application_name = '{APPLICATION_NAME}') AS streams
"""  # noqa: S608 - only constants


@dataclass(frozen=True, slots=True)
class Judgement:
    """A server's standing, with the facts behind it.

    ``contested`` means that production seems to run on another server, which the DRaaS server here has yet to prove.
    ``is_led`` means that the leader streams from this server. With an ``obstacle``, this machine cannot use the stores,
    and has only heard of the server's successor (`find_successor`).
    """

    standing: Standing
    server: DescribedServer
    chain: Chain
    leader: LeaderStatus | None
    contested: bool = False
    is_led: bool = False
    obstacle: ThreefoldError | None = None

    @property
    def is_other_system(self) -> bool:
        """Return whether the leader's beacon is about another database system, as after a major upgrade."""
        return self.leader is not None and self.leader.system_identifier not in {0, self.server.system}

    @property
    def is_rehearsal(self) -> bool:
        """Return whether the server is a recovered copy that never was production."""
        was_production = any(each.server == self.server.id for each in self.chain)
        return self.standing.role is ProductionRole.COPY and self.server.origin is not None and not was_production


async def judge_primary(
    primary: PrimaryAddress, stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, *, displaces: str = ""
) -> Judgement:
    """Find out the standing of the server at this address. Raises ThreefoldError if that is unknown.

    ``displaces`` is that of `ReplicationLink.connect`.
    """
    connecting = ReplicationLink.connect(
        primary.dsn, application_name=SESSION, connect_timeout_s=_TIMEOUT_S, displaces=displaces
    )
    async with await connecting as link:
        # The beacon is read first: the chain then has every succession that the beacon's epoch has stored.
        leader, is_certain = await find_leader(stores, keyring)
        if not is_certain:
            raise too_few_stores()
        chain, postmaster = await asyncio.gather(StoredChain(stores, keyring, clock).read(), read_postmaster(link.dsn))
        server = await ServerMarks(primary.slot).read_server(link, chain)
    if leader is None and not chain:  # the first server that is protected becomes production
        return Judgement(Standing(ProductionRole.PRODUCTION), server, chain, leader)
    log = _head_by_beacon(leader, server, postmaster)
    contested = bool(leader and postmaster and seems_elsewhere(leader, postmaster, clock.now()))
    return Judgement(standing_of(server, chain, log), server, chain, leader, contested, is_led=log.continued)


def too_few_stores() -> Unavailable:
    """Build the error for a standing that is unknown because the stores have not answered."""
    return TooFewStores()


async def find_successor(
    primary: PrimaryAddress, stores: Mapping[str, ObjectStore], keyring: Keyring, known: Chain
) -> Judgement | None:
    """Judge a server as replaced if any of these stores, or the chain that is ``known`` already, shows its successor.

    None means "unknown", never "production". Raises ThreefoldError if the server does not answer.
    """
    connecting = ReplicationLink.connect(primary.dsn, application_name=SESSION, connect_timeout_s=_TIMEOUT_S)
    async with await connecting as link:
        heard: list[Succession] = []
        pending = {asyncio.create_task(records_on(store, keyring)) for store in stores.values()}
        try:
            while True:
                chain = completed(known, heard)
                server = await ServerMarks(primary.slot).read_server(link, chain)
                standing = standing_of(server, chain, LogHead())
                is_replaced = standing.by is not None and not is_chosen(server, chain)

                # Another store may have a later record, which names this server again.
                answered: set[asyncio.Task[list[Succession]]] = set()
                if pending:
                    wait_s = _LATER_RECORD_S if is_replaced else None
                    answered, pending = await asyncio.wait(pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                if not answered:
                    return Judgement(standing, server, chain, leader=None) if is_replaced else None
                heard += [record for task in answered for record in task.result()]
        finally:
            await cancel_and_wait(*pending)


async def read_postmaster(dsn: str) -> RunningPrimary | None:
    """Ask a server for its start and its stream. Returns None if it refuses SQL to our role. Raises Unavailable."""
    try:
        try:
            return await _ask_postmaster(dsn)
        except Unavailable:  # waiting commits may have taken all connections; WAL senders have a limit of their own
            return await _ask_postmaster(make_conninfo(dsn, replication="database"))
    except BadInput:
        return None


async def keeps_marks(dsn: str) -> bool:
    """Decide whether a server is known to keep its marks. The manager of a cluster may drop unknown slots."""
    try:
        async with read_only_session(dsn, application_name=SESSION, timeout_s=_TIMEOUT_S) as session:
            (signs,) = await session.rows(SIGNS_QUERY)
    except ThreefoldError:
        return False
    return recognise(signs) is None


async def _ask_postmaster(dsn: str) -> RunningPrimary:
    """Run the query of `read_postmaster` in a session of its own."""
    async with read_only_session(dsn, application_name=SESSION, timeout_s=_TIMEOUT_S) as session:
        (row,) = await session.rows(_POSTMASTER_SQL)
    return RunningPrimary(row["started"], row["streams"])


def _head_by_beacon(leader: LeaderStatus | None, server: DescribedServer, postmaster: RunningPrimary | None) -> LogHead:
    """Describe the log as far as the beacon shows it. The log's server is known only if it is the judged one."""
    if leader is None:
        return LogHead()
    head = LogHead(
        leader.system_identifier, leader.part, leader.timeline, leader.epoch, leader.settled, life=life_of(leader)
    )
    is_led = postmaster is not None and leads_for(leader, postmaster) and leader.timeline == server.timeline
    return replace(head, server=server.id, continued=True) if is_led else head
