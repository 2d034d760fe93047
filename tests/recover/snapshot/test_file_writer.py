"""A restore writes only verified chunks, and the WAL that it fetches meanwhile is durable at the end."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.sites.recovery import CLOCK, KEYRING
from tests.support.storage.memory import MemoryStore
from tests.support.waiting import HANG_S, run_ready_tasks
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Latest
from threefold.recover.snapshot.file_writer import FilePosition, NeededChunk, write_files
from threefold.recover.wal.wal_files import BackgroundWal
from threefold.storage.vault import pack as packs
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.chunker import ChunkNamer
from threefold.storage.vault.manifest import File

MB = 2**20


async def _restore(path: Path, chunks: list[bytes], packed: list[bytes]) -> None:
    """Restore a file of ``chunks`` from a pack that has ``packed`` under their names."""
    builder, store, needed = packs.PackBuilder("p", KEYRING), MemoryStore("S1"), []
    for number, (plain, compressed) in enumerate(zip(chunks, packed, strict=True)):
        name = ChunkNamer(KEYRING).name(plain)
        needed.append(NeededChunk(name, builder.add(name, len(plain), compressed), [FilePosition(path, number * MB)]))
    await store.create(packs.pack_key("p"), builder.finish())
    file = File(path.name, 0o600, sum(map(len, chunks)), 0, 0, ())
    await write_files(Vault({"S1": store}, KEYRING, CLOCK), [(file, path)], needed, NoProgress(), sync=None)


async def test_parallel_reads_fill_one_file(tmp_path: Path) -> None:
    chunks = [random.Random(seed).randbytes(size) for seed, size in enumerate([MB] * 20 + [300_001])]
    await _restore(tmp_path / "file", chunks, [packs.compress(chunk) for chunk in chunks])
    assert (tmp_path / "file").read_bytes() == b"".join(chunks)


@pytest.mark.parametrize("packed", [*map(packs.compress, (b"wrong", b"righ", b"right and more")), b"not zstd"])
async def test_an_authentic_chunk_with_other_content_is_not_written(tmp_path: Path, packed: bytes) -> None:
    with pytest.raises(Damaged, match="packs/p is damaged"):
        await _restore(tmp_path / "file", [b"right"], [packed])
    assert (tmp_path / "file").read_bytes() == bytes(5)


def _wal(into: Path, read: asyncio.Event, *, end: int) -> BackgroundWal:
    """For a log that has the bytes from 1 MiB to 2 MiB, and 10 more."""

    async def entries(start: Lsn, _end: Lsn) -> AsyncIterator[tuple[int, Lsn, bytes]]:
        yield 1, start, b"w" * (MB + 10)
        read.set()

    log: Any = SimpleNamespace(read=entries, extent=SimpleNamespace(history_files={}))
    snapshot: Any = SimpleNamespace(start=Lsn(MB), wal_begin=Lsn(MB), segment_size=MB)
    return BackgroundWal(log, ReplayPlan(snapshot, Latest(), 1, Lsn(MB), Lsn(end)), into)


async def test_wal_is_fetched_after_the_start_and_synced_at_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: set[int] = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    read, pg_wal = asyncio.Event(), tmp_path / "pg_wal"
    async with _wal(tmp_path, read, end=2 * MB + 10) as wal:
        await run_ready_tasks()
        assert not pg_wal.exists()  # a resumed recovery still deletes unknown files
        wal.start()
        await asyncio.wait_for(read.wait(), HANG_S)
        await wal.finish(NoProgress())
    segments = sorted(pg_wal.iterdir())
    assert b"".join(path.read_bytes() for path in segments) == b"w" * (MB + 10) + bytes(MB - 10)
    assert synced == {path.stat().st_ino for path in (pg_wal, *segments)}


async def test_an_error_of_the_background_fetch_is_raised(tmp_path: Path) -> None:
    async with _wal(tmp_path, asyncio.Event(), end=3 * MB) as wal:
        with pytest.raises(Damaged, match="the log ends at"):
            await wal.finish(NoProgress())
