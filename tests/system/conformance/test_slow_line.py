"""Every HTTP transport on a real slow line: a request that makes progress is not late, and a dead store is noticed."""

from __future__ import annotations

import asyncio
import os
import subprocess
import uuid
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any

import psutil
import pytest

from tests.support.line import Line
from tests.support.storage.store_servers import Server
from tests.support.waiting import HANG_S, Polls, until
from threefold.kernel.clock import SystemClock
from threefold.kernel.protocols import frames
from threefold.storage.stores import remote, time_limits
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import CreateResult, ObjectStore, StreamListener, Unknown, create_stream

Open = Callable[..., ObjectStore]

_SMALL = 100_000  # larger creates are bulk transfers in these tests
_OBSTORE = {"headers": {"x-test": "1"}}  # direct connections send no extra headers
_SHORT = {"log_timeout": 1.5, "bulk_timeout": 1.6}


@pytest.fixture
async def opened(own: Server, line: Line, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Open]:
    """Opens a client of one store at the other end of the line."""
    monkeypatch.setattr(remote, "SMALL", _SMALL)
    endpoint = line.through(own.config.endpoint or "")
    config = replace(own.config, url=f"{own.config.url}/{uuid.uuid4().hex}", endpoint=endpoint)
    stores: list[ObjectStore] = []

    def open_one(**changes: Any) -> ObjectStore:
        stores.append(open_store(replace(config, **changes)))
        return stores[-1]

    yield open_one
    for store in stores:
        await store.close()


def _uploads(opened: Open, size: int, **limits: float) -> asyncio.Future[Any]:
    """Starts a create on each transport but the frames: the pool, s3_bulk, s3_lock, and obstore."""
    direct, library = opened(**limits), opened(**limits, **_OBSTORE)
    return asyncio.gather(
        direct.create("log/1", bytes(_SMALL)),
        direct.create("packs/1", bytes(size)),
        direct.create_locked("packs/2", bytes(size), datetime.now(UTC) + timedelta(seconds=HANG_S * 10)),
        library.create("packs/3", bytes(size)),
    )


def _unsent_bytes(line: Line) -> int:
    """Returns the bytes that the kernel still has to send over the line, also for closed sockets."""
    listed = subprocess.run(["ss", "-Htn", "dst", line.address], capture_output=True, text=True, check=True)
    return sum(int(row.split()[2]) for row in listed.stdout.splitlines())


async def test_uploads_outlast_their_time_limits(opened: Open, line: Line) -> None:
    line.up.shape(1, queue_s=0.1, loss=0.01)
    assert await _uploads(opened, 140_000, **_SHORT) == [CreateResult.CREATED] * 4


async def test_downloads_outlast_their_time_limits(opened: Open, line: Line) -> None:
    bodies = {"log/1": os.urandom(_SMALL), "packs/1": os.urandom(200_000), "beacons/1": os.urandom(200_000)}
    store = opened(**_SHORT)
    for key, body in bodies.items():
        assert await opened().create(key, body) is CreateResult.CREATED
    await store.read("format")  # from now on, beacons are read over direct connections
    line.down.shape(1, queue_s=0.1, loss=0.01)
    assert await asyncio.gather(*map(store.read, bodies)) == list(bodies.values())


async def test_frames_outlast_their_time_limit(opened: Open, line: Line) -> None:
    store, answers = opened(**_SHORT), dict[int, object]()
    assert await store.create("log/first", b"x") is CreateResult.CREATED  # the response announces the frames
    stream = create_stream(store, StreamListener("log", lambda new, _: answers.update(new), lambda _: None))
    assert stream is not None
    body = bytes(min(frames.BODY_BYTES_MAX, 60_000))

    def add(token: int) -> bool:
        return stream.add(token, f"log/{token}", body, sha256(body).digest(), SystemClock().monotonic())

    await until(lambda: add(0), "open stream")
    line.up.shape(0.8, queue_s=0.05)
    assert all(add(token) for token in range(1, 6))
    stream.flush()
    await until(lambda: len(answers) == 6, "answers")
    stream.close()
    assert set(answers.values()) == {CreateResult.CREATED}


async def test_uploads_to_a_lost_machine_end_and_leave_nothing_to_send(opened: Open, line: Line, own: Server) -> None:
    line.up.shape(1, queue_s=0.1)
    uploads = _uploads(opened, 4 << 20, **_SHORT)
    await until(lambda: line.up.sent_bytes() > 60_000, "first bytes")
    line.set_silent(own.port)
    assert await uploads == [Unknown("own did not answer in time")] * 4
    await until(lambda: _unsent_bytes(line) < 5000, "empty buffers")


async def test_cancelled_uploads_stop_sending(opened: Open, line: Line) -> None:
    line.up.shape(4, queue_s=0.1)
    uploads = _uploads(opened, 4 << 20)
    await until(lambda: line.up.sent_bytes() > 700_000, "first bytes")
    uploads.cancel()
    await asyncio.gather(uploads, return_exceptions=True)
    line.up.shape(0.01)  # too slow to send the rest
    async for _ in Polls("empty buffers"):
        if _unsent_bytes(line) < _SMALL:  # a small create goes on, so that its connection can be reused
            break


@pytest.mark.parametrize("client", [{}, _OBSTORE], ids=["direct", "obstore"])
async def test_a_large_object_that_exists_is_not_sent_again(opened: Open, line: Line, client: dict[str, Any]) -> None:
    body = bytes(8 << 20)
    assert await opened().create("packs/1", body) is CreateResult.CREATED
    before = line.up.sent_bytes()
    line.up.shape(8, queue_s=0.05)
    assert await opened(**client).create("packs/1", body) is CreateResult.EXISTS
    assert line.up.sent_bytes() - before < len(body) / 4


@pytest.mark.slow
async def test_a_stopped_server_is_noticed_while_its_kernel_still_acknowledges(
    opened: Open, line: Line, own: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("WATCH_AFTER_S", "REQUEST_INTERVAL_S", "SILENCE_MAX_S"):
        monkeypatch.setattr(time_limits, name, getattr(time_limits, name) / 10)
    assert own.process is not None
    line.up.shape(0.2, queue_s=0.1)
    process = psutil.Process(own.process.pid)
    process.suspend()
    try:
        answers = await _uploads(opened, 4 << 20, log_timeout=0.5, bulk_timeout=3600)
    finally:
        process.resume()
    assert answers == [Unknown("own did not answer in time")] * 4
