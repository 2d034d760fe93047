"""The writer of the log with real storage servers: frames where both ends speak them, otherwise HTTP."""

from __future__ import annotations

import asyncio
import signal
from contextlib import asynccontextmanager

import psutil
import pytest
from bench.tls import make_certificate

from tests.support.fault_proxy import Act, Fault, FaultProxy
from tests.support.storage.server_process import BUCKET, KEY, SECRET
from tests.support.waiting import HANG_S, next_poll, run_ready_tasks, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum.appender import Appender
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.history import encode_start
from threefold.storage.quorum.log_writer import LogWriter
from threefold.storage.quorum.object_keys import slot_key
from threefold.storage.quorum.objects import Codec, Header, ObjectKind
from threefold.storage.quorum.slot_view import Scope
from threefold.storage.stores.health import HealthBook, StoreOperation
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.s3_direct import DirectS3

NAMES = ("S1", "S2", "S3")
CLOCK = SystemClock()
CODEC = Codec(Keyring(bytes(32)), 7)


class Log:
    def __init__(self, stores):
        self.stores = stores
        scope = Scope(NAMES, CODEC, "0a" * 16, bundle_slots=1 << 20)
        first = CODEC.encode(Header(ObjectKind.START, 1, 0, scope.writer, 1), encode_start((), b""))
        self.appender = Appender(scope, first, (), Lsn(0))
        self.settled = asyncio.Event()
        self.writer = LogWriter(Driver(stores, CLOCK), self.appender, CODEC, CLOCK, lambda _: self.settled.set())

    async def commit(self, count=1):
        for _ in range(count):
            self.settled.clear()
            self.writer.offer(b"slot %d" % (self.appender.settled_slot + 1))
            await self.settled.wait()

    async def use_frames(self):
        while len(self.appender.third.capable) < 3:
            await self.commit()
            await next_poll(0.02)
        await self.idle()

    async def idle(self):
        while not self.appender.idle:
            await next_poll(0.01)

    async def assert_three_copies(self):
        await self.idle()
        for store in self.stores.values():
            for slot in range(1, self.appender.settled_slot + 1):
                assert CODEC.open(await store.read(slot_key(1, slot))).payload == b"slot %d" % slot


@asynccontextmanager
async def _log(endpoints, **options):
    health, stores = HealthBook(NAMES), {}
    for name, endpoint in zip(NAMES, endpoints, strict=True):
        config = StoreConfig(
            name=name,
            url=f"s3://{BUCKET}/{name}",
            endpoint=endpoint,
            access_key_id=KEY,
            secret_access_key=SECRET,
            **options,
        )
        stores[name] = ObservedStore(open_store(config), CLOCK, health)
    log = Log(stores)
    try:
        async with asyncio.timeout(HANG_S):
            yield log
    finally:
        await log.writer.close()
        for store in stores.values():
            await store.close()


@pytest.mark.parametrize("secure", [False, True])
async def test_entries_need_no_http_request_and_are_counted(launch, tmp_path, monkeypatch, secure):
    tls = make_certificate(tmp_path / "tls")
    server = launch(tls_cert=str(tls.certificate), tls_key=str(tls.key)) if secure else launch()
    async with _log([server.endpoint] * 3, ca_file=tls.authority if secure else None) as log:
        await log.use_frames()
        monkeypatch.delattr(DirectS3, "signed_head")
        await log.commit(60)
        await log.assert_three_copies()
        for store in log.stores.values():
            (creates,) = (each for each in store.traffic() if each.operation is StoreOperation.CREATE)
            assert creates.requests == log.appender.settled_slot


async def test_a_seal_fences_the_writer(launch):
    async with _log([launch().endpoint] * 3) as log:
        await log.use_frames()
        await log.commit(30)
        slot = log.appender.settled_slot + 1
        for name in ("S2", "S3"):
            await log.stores[name].create(
                slot_key(1, slot), CODEC.encode(Header(ObjectKind.SEAL, 1, slot, "0b" * 16)).body
            )
        log.writer.offer(b"too late")
        await until(lambda: log.writer.fenced.is_set() or log.appender.settled_slot == slot, "outcome of the entry")
        assert log.appender.settled_slot == slot - 1, "a sealed slot is settled"


async def _until_stopped(*servers):
    await until(lambda: all(psutil.Process(each.process.pid).status() == "stopped" for each in servers), "stop")


async def test_one_stopped_store_delays_no_commit_and_two_confirm_none(launch):
    servers = [launch(name) for name in NAMES]
    async with _log([server.endpoint for server in servers], log_timeout=60) as log:
        await log.use_frames()
        for server in servers:
            await log.commit(20)
            server.process.send_signal(signal.SIGSTOP)
            await log.commit(20)
            server.process.send_signal(signal.SIGCONT)
        for server in servers[:2]:
            server.process.send_signal(signal.SIGSTOP)
        await _until_stopped(*servers[:2])
        key = slot_key(1, log.appender.settled_slot + 1)
        waiting = asyncio.create_task(log.commit())
        while not isinstance(await log.stores["S3"].read(key), bytes):
            await next_poll(0.01)
        await log.stores["S3"].read(key)  # its acknowledgement arrives before this response
        await run_ready_tasks()
        assert not waiting.done(), "one store has settled the entry"
        for server in servers[:2]:
            server.process.send_signal(signal.SIGCONT)
        await waiting
        await log.assert_three_copies()


@pytest.mark.parametrize("fault", ["cut", "silence"])
async def test_an_unanswered_frame_is_unknown_and_the_stream_connects_again(launch, fault):
    server = launch()
    with FaultProxy(server.port, raw=True) as proxy:
        async with _log([f"http://127.0.0.1:{proxy.port}"] * 3, log_timeout=1) as log:
            await log.use_frames()
            server.process.send_signal(signal.SIGSTOP)
            await _until_stopped(server)
            waiting = asyncio.create_task(log.commit())
            await run_ready_tasks()
            if fault == "cut":
                proxy.do(Fault.CUT)
            while log.appender.third.capable:
                await next_poll(0.01)
            assert all(queue.failures for queue in log.appender.queues.values())
            assert not waiting.done()
            proxy.heal()
            server.process.send_signal(signal.SIGCONT)
            await waiting
            await log.use_frames()
            await log.assert_three_copies()


@pytest.mark.parametrize("upgrade", [Act(Fault.ANSWER, status=501), Act(Fault.NONE)], ids=["refused", "swallowed"])
async def test_http_stays_behind_a_proxy_that_passes_no_frames(launch, upgrade):
    with FaultProxy(launch().port) as proxy:
        proxy.selector = lambda head: upgrade if "upgrade" in head else Act(Fault.NONE)
        async with _log([f"http://127.0.0.1:{proxy.port}"] * 3, log_timeout=60) as log:
            await log.commit(30)
            await log.assert_three_copies()
            assert any("upgrade" in head for head in proxy.heads)
            assert sum(head.startswith("PUT") for head in proxy.heads) == 90


async def test_a_store_that_announces_no_frames_is_never_asked_for_them():
    with FaultProxy() as other_server:
        other_server.do(Fault.ANSWER, status=200)
        async with _log([f"http://127.0.0.1:{other_server.port}"] * 3) as log:
            await log.commit(20)
        assert {head.split()[0] for head in other_server.heads} == {"PUT"}
