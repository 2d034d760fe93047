"""Damage to acknowledged data is reported and refused. It is never truncated, and never reported as absent."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.storage.engines import fill_journal, get, journal_files, open_engine, put
from threefold.kernel.errors import Damaged
from threefold.storage.server.journal_compaction import compact_oldest
from threefold.storage.server.journal_format import PAGE
from threefold.storage.server.s3 import S3Error


@pytest.mark.parametrize("index", [0, 1, -2])
async def test_missing_journal_file_is_detected(tmp_path: Path, index: int) -> None:
    await fill_journal(tmp_path)
    journal_files(tmp_path)[index].unlink()
    if index == -2:
        journal_files(tmp_path)[-1].unlink()  # the preallocated file as well
    with pytest.raises(Damaged, match="is missing"):
        await open_engine(tmp_path)


async def test_zeroed_journal_files_are_not_taken_for_unused_ones(tmp_path: Path) -> None:
    await fill_journal(tmp_path)
    for path in journal_files(tmp_path)[1:]:
        path.write_bytes(path.read_bytes()[:PAGE].ljust(path.stat().st_size, b"\0"))
    with pytest.raises(Damaged, match="is empty, and others follow it"):
        await open_engine(tmp_path)


@pytest.mark.parametrize("index", [0, -2])
async def test_damaged_record_header_is_refused_and_not_truncated(tmp_path: Path, index: int) -> None:
    await fill_journal(tmp_path)
    path = journal_files(tmp_path)[index]
    data = bytearray(path.read_bytes())
    data[PAGE + 20] ^= 1
    path.write_bytes(data)
    with pytest.raises(Damaged, match="damaged at byte 4096"):
        await open_engine(tmp_path)
    assert path.read_bytes() == data


async def test_damaged_object_is_an_error_until_it_is_overwritten(tmp_path: Path) -> None:
    await fill_journal(tmp_path)
    path = journal_files(tmp_path)[0]
    path.write_bytes(path.read_bytes().replace(bytes([3]) * 500, bytes([3]) * 499 + b"!"))
    for round_number in range(3):
        engine = await open_engine(tmp_path)
        with pytest.raises(Damaged):
            await get(engine, "k3")
        with pytest.raises(S3Error) as error:
            await put(engine, "k3", b"new", create=True)
        assert error.value.status == 412
        assert await get(engine, "k4") == bytes([4]) * 500
        if round_number == 1:  # compaction copies the damage, so that the object stays an error
            await compact_oldest(engine.journal, engine._catalog)
            assert not path.exists()
        await engine.close()
    engine = await open_engine(tmp_path)
    await put(engine, "k3", b"new")
    await engine.close()
    engine = await open_engine(tmp_path)
    assert await get(engine, "k3") == b"new"
    await engine.close()


async def test_damaged_or_missing_large_object_is_an_error(tmp_path: Path) -> None:
    engine = await open_engine(tmp_path)
    await put(engine, "large", b"v" * 5000)
    (path,) = (tmp_path / "objects").glob("??/*")
    path.write_bytes(b"v" * 4999 + b"w")
    with pytest.raises(Damaged):
        await get(engine, "large")
    path.unlink()
    with pytest.raises(Damaged):
        await get(engine, "large")
    assert [key for key, _ in (await engine.list("b-b", prefix="", after="", delimiter="", limit=9)).objects] == [
        "large"
    ]
    await engine.close()
