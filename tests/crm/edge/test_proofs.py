"""A proof is valid for one request. That request may be retried when the database's response was lost.

Sessions and SQL statements are real. The test connection can withhold the response to one statement after the server
has committed it.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import psycopg
import pytest
import pytest_asyncio
from psycopg.conninfo import make_conninfo
from psycopg.rows import dict_row

from tests.support.crm.edge_client import Client
from tests.support.crm.edge_server import Crm, edge_crm
from tests.support.postgres.pair import pair
from tests.support.waiting import HANG_S, forever, processor_budget, run_ready_tasks, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold_crm.edge import authentication, dpop
from threefold_crm.edge.authentication import Authenticator
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.edge.dpop import Proof
from threefold_crm.edge.edge_components import Edge
from threefold_crm.edge.edge_errors import BadProof
from threefold_crm.edge.headers import PublicOrigin
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import crm_set, migrate

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def crm() -> AsyncIterator[Crm]:
    async with edge_crm() as server:
        yield server


class FaultyConnections:
    """Connections of one edge. ``fault``: `lose` or `hold` the response to the next statement that spends a proof."""

    def __init__(self, crm: Crm, options: str = "") -> None:
        self._dsn = make_conninfo(crm.cluster.dsn(), options=options)
        self.fault = ""
        self.refuses = False
        self.refusals = 0
        self.pids: list[int] = []
        self.committed = asyncio.Event()

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """Suspend the backend process of the newest connection."""
        pid = self.pids[-1]
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    async def connect(self) -> Any:
        connections = self
        if self.refuses:
            self.refusals += 1
            raise psycopg.OperationalError("connection refused")

        class Connection(psycopg.AsyncConnection[Any]):
            async def execute(self, query: Any, *args: Any, **more: Any) -> Any:
                cursor = await super().execute(query, *args, **more)
                if "INTO edge.proofs" in query and (fault := connections.fault):
                    connections.fault = ""
                    connections.committed.set()
                    if fault == "hold":
                        await forever()
                    await self.close()
                    raise psycopg.OperationalError("the connection is lost")
                return cursor

        connection = await Connection.connect(self._dsn, autocommit=True, row_factory=dict_row)
        self.pids.append(connection.info.backend_pid)
        return connection


@asynccontextmanager
async def authenticator(connections: FaultyConnections) -> AsyncIterator[Authenticator]:
    edge = Authenticator(connections.connect, SystemClock(), timedelta(days=3))
    running = asyncio.create_task(edge.run())
    try:
        yield edge
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


def proof_of(client: Client) -> Proof:
    address = f"{client.origin}/t/me"
    return dpop.check(client.key.proof("GET", address), method="GET", address=address, now=datetime.now(UTC))


async def until_recorded(crm: Crm, proof: Proof) -> None:
    await until(lambda: crm.cluster.sql("SELECT FROM edge.proofs WHERE id = %s", (proof.spent_id,)), "recorded proof")


async def hanging_request(edge: Authenticator, client: Client) -> tuple[asyncio.Task[None], asyncio.Task[Any]]:
    """Starts a request. Returns it and its query, which has been sent."""
    request = asyncio.create_task(edge.spend(proof_of(client)))
    await run_ready_tasks()
    assert edge._query is not None
    return request, edge._query


async def authenticate(edge: Authenticator, client: Client | None, proof: Proof) -> None:
    if client is None:
        await edge.spend(proof)
    else:
        assert client.token
        assert (await edge.admit(client.token, proof)).email == "ada@example.com"


@pytest.mark.parametrize("signed_in", [True, False])
@pytest.mark.parametrize("fault", ["lose", "hold"])
async def test_retry_after_a_lost_response_is_not_a_replay(crm: Crm, fault: str, signed_in: bool) -> None:
    admin = await crm.administrator()
    client, proof, connections = admin if signed_in else None, proof_of(admin), FaultyConnections(crm)
    async with authenticator(connections) as edge, authenticator(FaultyConnections(crm)) as other_server:
        await authenticate(edge, client, proof_of(admin))  # opens the connection
        connections.fault = fault
        request = asyncio.create_task(authenticate(edge, client, proof))
        await asyncio.wait_for(connections.committed.wait(), HANG_S)
        edge.reconnect()
        await asyncio.wait_for(request, HANG_S)
        for authenticator_ in (edge, other_server):
            with pytest.raises(BadProof, match="used before"):
                await authenticate(authenticator_, client, proof)
    async with authenticator(FaultyConnections(crm)) as started_again:
        with pytest.raises(BadProof, match="used before"):
            await authenticate(started_again, client, proof)


async def test_replay_during_a_lost_response_is_refused(crm: Crm) -> None:
    """The replay arrives between the two attempts. If the replay was first, the owner's request is refused."""
    admin = await crm.administrator()
    proof, connections, stolen = proof_of(admin), FaultyConnections(crm), proof_of(admin)
    async with authenticator(connections) as edge, authenticator(FaultyConnections(crm)) as other_server:
        connections.fault = "hold"
        request = asyncio.create_task(edge.spend(proof))
        await asyncio.wait_for(connections.committed.wait(), HANG_S)
        with pytest.raises(BadProof, match="used before"):
            await other_server.spend(proof)
        edge.reconnect()
        await asyncio.wait_for(request, HANG_S)

        await other_server.spend(stolen)
        connections.fault, connections.committed = "lose", asyncio.Event()
        with pytest.raises(BadProof, match="used before"):
            await edge.spend(stolen)
        assert connections.committed.is_set()


async def test_requests_during_a_failover_are_authenticated_at_the_standby(crm: Crm) -> None:
    """Also in the first second, before the failure is detected: a read request gets no error."""
    client = crm.client()
    async with pair() as databases:
        with psycopg.connect(databases.primary.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())
        async with Database(databases.dsn(), SystemClock()) as database:
            edge = Edge(database, SystemClock(), PublicOrigin(client.origin, "localhost:8000", "localhost"))
            async with edge.running():
                await database.watch.check()
                await edge.admission.spend(before := proof_of(client))
                await databases.caught_up()
                databases.primary.server.kill()
                began = time.monotonic()
                while time.monotonic() - began < 2:
                    await edge.admission.spend(during := proof_of(client))
                    for known in (before, during):
                        with pytest.raises(BadProof, match="used before"):
                            await edge.admission.spend(known)
                await databases.promote()
                await edge.admission.spend(proof_of(client))
                spent = {row[0] for row in await databases.standby.sql("SELECT id FROM edge.proofs")}
                assert {before.spent_id, during.spent_id} <= spent


@pytest.mark.parametrize("noticed", [True, False], ids=["the watch reports it", "the connection breaks"])
async def test_proofs_lost_in_a_failover_are_recorded_again_before_any_request(crm: Crm, noticed: bool) -> None:
    """Proofs do not wait for two stores, so the newest ones may be missing in the new primary."""
    admin, connections = await crm.administrator(), FaultyConnections(crm)
    async with authenticator(connections) as edge, authenticator(FaultyConnections(crm)) as other_server:
        await edge.spend(proof := proof_of(admin))
        await crm.cluster.sql("DELETE FROM edge.proofs")
        if noticed:
            edge.reconnect()
            await until_recorded(crm, proof)
        else:
            connections.fault = "lose"
            await edge.spend(proof_of(admin))
        with pytest.raises(BadProof, match="used before"):
            await other_server.spend(proof)


async def test_hanging_server_is_abandoned_after_a_failover(crm: Crm) -> None:
    """After one cancellation, psycopg would send it a cancel request and wait for ten seconds."""
    admin, connections = await crm.administrator(), FaultyConnections(crm)
    async with authenticator(connections) as edge:
        await edge.spend(proof_of(admin))
        with connections.hanging():
            request, query = await hanging_request(edge, admin)
            edge.reconnect()
            await request
            assert query.cancelling() > 1


async def test_hanging_server_times_out_and_does_not_delay_shutdown(crm: Crm) -> None:
    admin, connections = await crm.administrator(), FaultyConnections(crm)
    async with authenticator(connections) as edge:
        await edge.spend(proof_of(admin))
        short = patch.object(authentication, "_TIMEOUT_SECONDS", 0.3)
        with connections.hanging(), short, pytest.raises(Unavailable, match="does not answer"):
            await edge.spend(proof_of(admin))
    with ExitStack() as resumed_later:
        async with authenticator(connections) as edge:
            await edge.spend(proof_of(admin))
            resumed_later.enter_context(connections.hanging())
            request, query = await hanging_request(edge, admin)
        assert query.cancelling() > 1
    with pytest.raises(Unavailable, match="stopping"):
        await request


async def test_lost_proofs_are_recorded_again_without_requests_once_the_server_returns(crm: Crm) -> None:
    admin, connections = await crm.administrator(), FaultyConnections(crm)
    async with authenticator(connections) as edge:
        await edge.spend(proof := proof_of(admin))
        await crm.cluster.sql("DELETE FROM edge.proofs")
        connections.refuses = True
        with patch.object(authentication, "_MAX_OUTAGE_SECONDS", -1):  # each round gives up after one attempt
            edge.reconnect()
            await until(lambda: connections.refusals > 1, "second round")
        connections.refuses = False
        await until_recorded(crm, proof)


async def test_fifty_thousand_recent_proofs_do_not_delay_requests(crm: Crm) -> None:
    """The last two minutes of a busy hour: they are recorded again in batches, and no request searches them all."""
    admin, connections = await crm.administrator(), FaultyConnections(crm)
    async with authenticator(connections) as edge:
        template = proof_of(admin)
        edge._ledger.remember(replace(template, spent_id=uuid4()) for _ in range(50_000))
        await crm.cluster.sql("DELETE FROM edge.proofs")
        edge.reconnect()
        await edge.spend(proof_of(admin))
        assert (await crm.cluster.sql("SELECT count(*) FROM edge.proofs"))[0][0] == 50_001
        with processor_budget(15):  # a search of all proofs for each request would exceed it
            for _ in range(100):
                await edge.spend(proof_of(admin))


async def test_one_connection_to_a_standby_serves_all_signed_in_requests(crm: Crm) -> None:
    """A standby is read-only, so the time of a session's last request is not updated there."""
    admin, connections = await crm.administrator(), FaultyConnections(crm, "-c default_transaction_read_only=on")
    await crm.cluster.sql("UPDATE edge.sessions SET seen_at = now() - interval '1 hour'")
    async with authenticator(connections) as edge:
        for _ in range(20):
            await authenticate(edge, admin, proof := proof_of(admin))
        with pytest.raises(BadProof, match="used before"):
            await authenticate(edge, admin, proof)
    assert len(connections.pids) == 1


async def test_later_requests_in_an_outage_fail_immediately(crm: Crm) -> None:
    admin, connections = await crm.administrator(), FaultyConnections(crm)
    async with authenticator(connections) as edge:
        await edge.spend(proof_of(admin))
        connections.refuses = True
        with (
            patch.object(authentication, "_MAX_OUTAGE_SECONDS", 0.5),
            patch.object(edge._clock, "sleep", wraps=edge._clock.sleep) as pause,
        ):
            for fault in ("lose", "", "", ""):
                connections.fault = fault
                pause.reset_mock()
                with pytest.raises(Unavailable, match="does not answer"):
                    await edge.spend(proof_of(admin))
                assert pause.called == bool(fault), "only the first request retries"
        connections.refuses = False
        await edge.spend(proof_of(admin))
        connections.fault = "lose"
        await edge.spend(proof_of(admin))


async def test_two_edges_with_the_same_replays_do_not_deadlock(crm: Crm) -> None:
    admin = await crm.administrator()
    proofs = [proof_of(admin) for _ in range(40)]

    async def refused(edge: Authenticator, ordered_proofs: Sequence[Proof]) -> None:
        results = await asyncio.gather(*map(edge.spend, ordered_proofs), return_exceptions=True)
        assert all(isinstance(each, BadProof) for each in results), results

    async with authenticator(FaultyConnections(crm)) as one, authenticator(FaultyConnections(crm)) as two:
        await asyncio.gather(*map(one.spend, proofs))
        for _ in range(20):
            await asyncio.gather(refused(one, proofs), refused(two, proofs[::-1]))


async def test_outdated_schema_is_reported(crm: Crm) -> None:
    admin = await crm.administrator()
    await crm.cluster.sql("ALTER TABLE edge.proofs RENAME COLUMN request TO later")
    try:
        async with authenticator(FaultyConnections(crm)) as edge:
            with pytest.raises(Unavailable, match="earlier version"):
                await edge.spend(proof_of(admin))
    finally:
        await crm.cluster.sql("ALTER TABLE edge.proofs RENAME COLUMN later TO request")
