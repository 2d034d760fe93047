"""Compaction rewrites the live records of the oldest journal file and removes the file, without loss after a crash."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.engines import OPTIONS, contents, crash, fill_journal, get, journal_files, open_engine, put
from threefold.kernel.clock import SystemClock
from threefold.storage.server.engine import Engine
from threefold.storage.server.journal_compaction import compact_oldest
from threefold.storage.server.s3 import S3Error


async def test_crash_at_any_step_of_compaction_loses_nothing(tmp_path: Path) -> None:
    await fill_journal(tmp_path / "whole")
    expected = {f"k{number}": bytes([number]) * 500 for number in range(2, 30)}
    engine = await open_engine(tmp_path / "whole")
    for key in ("k0", "k1"):
        await engine.delete("b-b", key)
    await engine.close()
    steps = 0
    while True:
        folder = tmp_path / f"crash{steps}"
        shutil.copytree(tmp_path / "whole", folder)
        engine = await open_engine(folder)
        left, real = [steps], engine.journal.append

        def append(*args: Any, left: list[int] = left, real: Any = real, **kwargs: Any) -> Any:
            if left[0] == 0:
                raise asyncio.CancelledError
            left[0] -= 1
            return real(*args, **kwargs)

        engine.journal.append = append
        done = False
        try:
            await compact_oldest(engine.journal, engine._catalog)
            done = True
        except asyncio.CancelledError:
            await engine.journal.durable(engine.journal.newest_batch)
        await crash(engine)
        engine = await open_engine(folder)
        assert await contents(engine) == expected
        await engine.close()
        if done:
            break
        steps += 1
    assert steps > 5


async def test_empty_bucket_survives_removal_of_its_journal_file(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await engine.make_bucket("empty")
    for number in range(30):
        await put(engine, "k", bytes([number]) * 500)
    while len(engine.journal.files) > 1:
        await compact_oldest(engine.journal, engine._catalog)
    await engine.close()
    engine = Engine(tmp_path, SystemClock(), OPTIONS)
    assert await engine.buckets() == ["b-b", "empty"]
    await engine.close()


@pytest.mark.parametrize("large", [True, False])
async def test_object_with_a_damaged_record_is_written_again(tmp_path: Path, large: bool) -> None:
    """Compaction must not remove a file whose live objects it cannot find there: they would become 404 permanently."""
    engine = await open_engine(tmp_path)
    body = b"v" * (5000 if large else 700)
    await put(engine, "k", body)
    position = (await engine.find("b-b", "k")).place.position
    for number in range(12):
        await put(engine, f"k{number}", bytes([number]) * 500)
    (first, *_) = journal_files(tmp_path)
    data = bytearray(first.read_bytes())
    data[position + 20] ^= 1
    first.write_bytes(data)
    await compact_oldest(engine.journal, engine._catalog)
    for _ in range(2):
        assert not first.exists()
        assert await get(engine, "k") == body
        assert len(await contents(engine)) == 13
        await engine.close()
        engine = await open_engine(tmp_path)
    await engine.close()


async def test_extended_lock_survives_removal_of_its_journal_files(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    engine._tender.cancel()  # it would compact at the same time
    for key in ("small", "large"):
        await put(engine, key, b"x" * (10 if key == "small" else 1500))
        await engine.extend_lock("b-b", key, ("COMPLIANCE", 2**42))
    for number in range(400):  # several files of obsolete records
        await put(engine, "beacon", bytes([number % 256]) * 200)
    first = min(engine.journal.files)
    while min(engine.journal.files) < first + 2:
        await compact_oldest(engine.journal, engine._catalog)
    await crash(engine)
    engine = await open_engine(tmp_path)
    for key in ("small", "large"):
        with pytest.raises(S3Error) as error:
            await engine.delete("b-b", key)
        assert error.value.status == 403
        assert (await engine.find("b-b", key)).locked_until_ms == 2**42
    await engine.close()
