"""The connection to an SFTP store: shared, slow, silent, and opened again."""

from __future__ import annotations

import asyncio
import os
import signal

import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from tests.support.line import missing_requirement, office_line
from tests.support.storage.sftp_filter import SERVER
from tests.support.waiting import Polls, outlast, until
from threefold.storage.line.carrier import Rules, Urgency
from threefold.storage.line.sharing import background_rules, the_line
from threefold.storage.stores.connection_observer import CONNECTIONS
from threefold.storage.stores.fan_out import answers_before_deadline
from threefold.storage.stores.sftp import ssh_connection
from threefold.storage.stores.store import ABSENT, CreateResult, ObjectStore, Unknown

_SILENT = Unknown("S1 did not answer in time")
_LARGE = os.urandom(600_000)


async def _answering(store: ObjectStore) -> None:
    async for _ in Polls("an answer"):
        if await store.read("packs/none") is ABSENT:
            return


async def _in_background(store: ObjectStore, key: str) -> CreateResult | Unknown:
    async with the_line().turn(store, len(_LARGE)):
        return await store.create(key, _LARGE)


@pytest.mark.parametrize("sessions", [1, 10])
async def test_many_stores_share_one_connection(sessions, start, connect) -> None:
    server = start(settings=f"MaxSessions {sessions}")
    stores = [connect(server.marked()) for _ in range(12)]
    creates = [store.create(f"packs/{len(body)}", body) for store in stores for body in (b"x", _LARGE)]
    assert set(await asyncio.gather(*creates)) == {CreateResult.CREATED}
    await stores[0].close()
    assert await stores[1].read("packs/1") == b"x"
    assert server.log.count("Accepted") == 1


async def test_an_idle_connection_is_closed_and_opened_again(server, store, folder, monkeypatch) -> None:
    monkeypatch.setattr(ssh_connection, "IDLE_S", 0.1)
    assert await store.create("log/1", b"x") is CreateResult.CREATED
    await until(lambda: len(server.processes()) == 1, "the end of the session")
    assert await store.create("log/2", b"x") is CreateResult.CREATED


async def test_a_cancelled_request_leaves_no_open_file(server, store, folder) -> None:
    await store.create("packs/1", _LARGE)
    for step, request in (("open .*packs/1", store.read("packs/1")), ("open .*/wal$", store.create("wal/1", _LARGE))):
        server.fault(step, "hang")
        task = asyncio.create_task(request)
        await until(lambda step=step: server.requests(step), step)
        task.cancel()
        server.fault("")
    await store.list("packs")
    for file in (".*packs/1", r".*\.tmp"):
        assert len(server.requests(f"close {file}")) == len(server.requests(f"open {file}"))
    assert not list(folder.rglob(".tmp*"))


@pytest.mark.slow
async def test_a_busy_large_transfer_is_not_late_and_delays_no_small_create(server, connect) -> None:
    store = connect(server.config, log_timeout=2)
    await _answering(store)
    server.fault("fsync .*/packs$", "hang")
    large = asyncio.create_task(store.create("packs/1", _LARGE))
    await until(lambda: server.requests("fsync .*/packs$"), "the sync")
    assert await store.create("log/1", b"x") is CreateResult.CREATED
    await outlast(3.5)
    server.fault("")
    assert await large is CreateResult.CREATED


async def test_a_stopped_server_is_noticed_long_before_the_limit_of_a_transfer(start, connect) -> None:
    server = start()
    store = connect(server.config, log_timeout=0.5, bulk_timeout=3600)
    await _answering(store)
    server.signal(signal.SIGSTOP)
    assert await store.create("packs/1", _LARGE) == _SILENT
    assert await store.read("format") == _SILENT  # its kernel accepts the new connection
    server.signal(signal.SIGCONT)
    await _answering(store)


async def test_a_broken_line_gives_unknown_and_few_attempts(openssh, connect) -> None:
    with FaultProxy(openssh.port, raw=True) as proxy:
        store = connect(openssh.via(openssh.marked(), port=proxy.port), log_timeout=0.5)
        await _answering(store)
        proxy.do(Fault.BLACK_HOLE)
        assert await store.read("format") == _SILENT
        proxy.do(Fault.CUT)
        for _ in range(200):
            assert isinstance(await store.create("log/1", b"x"), Unknown)
        assert proxy.requests < 20
        proxy.heal()
        await _answering(store)


async def test_a_paused_background_upload_slows_down_nothing_else(start, connect) -> None:
    server = start()
    store = connect(server.config)
    with background_rules(Rules(store_rate=1)):
        slow = asyncio.create_task(_in_background(store, "packs/1"))
    await until(lambda: any(each.delivered for each in the_line().route(store).running), "the upload")
    assert await store.create("log/1", _LARGE) is CreateResult.CREATED
    assert not slow.done()
    slow.cancel()
    others = [connect(server.marked()) for _ in range(4)]
    assert set(await asyncio.gather(*(_in_background(each, "packs/1") for each in others))) == {CreateResult.CREATED}
    assert server.log.count("Accepted") == 2


async def test_the_progress_of_transfers_on_the_shared_connection_is_known(openssh, connect) -> None:
    store = connect(openssh.marked())
    async with the_line().turn(store, len(_LARGE), lambda: Urgency.AWAITED) as transfer:
        assert await store.create("packs/1", _LARGE) is CreateResult.CREATED
    assert transfer.delivered > 0
    assert the_line().route(store).is_receiving(transfer.moved_at, awaited=True)
    assert await store.read("packs/1") == _LARGE
    assert CONNECTIONS.is_downloading()


@pytest.mark.slow
async def test_a_slow_login_does_not_count_towards_a_short_deadline(start, connect) -> None:
    store = connect(start(filtered=True, settings=f"ForceCommand sleep 4; {SERVER}").config)
    assert await answers_before_deadline({"S1": store}, lambda each: each.read("format"), 2) == {"S1": ABSENT}


async def test_a_background_upload_needs_no_second_connection(openssh, connect) -> None:
    with FaultProxy(openssh.port, raw=True) as proxy:
        store = connect(openssh.via(openssh.marked(), port=proxy.port))
        await _answering(store)
        proxy._loop.call_soon_threadsafe(proxy._server.close)
        await until(lambda: not proxy._server.is_serving(), "the end of new connections")
        assert await _in_background(store, "packs/1") is CreateResult.CREATED


@pytest.mark.slow
@pytest.mark.parametrize(("mbit", "queue_s", "loss"), [(2, 5, 0), (2, 0.1, 0.02), (0.06, 2, 0)])
async def test_transfers_on_a_slow_line_are_sent_once_and_let_small_ones_pass(mbit, queue_s, loss, openssh, connect):
    if why := missing_requirement():
        pytest.skip(why)
    body = os.urandom(int(mbit * 1e6))  # eight seconds
    with office_line() as line:
        store = connect(openssh.via(openssh.marked(), host=line.address), log_timeout=2)
        await _answering(store)
        line.up.shape(mbit, queue_s=queue_s, loss=loss)
        line.down.shape(mbit, queue_s=queue_s, loss=loss)
        upload = asyncio.create_task(store.create("packs/1", body))
        await until(lambda: line.up.sent_bytes() > len(body) / 4, "a part of the upload")
        assert await store.create("log/1", b"x") is CreateResult.CREATED
        assert len(body) < len(_LARGE) or not upload.done()
        assert await upload is CreateResult.CREATED
        assert line.up.sent_bytes() < 1.15 * len(body) + 30_000
        assert await store.read("packs/1") == body
        line.set_silent(openssh.port)
        assert await store.read("packs/1") == _SILENT
