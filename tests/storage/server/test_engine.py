"""The storage engine on real files: compared with a dict, durability before answers, and cleanup of leftovers."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import tempfile
import threading
from collections.abc import Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from tests.support.storage.engines import OPTIONS, contents, crash, get, open_engine, put
from tests.support.waiting import HANG_S, run_ready_tasks
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.bulk_file import BulkFile
from threefold.kernel.errors import Refused
from threefold.storage.server.http import IncomingRequest
from threefold.storage.server.journal_compaction import compact_oldest
from threefold.storage.server.s3 import Precondition, S3Error
from threefold.storage.server.s3_api import App, AppOptions
from threefold.storage.server.signature_check import AccessKeyPair, Verifier

KEYS = st.sampled_from(["a", "b", "c/d", "c/e", "ä"])
BODIES = st.one_of(st.binary(max_size=50), st.integers(0, 1000).map(lambda n: b"x" * n), st.just(b"large" * 300))


class EngineComparedWithDict(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.folder = Path(tempfile.mkdtemp())
        self.runner = asyncio.Runner()
        self.model = {}
        self.engine = self.run(open_engine(self.folder))

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return self.runner.run(coroutine)

    @rule(key=KEYS, body=BODIES)
    def put(self, key: str, body: bytes) -> None:
        self.run(put(self.engine, key, body))
        self.model[key] = body

    @rule(key=KEYS, body=BODIES)
    def create(self, key: str, body: bytes) -> None:
        if key in self.model:
            with pytest.raises(S3Error) as error:
                self.run(put(self.engine, key, body, create=True))
            assert error.value.status == 412
        else:
            self.run(put(self.engine, key, body, create=True))
            self.model[key] = body

    @rule(bodies=st.lists(BODIES, min_size=2, max_size=6))
    def race(self, bodies: list[bytes]) -> None:
        async def concurrently() -> list[Any]:
            return await asyncio.gather(
                *(put(self.engine, "race", body, create=True) for body in bodies), return_exceptions=True
            )

        answers = self.run(concurrently())
        winners = [body for body, answer in zip(bodies, answers, strict=True) if answer is None]
        if "race" in self.model:
            assert winners == []
        else:
            (self.model["race"],) = winners

    @rule(key=KEYS)
    def delete(self, key: str) -> None:
        self.run(self.engine.delete("b-b", key))
        self.model.pop(key, None)

    @rule()
    def compact(self) -> None:
        if len(self.engine.journal.files) > 1:
            self.run(compact_oldest(self.engine.journal, self.engine._catalog))

    @rule(clean=st.booleans())
    def restart(self, clean: bool) -> None:
        self.run(self.engine.close() if clean else crash(self.engine))
        self.engine = self.run(open_engine(self.folder))

    @invariant()
    def same_as_the_model(self) -> None:
        if hasattr(self, "engine"):
            assert self.run(contents(self.engine)) == self.model
            files = sum(1 for _ in (self.folder / "objects").glob("??/*"))
            assert files == sum(len(body) > OPTIONS.inline_bytes_max for body in self.model.values())
            live = sum(entry.place.record_bytes for entry in self.engine._entries())
            assert self.engine._catalog.live_bytes == live + self.engine._catalog.buckets["b-b"].place.record_bytes

    def teardown(self) -> None:
        if hasattr(self, "engine"):
            self.run(crash(self.engine))
            self.runner.close()
            shutil.rmtree(self.folder)


EngineComparedWithDict.TestCase.settings = settings(
    max_examples=12, stateful_step_count=25, deadline=None, suppress_health_check=list(HealthCheck)
)
test_engine_behaves_like_a_dict = EngineComparedWithDict.TestCase


async def test_responses_wait_until_the_state_they_report_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lost create race, a new object and a new delete are not reported while a crash could still undo them."""
    engine = await open_engine(tmp_path)
    await put(engine, "old", b"v")
    gate, real = threading.Event(), os.fdatasync

    def slow(fd: int) -> None:
        gate.wait(HANG_S)
        real(fd)

    monkeypatch.setattr(os, "fdatasync", slow)
    winner = asyncio.create_task(put(engine, "k", b"winner", create=True))
    removal = asyncio.create_task(engine.delete("b-b", "old"))
    await run_ready_tasks()
    dependents = [
        put(engine, "k", b"loser", create=True),
        get(engine, "k"),
        get(engine, "old"),
        engine.delete("b-b", "old"),
    ]
    dependents.append(engine.list("b-b", prefix="", after="", delimiter="", limit=9))
    tasks = [asyncio.create_task(dependent) for dependent in dependents]
    await run_ready_tasks()
    early = [task for task in [winner, removal, *tasks] if task.done()]
    gate.set()
    answers = await asyncio.gather(winner, removal, *tasks, return_exceptions=True)
    assert early == []
    assert answers[:2] == [None, None]
    assert [getattr(answer, "status", answer) for answer in answers[2:6]] == [412, b"winner", 404, None]
    monkeypatch.undo()
    await engine.close()


async def test_leftover_files_are_removed_at_start(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await put(engine, "large", b"v" * 5000)
    writer = engine.blobs.create()
    writer.write(b"never named")
    writer.finish()
    await crash(engine)
    (tmp_path / "journal" / "00000000000000ff.new").write_bytes(b"half a file")
    engine = await open_engine(tmp_path)
    assert len(list((tmp_path / "objects").glob("??/*"))) == 1
    assert not list((tmp_path / "journal").glob("*.new"))
    await engine.close()


async def test_large_object_is_replaced_although_the_old_file_cannot_be_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = await open_engine(tmp_path)
    await put(engine, "large", b"v" * 5000)

    async def failing(file_id: bytes) -> None:
        raise OSError(errno.EIO, file_id.hex())

    monkeypatch.setattr(engine.blobs, "remove", failing)
    await put(engine, "large", b"w" * 5000)
    assert await get(engine, "large") == b"w" * 5000
    await engine.delete("b-b", "large")
    await engine.close()
    await (await open_engine(tmp_path)).close()
    assert not list((tmp_path / "objects").glob("??/*"))


async def test_second_engine_on_a_folder_is_refused(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    with pytest.raises(Refused):
        await open_engine(tmp_path)
    await engine.close()
    await (await open_engine(tmp_path)).close()


async def test_lock_takes_effect_only_when_it_is_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A crash after the response must undo neither the extension of the lock nor the locked object."""
    engine = await open_engine(tmp_path)
    await put(engine, "k", b"v")
    lock = ("COMPLIANCE", 2**42)
    gate, real = threading.Event(), os.fdatasync

    def slow(fd: int) -> None:
        gate.wait(HANG_S)
        real(fd)

    monkeypatch.setattr(os, "fdatasync", slow)
    engine.journal.quick_s = -1.0
    new = engine.put_small(
        "b-b", "new", b"v", sha256=bytes(32), condition=Precondition(), attributes=b"", lock=("COMPLIANCE", 2**42)
    )
    first = [asyncio.create_task(engine.extend_lock("b-b", "k", lock)), asyncio.create_task(new)]
    await run_ready_tasks()
    dependents = [engine.find("b-b", "k"), engine.extend_lock("b-b", "k", ("COMPLIANCE", 2**41))]
    dependents += [act for key in ("k", "new") for act in (engine.delete("b-b", key), put(engine, key, b"w"))]
    tasks = [asyncio.create_task(dependent) for dependent in dependents]
    await run_ready_tasks()
    early = [task for task in [*first, *tasks] if task.done()]
    gate.set()
    _, _, seen, *refused = await asyncio.gather(*first, *tasks, return_exceptions=True)
    assert early == []
    assert seen.locked_until_ms == 2**42
    assert [error.status for error in refused] == [403] * 5
    monkeypatch.undo()
    await engine.close()


@pytest.mark.parametrize("change", ["replaced", "deleted"])
async def test_large_object_changed_during_a_read_is_not_reported_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    engine = await open_engine(tmp_path)
    await put(engine, "k", b"v" * 5000)
    app = App(engine, {"key": AccessKeyPair("key", "a secret of sixteen")}, SystemClock(), AppOptions())
    monkeypatch.setattr(Verifier, "verify", lambda *_: "UNSIGNED-PAYLOAD")
    real, pending = engine.blobs.run_in_thread, [True]

    async def run_in_thread(step: Any, *arguments: Any, **named: Any) -> Any:
        if step is BulkFile and pending[0]:
            pending[0] = False
            await (put(engine, "k", b"w" * 5000) if change == "replaced" else engine.delete("b-b", "k"))
        return await real(step, *arguments, **named)

    monkeypatch.setattr(engine.blobs, "run_in_thread", run_in_thread)
    caller = SimpleNamespace(secure=False, address="192.0.2.1")
    reply = await app(IncomingRequest(caller, "GET", "/b-b/k", headers={"host": "h"}))  # type: ignore[arg-type]
    if change == "deleted":
        assert reply.status == 404
    else:
        assert reply.status == 200
        assert b"".join([piece async for piece in reply.body]) == b"w" * 5000  # type: ignore[union-attr]
    await engine.close()
