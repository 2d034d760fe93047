"""The event loop writes a single request on a fast disk. A thread writes larger batches, and after a slow write."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from functools import partial
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.storage.engines import open_engine, put
from tests.support.waiting import HANG_S, until
from threefold.kernel.errors import ThreefoldError, Unavailable


async def test_event_loop_writes_single_requests_unless_the_disk_is_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = await open_engine(tmp_path)
    writers: list[bool] = []
    writes_s: list[float] = []  # the journal's clock advances only by these
    real, write_s = os.fdatasync, 0.0

    def watched(fd: int) -> None:
        writers.append(threading.current_thread() is threading.main_thread())
        writes_s.append(write_s)
        real(fd)

    monkeypatch.setattr(engine.journal, "_clock", SimpleNamespace(monotonic=lambda: sum(writes_s)))
    await put(engine, "first", b"v")  # replaces the duration that the real clock measured
    monkeypatch.setattr(os, "fdatasync", watched)
    await put(engine, "alone", b"v")
    await asyncio.gather(put(engine, "one", b"v"), put(engine, "of", b"v"), put(engine, "three", b"v"))
    write_s = 2 * engine.journal.quick_s
    await put(engine, "slow", b"v")  # the first slow write cannot be predicted
    await put(engine, "wary", b"v")
    write_s = 0.0
    await put(engine, "still", b"v")
    await put(engine, "quick again", b"v")
    assert writers == [True, False, True, False, False, True]
    monkeypatch.undo()
    await engine.close()


async def test_create_nowait_calls_back_once_the_object_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = await open_engine(tmp_path)
    await put(engine, "before", b"v")
    events: list[object] = []
    real = os.fdatasync

    def watched(fd: int) -> None:
        real(fd)
        events.append("on the disk")

    monkeypatch.setattr(os, "fdatasync", watched)
    called = asyncio.Event()

    def callback(failure: ThreefoldError | None) -> None:
        events.append(failure)
        called.set()

    assert engine.create_nowait("b-b", "k", b"v", sha256(b"v").digest(), callback)
    assert events == [], "the callback must not run inside create_nowait"
    await asyncio.wait_for(called.wait(), HANG_S)
    assert events == ["on the disk", None]
    assert not engine.create_nowait("b-b", "k", b"other", sha256(b"other").digest(), callback), "the key exists"
    assert not engine.create_nowait("nowhere", "k", b"v", sha256(b"v").digest(), callback)
    monkeypatch.undo()
    await engine.close()


async def test_create_nowait_reports_a_failed_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = await open_engine(tmp_path)
    await put(engine, "before", b"v")
    results: list[ThreefoldError | None] = []

    def broken(_: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", broken)
    assert engine.create_nowait("b-b", "k", b"v", sha256(b"v").digest(), results.append)
    await until(lambda: results, "result")
    assert isinstance(results[0], Unavailable)
    assert not engine.create_nowait("b-b", "next", b"v", sha256(b"v").digest(), results.append)
    monkeypatch.undo()
    await engine.close()


async def test_creates_started_by_callbacks_do_not_recurse(tmp_path: Path) -> None:
    """Like pipelined requests of a client: each one starts when the previous one is answered."""
    engine = await open_engine(tmp_path)
    engine.journal.quick_s = 60
    count, done = 1500, asyncio.Event()

    def callback(number: int, failure: ThreefoldError | None) -> None:
        if failure is not None or number == count:
            done.set()
            return
        following = partial(callback, number + 1)
        assert engine.create_nowait("b-b", f"{number:05}", b"v", sha256(b"v").digest(), following)

    callback(0, None)
    await asyncio.wait_for(done.wait(), 120)
    listing = await engine.list("b-b", prefix="", after="", delimiter="", limit=2 * count)
    assert len(listing.objects) == count
    await engine.close()


async def test_failing_callback_does_not_block_the_others(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    results: list[ThreefoldError | None] = []

    def fails(_: ThreefoldError | None) -> None:
        raise RuntimeError("on purpose")

    for key, callback in (("one", fails), ("two", results.append)):
        assert engine.create_nowait("b-b", key, b"v", sha256(b"v").digest(), callback)
    await put(engine, "three", b"v")
    assert results == [None]
    await put(engine, "four", b"v")
    await engine.close()
