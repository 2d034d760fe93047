"""Pages with a wrong checksum on the primary: named, shown until they are gone, and stored only on request."""

from __future__ import annotations

import pytest

from tests.support.postgres.cluster import BOTH, Cluster, cluster
from tests.support.sites.protect_process import site
from tests.support.sites.recovery import CLOCK, KEYRING, snapshot, three_stores
from threefold.kernel.errors import Refused
from threefold.postgres.server.process import chown_tree
from threefold.protect.snapshot.damaged_pages import read_damage
from threefold.storage.vault.chunk_store import Vault

QUIET = {"autovacuum": "off"}


async def damage(primary: Cluster, relation: str, *blocks: int, dbname: str = "postgres") -> str:
    """Changes bytes of these blocks on the disk. Returns the path of the file."""
    await primary.sql("CHECKPOINT")
    ((path,),) = await primary.sql(f"SELECT pg_relation_filepath({relation})", dbname=dbname)
    with (primary.server.data_dir / path).open("r+b") as file:
        for block in blocks:
            file.seek(block * 8192 + 4000)
            file.write(b"XXXXXXXX")
    return path


@pytest.mark.parametrize("major", BOTH)
async def test_damaged_pages_are_named_with_their_tables(major: int) -> None:
    stores = three_stores()
    async with cluster(major, settings=QUIET) as primary:
        space = primary.folder / "space 1"
        space.mkdir()
        chown_tree(space, primary.server.account)
        await primary.sql(f"CREATE TABLESPACE far LOCATION '{space}'")
        await primary.sql("CREATE DATABASE shop TEMPLATE postgres")
        await primary.sql(
            'CREATE TABLE "Old [b]" (id int PRIMARY KEY, note text) TABLESPACE far;'
            'ALTER TABLE "Old [b]" ALTER note SET STORAGE EXTERNAL;'
            "INSERT INTO \"Old [b]\" SELECT i, repeat('x', 9000 * (i = 1)::int) FROM generate_series(1, 3000) i",
            dbname="shop",
        )
        table = """'"Old [b]"'::regclass"""
        toast = f"(SELECT reltoastrelid FROM pg_class WHERE oid = {table})"
        paths = [
            await damage(primary, table, *range(1, 9), dbname="shop"),
            await damage(primary, """'"Old [b]_pkey"'""", 2, dbname="shop"),
            await damage(primary, toast, 0, dbname="shop"),
            await damage(primary, "'pg_shdescription'", 0),
        ]
        with pytest.raises(Refused, match="the primary has damaged pages") as refusal:
            await snapshot(primary, stores)
    assert "--allow-damaged-pages" in refusal.value.hint
    assert not (await Vault(stores, KEYRING, CLOCK).catalogue()).summaries
    (known,) = (await read_damage(stores, KEYRING)).servers
    named = {each.path: str(each) for each in known.files}
    assert named.keys() == set(paths)
    old = 'table public."Old [b]" in database shop'
    assert named[paths[0]] == f"{old} (file {paths[0]}, blocks 1, 2, 3, 4, 5 and 3 more)"
    assert named[paths[1]] == f'index public."Old [b]_pkey" of {old} (file {paths[1]}, block 2)'
    assert named[paths[2]].startswith("TOAST table pg_toast.")
    assert f" of {old} " in named[paths[2]]
    assert named[paths[3]] == f"table pg_shdescription (file {paths[3]}, block 0)"


@pytest.mark.slow
async def test_status_shows_the_damage_until_a_snapshot_finds_it_gone() -> None:
    async with site(18, settings={**QUIET, "summarize_wal": "on", "client_min_messages": "error"}) as here:
        await here.protect()
        await here.primary.sql("CREATE TABLE archive AS SELECT generate_series(1, 10000) id")
        await here.done("snapshot")
        await damage(here.primary, "'archive'", 3)
        assert "table public.archive in database postgres" in (await here.refused("snapshot", "--full"))["error"]

        # The changes do not contain the page: this snapshot has its earlier content, but the primary is still damaged.
        changes = await here.done("snapshot")
        assert changes["changes_since"]
        assert not changes["damaged_pages"]
        status = await here.status_when(lambda status: status["protected"] and status["damaged_pages"])
        assert status["protection"] == "degraded"
        assert [each["blocks"] for each in status["damaged_pages"]] == [[3]]

        marked = await here.done("snapshot", "--full", "--allow-damaged-pages")
        assert (await here.done("verify"))["damaged_pages"] == {marked["id"]: marked["damaged_pages"]}
        assert "public.archive" in marked["damaged_pages"][0]["relation"]
        assert (await here.done("list"))["snapshots"][-1]["damaged_pages"] == marked["damaged_pages"]
        assert (await here.done("recover", "--into", here.home / "intact"))["snapshot"] == changes["id"]
        error = await here.refused("recover", "--into", here.home / "marked", "--snapshot", marked["id"])
        assert error["kind"] == "KnownLoss"
        await here.refused("snapshot")  # it does not inherit the page from the marked one

        await here.primary.sql("DROP TABLE archive")
        assert not (await here.done("snapshot"))["damaged_pages"]
        assert (await here.status_when(lambda status: status["damaged_pages"] is not None))["damaged_pages"] == []
