"""A snapshot notices pages that have become zeros or garbage without checksums, and no page that may be empty."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.support.postgres.cluster import BOTH, Cluster, cluster
from tests.support.sites.recovery import KEYRING, snapshot, three_stores
from threefold.kernel.errors import Refused
from threefold.protect.snapshot import page_check
from threefold.protect.snapshot.damaged_pages import read_damage

SEGMENT = 16 * 2**20
PAGE = 8192
SETTINGS = {"autovacuum": "off", "wal_keep_size": "1GB", "client_min_messages": "error"}
ROWS = "SELECT n, md5(n::text) FROM generate_series(1, 2000) n"


@asynccontextmanager
async def _primary(major: int, monkeypatch: pytest.MonkeyPatch, **settings: str) -> AsyncIterator[Cluster]:
    """A server whose pg_wal stands in for the log in the stores."""
    async with cluster(major, settings=SETTINGS | settings) as primary:

        async def wal(_vault: Any, start: int, end: int) -> AsyncIterator[bytes]:
            for number in range(start // SEGMENT, -(-end // SEGMENT)):
                segment = (primary.server.data_dir / f"pg_wal/{1:08X}{0:08X}{number:08X}").read_bytes()
                yield segment[max(start - number * SEGMENT, 0) : end - number * SEGMENT]

        monkeypatch.setattr(page_check, "_stored_wal", wal)
        yield primary


async def _overwrite(primary: Cluster, relation: str, block: int, content: bytes = bytes(PAGE)) -> str:
    await primary.sql("CHECKPOINT")
    ((path,),) = await primary.sql(f"SELECT pg_relation_filepath('{relation}')")
    with (primary.server.data_dir / path).open("r+b") as file:
        file.seek(block * PAGE)
        file.write(content)
    return path


async def _found(primary: Cluster, stores: Any) -> dict[str, tuple[int, ...]]:
    with pytest.raises(Refused, match="damaged pages") as refusal:
        await snapshot(primary, stores)
    assert "threefold recover" in refusal.value.hint
    (known,) = (await read_damage(stores, KEYRING)).servers
    return {file.path: file.blocks for file in known.files}


@pytest.mark.parametrize("major", BOTH)
async def test_lost_pages_are_found_until_their_tables_are_gone(major: int, monkeypatch: pytest.MonkeyPatch) -> None:
    stores = three_stores()
    async with _primary(major, monkeypatch) as primary:
        for name in ("old", "shortened", "garbled"):
            await primary.sql(f"CREATE TABLE {name} AS {ROWS}")
        await snapshot(primary, stores)
        await primary.sql(f"CREATE TABLE young AS {ROWS} LIMIT 3; CREATE INDEX young_n ON young (n)")
        await primary.sql("DELETE FROM shortened WHERE n > 1000")
        await primary.sql("VACUUM shortened")
        expected = {
            await _overwrite(primary, "old", 3): (3,),
            await _overwrite(primary, "shortened", 2): (2,),
            await _overwrite(primary, "young", 0): (0,),
            await _overwrite(primary, "young_n", 1): (1,),
            await _overwrite(primary, "garbled", 5, b"\xff" * PAGE): (5,),
        }
        assert await _found(primary, stores) == expected
        assert await _found(primary, stores) == expected
        await primary.sql("DROP TABLE old, shortened, young, garbled")
        await snapshot(primary, stores)


async def test_an_incremental_snapshot_finds_a_changed_page_that_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    stores = three_stores()
    async with _primary(18, monkeypatch, summarize_wal="on") as primary:
        await primary.sql(f"CREATE TABLE changed AS {ROWS}")
        await snapshot(primary, stores)
        await primary.sql("DELETE FROM changed WHERE ctid = '(4,1)'")
        path = await _overwrite(primary, "changed", 4)
        assert await _found(primary, stores) == {path: (4,)}


@pytest.mark.parametrize("major", BOTH)
async def test_pages_that_may_be_empty_are_no_damage(major: int, monkeypatch: pytest.MonkeyPatch) -> None:
    stores = three_stores()
    async with _primary(major, monkeypatch, wal_compression="pglz") as primary:
        for name in ("regrown", "extended", "copied", "busy"):
            await primary.sql(f"CREATE TABLE {name} AS {ROWS}")
        await primary.sql(f"CREATE UNLOGGED TABLE cache AS {ROWS}; CREATE INDEX hashed ON extended USING hash (n)")
        await snapshot(primary, stores)

        await primary.sql("DELETE FROM regrown WHERE n > 200")
        await primary.sql("VACUUM regrown")
        await _overwrite(primary, "regrown", 6)  # as after an extension that a crash has interrupted
        await _overwrite(primary, "cache", 1)
        await _overwrite(primary, "copied", 20)
        await primary.sql("CREATE DATABASE twin TEMPLATE postgres")  # logs the images of the empty pages
        await primary.sql("COPY extended FROM PROGRAM 'seq -f %g,x 30000' (FORMAT csv)")

        async def work() -> None:
            while True:
                await primary.sql(f"INSERT INTO busy {ROWS}; CREATE TABLE brief AS {ROWS}")
                await primary.sql("DROP TABLE brief; DELETE FROM busy")
                await primary.sql("VACUUM busy")

        working = asyncio.create_task(work())
        try:
            for _ in range(2):
                await snapshot(primary, stores)
        finally:
            working.cancel()
            await asyncio.wait([working])
