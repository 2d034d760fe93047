"""The heir of a catch-up is admitted: without a free session, and after a restart on a timeline that it took over."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress

import psycopg
import pytest

from tests.support.postgres.cluster import cluster
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.leader.heir_admission import _started, current_heirs
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.storage.quorum.heirs import Heir, barring_heir
from threefold.storage.quorum.history import Span
from threefold.storage.quorum.log_walk import LogState

HEIR = Heir("b", "b", 4, ready=True, epoch=3)


@pytest.mark.parametrize(
    ("at_fence", "last_slot", "barred"),
    [
        pytest.param(16, 2, False, id="the heir has written the timeline"),
        pytest.param(16, 0, True, id="no entry follows the fence"),
        pytest.param(24, 2, True, id="the timeline is the old primary's"),
    ],
)
def test_a_restarted_server_on_the_fenced_timeline(at_fence: int, last_slot: int, barred: bool) -> None:
    end = Lsn(at_fence)
    spans = (
        Span(1, 5, 3, Lsn(8), Lsn(16)),
        Span(2, 0, 4, Lsn(16), end),
        Span(3, 0, 4, end, end),
        Span(4, last_slot, 4, end, Lsn(32)),
    )
    heirs = current_heirs(LogState(spans, 4, Lsn(32), None, (), (), heirs=(HEIR,)))
    assert (barring_heir(heirs, 4, started="restarted", timeline=4, lacks=False) is not None) is barred


async def test_the_heir_is_recognised_when_its_sessions_are_used_up() -> None:
    async with cluster(18, settings={"max_connections": "5"}) as server, AsyncExitStack() as stack:
        ((started,),) = await server.sql(f"SELECT {STARTED_SQL}")
        with suppress(psycopg.OperationalError):
            while True:
                await stack.enter_async_context(await psycopg.AsyncConnection.connect(server.dsn()))
        async with await ReplicationLink.connect(server.dsn(), application_name="threefold") as link:
            assert await _started(link, 1) == started
