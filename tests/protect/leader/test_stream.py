"""The commit path with a real primary, over TLS too: no commit waits for a later message to wake the stream."""

from __future__ import annotations

import asyncio

import psutil
import psycopg
import pytest
from bench.tls import make_certificate

from tests.support.postgres.cluster import cluster
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import HANG_S
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.postgres.replication.connection import ReplicationLink, StreamEnd
from threefold.postgres.server.process import chown_tree
from threefold.protect.leader.stream import Durability, Stream
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.log_writer import LogWriter
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope

CLOCK = SystemClock()
SIZES = [*range(0, 40_000, 500), 130_000, 10_000_000, 1]  # around a read, a TLS record, a message, and the buffer
_BACKGROUND_WRITER = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'background writer'"


async def _stream(link, max_lag):
    at = (await link.identify()).flushed
    scope = Scope(("S1", "S2", "S3"), Codec(Keyring(bytes(32)), 7), "0a" * 16)
    first = scope.codec.encode(Header(ObjectKind.START, 1, 0, scope.writer, 1, at, at), encode_start((), b""))
    driver = Driver({name: MemoryStore(name) for name in scope.stores}, CLOCK)

    def settled(lsn):
        stream.settled(lsn)

    writer = LogWriter(driver, Appender(scope, first, (), at), scope.codec, CLOCK, settled)
    stream = Stream(writer, CLOCK, Durability(max_lag))
    await link.start_streaming(slot=None, start=at, timeline=1)
    return writer, asyncio.create_task(stream.run(link))


@pytest.mark.slow
@pytest.mark.postgres15  # the wheel's PostgreSQL may lack TLS
@pytest.mark.parametrize(("sslmode", "max_lag"), [("disable", None), ("require", None), ("require", 1.0)])
async def test_commits_of_all_sizes_return_and_the_primary_shuts_down(monkeypatch, sslmode, max_lag):
    monkeypatch.setattr("threefold.postgres.liveness.TICK_S", 3600)  # a keepalive would hide a lost wake-up
    quiet = {"wal_sender_timeout": "0", "autovacuum": "off", "checkpoint_timeout": "1d"}  # as would other WAL
    async with cluster(15, settings={"synchronous_standby_names": "threefold", **quiet}) as primary:
        tls = make_certificate(primary.folder / "tls")
        chown_tree(tls.key.parent, primary.server.account)
        await primary.set(ssl_cert_file=str(tls.certificate), ssl_key_file=str(tls.key), ssl="on")
        async with await ReplicationLink.connect(primary.dsn(sslmode=sslmode), application_name="threefold") as link:
            writer, running = await _stream(link, max_lag)
            async with await psycopg.AsyncConnection.connect(primary.dsn(), autocommit=True) as client:
                ((pid,),) = await primary.sql(_BACKGROUND_WRITER)
                psutil.Process(pid).suspend()  # it logs the running transactions every 15 s
                for size in SIZES:
                    query = "SELECT pg_logical_emit_message(true, '', repeat('x', %s)) - '0/0'"
                    cursor = await asyncio.wait_for(client.execute(query, [size]), HANG_S)
                    assert writer.appender.settled > (await cursor.fetchone())[0]
            psutil.Process(pid).resume()
            await primary.server.stop()
            assert await asyncio.wait_for(running, HANG_S) == StreamEnd(None, None)
            assert writer.appender.settled == writer.appender.received
            await writer.close()
