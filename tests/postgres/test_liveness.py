"""Detection of a PostgreSQL that stops answering without closing its connections. Idle and busy servers are fine."""

import time
from collections.abc import AsyncIterator

import psycopg
import pytest

from tests.support.postgres.cluster import Cluster, cluster
from tests.support.postgres.suspended import suspended
from threefold.kernel.errors import Unavailable
from threefold.postgres import liveness
from threefold.postgres.replication.base_backup import BackupEvent
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.sql import read_only_session

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Divides the times by ten, except the limit of a login, which a busy machine would pass."""
    for name in ("TICK_S", "SILENCE_MAX_S", "_NEW_CONNECTION_AFTER_S"):
        monkeypatch.setattr(liveness, name, getattr(liveness, name) / 10)


@pytest.fixture
async def primary() -> AsyncIterator[Cluster]:
    async with cluster(15, settings={"checkpoint_timeout": "30s", "checkpoint_completion_target": "0.3"}) as primary:
        yield primary


async def test_stream_continues_while_idle_and_ends_when_the_primary_is_suspended(primary: Cluster) -> None:
    async with await ReplicationLink.connect(primary.dsn(), application_name="t") as link:
        at = await link.identify()
        await link.start_streaming(slot=None, start=at.flushed, timeline=1)
        began = time.monotonic()
        while time.monotonic() - began < 2 * liveness.SILENCE_MAX_S:
            assert isinstance(await link.receive(), list)
        with suspended(primary), pytest.raises(Unavailable, match="has not answered"):
            await _stream(link)


async def _stream(link: ReplicationLink) -> None:
    while isinstance(await link.receive(), list):
        pass


async def test_query_on_a_suspended_primary_times_out(primary: Cluster) -> None:
    async with (
        await ReplicationLink.connect(primary.dsn(), application_name="t") as link,
        read_only_session(primary.dsn()) as sql,
    ):
        sql._timeout_s = 1  # the login may take longer
        with suspended(primary):
            with pytest.raises(Unavailable, match="within 1 s"):
                await sql.rows("SELECT 1")
            with pytest.raises(Unavailable, match="has not answered"):
                await link.identify()


async def _rest(backup: AsyncIterator[BackupEvent]) -> None:
    async for _ in backup:
        pass


async def test_base_backup_waits_for_a_long_checkpoint_but_not_for_a_suspended_primary(primary: Cluster) -> None:
    async with await ReplicationLink.connect(primary.dsn(), application_name="t") as link:
        await primary.sql("CREATE TABLE t AS SELECT generate_series(1, 30000) AS x")
        began = time.monotonic()
        backup = link.base_backup(label="t", fast=False)
        await anext(backup)
        waited = time.monotonic() - began
        with suspended(primary), pytest.raises(Unavailable, match="has not answered"):
            await _rest(backup)
        assert waited > 2 * liveness.SILENCE_MAX_S, "the checkpoint was too short for this test"


async def test_a_short_connect_timeout_in_the_dsn_is_not_an_answer(primary: Cluster, monkeypatch) -> None:
    monkeypatch.setattr(liveness, "_NEW_CONNECTION_TIMEOUT_S", 2.5)  # psycopg's shortest timeout is 2 s
    async with await psycopg.AsyncConnection.connect(primary.dsn(), connect_timeout=2) as connection:
        with suspended(primary):
            assert not await liveness.answers_new_connection(connection)
