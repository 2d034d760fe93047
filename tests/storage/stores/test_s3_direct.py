"""Small requests over our own connections: each response is assigned to its own request, or discarded."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from tests.support.waiting import HANG_S, delay, forever, next_poll, outlast, until
from threefold.kernel.clock import SystemClock
from threefold.storage.stores import http_pool
from threefold.storage.stores.clients import connection_pool
from threefold.storage.stores.failures import RequestFailure
from threefold.storage.stores.http_pool import MAX_CONNECTING, MAX_OPEN
from threefold.storage.stores.s3_direct import DirectS3

_CREATED = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"
_EXISTS = b"HTTP/1.1 412 Precondition Failed\r\ncontent-length: 0\r\n\r\n"
_TIMEOUT_S = HANG_S

Talk = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def _request(reader: asyncio.StreamReader) -> bytes:
    """Read a request with its body, and return its key."""
    head = await reader.readuntil(b"\r\n\r\n")
    length = next((line for line in head.split(b"\r\n") if line.startswith(b"content-length:")), b":0")
    await reader.readexactly(int(length.partition(b":")[2]))
    return head.split(b" ")[1].rpartition(b"/")[2]


@asynccontextmanager
async def _creates(talk: Talk) -> AsyncIterator[DirectS3]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await talk(reader, writer)
        except (ConnectionError, asyncio.IncompleteReadError):
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    creates = DirectS3(
        f"http://127.0.0.1:{port}",
        "bucket",
        region="r",
        access_key_id="id",
        secret_access_key="secret",
        pool=connection_pool(f"http://127.0.0.1:{port}", None),
        clock=SystemClock(),
    )
    try:
        yield creates
    finally:
        await creates.close()
        server.close()


async def _create_nowait(creates: DirectS3, key: str, seconds: float = _TIMEOUT_S) -> RequestFailure | None:
    """The result of `create_nowait`. Fails if no connection is idle."""
    received: asyncio.Future[RequestFailure | None] = asyncio.get_running_loop().create_future()
    assert creates.create_nowait(key, b"body", seconds, received.set_result)
    assert not received.done(), "the callback was called before create_nowait returned"
    return await asyncio.wait_for(received, 2 * _TIMEOUT_S)


async def test_create_nowait_uses_an_idle_connection() -> None:
    connections = 0

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        while True:
            writer.write(_EXISTS if await _request(reader) == b"taken" else _CREATED)

    async with _creates(talk) as creates:
        assert not creates.create_nowait("first", b"", _TIMEOUT_S, lambda _: None), "there is no connection yet"
        assert await creates.create("first", b"body", _TIMEOUT_S) is None
        assert await _create_nowait(creates, "second") is None
        failure = await _create_nowait(creates, "taken")
        assert failure is not None
        assert failure.exists
        assert await creates.create("third", b"body", _TIMEOUT_S) is None
    assert connections == 1


async def test_a_callback_may_start_the_next_create_on_the_same_connection() -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            writer.write(_EXISTS if await _request(reader) == b"taken" else _CREATED)

    async with _creates(talk) as creates:
        await creates.create("first", b"body", _TIMEOUT_S)
        received: list[RequestFailure | None] = []
        finished = asyncio.Event()

        def next_create(outcome: RequestFailure | None) -> None:
            received.append(outcome)
            assert creates.create_nowait("taken", b"body", _TIMEOUT_S, finish)

        def finish(outcome: RequestFailure | None) -> None:
            received.append(outcome)
            finished.set()

        assert creates.create_nowait("free", b"body", _TIMEOUT_S, next_create)
        await asyncio.wait_for(finished.wait(), _TIMEOUT_S)
        assert received[0] is None
        assert received[1] is not None
        assert received[1].exists


async def test_after_a_timeout_idle_connections_are_not_reused() -> None:
    """After a network failure, existing connections are dead, and only new ones reach the store."""
    connections = 0
    cut = asyncio.Event()

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        is_new = connections > 3
        while True:
            await _request(reader)
            if is_new or not cut.is_set():
                writer.write(_CREATED)

    async with _creates(talk) as creates:
        three = await asyncio.gather(*(creates.create(str(n), b"body", _TIMEOUT_S) for n in range(3)))
        assert three == [None] * 3
        cut.set()  # the three connections no longer work
        assert await _create_nowait(creates, "lost", 0.1) is not None
        assert await creates.create("next", b"body", _TIMEOUT_S) is None
    assert connections == 4


async def test_two_responses_in_one_packet_end_the_connection() -> None:
    """A request that starts in the callback of the first response must not receive the second."""

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            key = await _request(reader)
            writer.write(_CREATED * 2 if key == b"twice" else _EXISTS)

    async with _creates(talk) as creates:
        await creates.create("taken", b"body", _TIMEOUT_S)
        started: list[bool] = []
        outcomes: list[RequestFailure | None] = []
        received = asyncio.Event()

        def next_create(outcome: RequestFailure | None) -> None:
            outcomes.append(outcome)
            started.append(creates.create_nowait("taken", b"body", _TIMEOUT_S, lambda _: None))
            received.set()

        assert creates.create_nowait("twice", b"body", _TIMEOUT_S, next_create)
        await asyncio.wait_for(received.wait(), _TIMEOUT_S)
        assert outcomes[0] is not None, "it is unknown which of the two responses was correct"
        assert started == [False], "the connection was reused with an unexpected response in it"
        failure = await creates.create("taken", b"body", _TIMEOUT_S)
        assert failure is not None
        assert failure.exists


async def test_an_unexpected_response_ends_the_connection() -> None:
    confirmed = asyncio.Event()

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        key = await _request(reader)
        writer.write(_EXISTS if key == b"taken" else _CREATED)
        if key == b"first":
            await confirmed.wait()
            writer.write(_CREATED)
        await reader.read()

    async with _creates(talk) as creates:
        assert await creates.create("first", b"body", _TIMEOUT_S) is None
        confirmed.set()
        await until(lambda: not creates.pool.has_idle(), "end of the connection")
        assert not creates.create_nowait("taken", b"body", _TIMEOUT_S, lambda _: None), (
            "the connection received an unexpected response"
        )
        failure = await creates.create("taken", b"body", _TIMEOUT_S)
        assert failure is not None
        assert failure.exists


async def test_a_late_response_is_not_assigned_to_the_next_request() -> None:
    timed_out = asyncio.Event()

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            key = await _request(reader)
            if key == b"late":
                await timed_out.wait()
                writer.write(_CREATED)
            else:
                writer.write(_EXISTS if key == b"taken" else _CREATED)

    async with _creates(talk) as creates:
        await creates.create("first", b"body", _TIMEOUT_S)
        failure = await _create_nowait(creates, "late", seconds=0.1)
        assert failure is not None
        assert not failure.exists
        assert "in time" in failure.reason
        timed_out.set()
        failure = await creates.create("taken", b"body", _TIMEOUT_S)
        assert failure is not None
        assert failure.exists


async def test_a_broken_connection_fails_the_request() -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await _request(reader) != b"break":
            writer.write(_CREATED)
        writer.write(_CREATED[:20])

    async with _creates(talk) as creates:
        await creates.create("first", b"body", _TIMEOUT_S)
        failure = await _create_nowait(creates, "break")
        assert failure is not None
        assert not failure.exists
        assert not failure.absent


async def test_a_cancelled_request_keeps_its_connection_and_its_response_is_discarded() -> None:
    connections = 0
    arrived, go = asyncio.Event(), asyncio.Event()

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        while True:
            if (key := await _request(reader)) == b"late":
                arrived.set()
                await go.wait()
            writer.write(_EXISTS if key == b"taken" else _CREATED)

    async with _creates(talk) as creates:
        request = asyncio.create_task(creates.create("late", b"body", _TIMEOUT_S))
        await arrived.wait()
        request.cancel()
        await asyncio.gather(request, return_exceptions=True)
        assert not creates.pool.has_idle()
        go.set()
        async with asyncio.timeout(_TIMEOUT_S):
            while not creates.pool.has_idle():
                await next_poll(0.01)
        assert (await creates.create("taken", b"body", _TIMEOUT_S)).exists
    assert connections == 1


async def test_bursts_use_a_limited_number_of_connections_and_get_their_own_responses() -> None:
    connections = 0

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        while True:
            key = await _request(reader)
            await delay(0.1)
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(key), key))

    async with _creates(talk) as direct:
        for _ in range(2):
            bodies = await asyncio.gather(*(direct.read(str(n), 30) for n in range(300)))
            assert bodies == [b"%d" % n for n in range(300)]
    assert MAX_CONNECTING < connections <= MAX_OPEN


async def test_at_the_limit_a_create_gets_a_connection_and_a_poll_times_out_unsent() -> None:
    keys, go = [], asyncio.Event()

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            keys.append(await _request(reader))
            if keys[-1] != b"commit":
                await go.wait()
            writer.write(_CREATED)

    async with _creates(talk) as creates:
        busy = asyncio.gather(*(creates.write("busy", b"", 30) for _ in range(2 * MAX_OPEN)))
        await asyncio.sleep(0)
        assert (await creates.write("late", b"", 0.2)).silent
        assert await creates.create("commit", b"", _TIMEOUT_S) is None
        go.set()
        assert await busy == [None] * 2 * MAX_OPEN
        assert await creates.create("last", b"", _TIMEOUT_S) is None
    assert b"late" not in keys


async def test_a_connection_that_was_idle_for_long_is_not_used(monkeypatch) -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await _request(reader)
        writer.write(_CREATED)
        await reader.read()  # as if the network had dropped the connection

    monkeypatch.setattr(http_pool, "MAX_IDLE_S", 0.05)
    async with _creates(talk) as creates:
        for key in ("first", "second"):
            assert await creates.create(key, b"", _TIMEOUT_S) is None
            await outlast(0.1)


async def test_the_connections_stay_open_for_the_other_users_of_a_pool() -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            await _request(reader)
            writer.write(_CREATED)

    async with _creates(talk) as creates:
        creates.pool.add_user("another system")
        await creates.create("first", b"", _TIMEOUT_S)
        await creates.close()
        assert creates.pool.has_idle()
        await creates.pool.remove_user("another system")
        assert not creates.pool.has_idle()


async def test_a_response_during_the_cancellation_causes_no_error() -> None:
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    arrived = asyncio.Event()
    go = asyncio.Event()

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            if await _request(reader) == b"late":
                arrived.set()
                await go.wait()
            writer.write(_CREATED)

    async with _creates(talk) as creates:
        await creates.create("first", b"body", _TIMEOUT_S)
        request = asyncio.create_task(creates.create("late", b"body", _TIMEOUT_S))
        await arrived.wait()
        go.set()
        request.cancel()
        await asyncio.gather(request, return_exceptions=True)
        await until(creates.pool.has_idle, "discarded response")
        assert await creates.create("next", b"body", _TIMEOUT_S) is None
    assert errors == []


async def test_closing_fails_the_requests_in_flight() -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            if await _request(reader) == b"late":
                await forever()
            writer.write(_CREATED)

    async with _creates(talk) as creates:
        await creates.create("first", b"body", _TIMEOUT_S)
        received: list[RequestFailure | None] = []
        assert creates.create_nowait("late", b"body", _TIMEOUT_S, received.append)
        await creates.close()
        await until(lambda: received, "failure")
        assert [failure is not None and not failure.exists for failure in received] == [True]
        assert not creates.create_nowait("next", b"body", _TIMEOUT_S, received.append), (
            "a closed client accepted a request"
        )
