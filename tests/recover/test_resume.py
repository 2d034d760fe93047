"""Recovery continues after failed, slow and damaged stores, and after being killed, and overwrites no other data."""

from __future__ import annotations

import asyncio
import json
import math
import shutil
import sys

import pytest

from tests.support import forked
from tests.support.ports import free_port
from tests.support.postgres.cluster import cluster, folder
from tests.support.sites.recovery import (
    CLOCK,
    COUNT,
    KEYRING,
    FolderStore,
    RecordedProgress,
    fill_table,
    read_file_log,
    recover_server,
    snapshot,
    three_stores,
)
from tests.support.waiting import HANG_S, delay, next_poll
from threefold.kernel.errors import BadInput, Damaged, Refused
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.binaries import find_binaries
from threefold.recover.plan.targets import Latest
from threefold.recover.recovery import recover
from threefold.recover.request import RecoveryRequest, StartOptions
from threefold.recover.verify_stored import store_of, verify_stored
from threefold.storage.vault.chunk_store import Vault


@pytest.mark.slow
async def test_recovery_continues_when_one_store_fails_and_another_is_slow() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 30000)
        await snapshot(primary, stores)
        log = await read_file_log(primary)
        stores["S1"].reads_left = 2  # the summary and the manifest
        stores["S3"].delay = math.inf
        notes = RecordedProgress()
        async with recover_server(stores, log, Latest(), progress=notes) as (done, sql):
            assert await sql(COUNT) == await primary.sql(COUNT)
            assert done.bytes_from["S2"] > 0
        assert stores["S1"].down
        assert any("S1" in note for note in notes.output)


async def test_damaged_copies_are_reported_and_replaced_by_others() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 30000)
        info = await snapshot(primary, stores)
        log = await read_file_log(primary)
        manifest = await Vault(stores, KEYRING, CLOCK).manifest(info.summary.id)
        first, second = sorted(manifest.places, key=lambda place: (place.pack, place.offset))[3:5]
        pack = f"packs/{first.pack}"

        def damage(name: str, offset: int) -> None:
            body = bytearray(stores[name].objects[pack])
            body[offset] ^= 1
            stores[name].objects[pack] = bytes(body)

        damage("S1", first.offset + 9)
        damage("S2", second.offset + 9)
        notes = RecordedProgress()
        async with recover_server(stores, log, Latest(), progress=notes) as (_, sql):
            assert await sql(COUNT) == await primary.sql(COUNT)
        async with recover_server({name: stores[name] for name in ("S1", "S2")}, log, Latest(), progress=notes) as (
            _,
            sql,
        ):
            assert await sql(COUNT) == await primary.sql(COUNT)  # each store has one different damaged chunk
        assert any(f"{pack} is damaged on S" in note for note in notes.output)
        vault = Vault(stores, KEYRING, CLOCK)
        report = await verify_stored(vault, log, NoProgress(), deep=True)
        assert report.restorable
        assert {(store_of(problem), problem.subject) for problem in report.problems} == {("S1", pack), ("S2", pack)}
        assert report.wal_bytes_read > 0
        for name in ("S2", "S3"):
            damage(name, first.offset + 9)
        with pytest.raises(Damaged, match=f"{pack} is damaged on S1, S2, S3"):
            async with recover_server(stores, log, Latest()):
                pass
        report = await verify_stored(vault, log, NoProgress(), deep=True)
        assert not report.restorable


async def test_existing_data_is_not_overwritten() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 10)
        await snapshot(primary, stores)
        log = await read_file_log(primary)
        home = folder("tf-taken-")
        try:
            (home / "data").mkdir()
            (home / "data" / "precious").write_text("mine")
            with pytest.raises(Refused, match="is not empty"):
                async with recover_server(stores, log, Latest(), into=home / "data"):
                    pass
            assert [path.name for path in (home / "data").iterdir()] == ["precious"]
            async with recover_server(stores, log, Latest(), into=home / "new"):
                pass
            with pytest.raises(Refused, match="is not empty"):  # a finished recovery may be in use
                async with recover_server(stores, log, Latest(), into=home / "new"):
                    pass
        finally:
            shutil.rmtree(home)


KILLED = """
import asyncio, sys, time
from pathlib import Path
from tests.support.sites.recovery import *
from threefold.recover.plan.targets import Latest
from threefold.recover.snapshot.preparation import Preparation

Preparation.finish = lambda self, now: time.sleep(60)  # on a fast machine, the recovery would finish before the kill
stores = {name: FolderStore(Path(sys.argv[1]) / name, delay=0.1) for name in ("S1", "S2", "S3")}
asyncio.run(recover(RecoveryRequest(Latest(), Path(sys.argv[2])), stores=stores, keyring=KEYRING, clock=CLOCK,
                    progress=NoProgress(), open_log=FileLog(*eval(sys.argv[3])).opens()))
"""


@pytest.mark.slow
async def test_repeatedly_killed_recovery_is_completed() -> None:
    home = folder("tf-killed-")
    stores = {name: FolderStore(home / name) for name in ("S1", "S2", "S3")}
    async with cluster(18) as primary:
        try:
            await fill_table(primary, 30000)
            await snapshot(primary, stores)
            log = await read_file_log(primary)
            facts = f"((Path({str(log.folders[0])!r}),), {log.system_identifier}, 1, Lsn(0), Lsn({int(log.end)}))"
            marker = home / "data" / "threefold-recovery.json"
            for seconds in (0.0, 0.1, 0.2, 0.3):
                previous_marker = marker.stat().st_ino if marker.exists() else None
                process = forked.Popen([sys.executable, "-c", KILLED, home, home / "data", facts])
                async with asyncio.timeout(HANG_S):
                    while (
                        not marker.exists() or marker.stat().st_ino == previous_marker
                    ):  # each run replaces the marker
                        await next_poll(0.01)
                await delay(seconds)
                process.kill()
                process.wait()
            assert json.loads(marker.read_text())["finished"] is False
            async with recover_server(stores, log, Latest(), into=home / "data") as (done, sql):
                assert any("unfinished recovery" in note for note in done.notes)
                assert await sql(COUNT) == await primary.sql(COUNT)
        finally:
            shutil.rmtree(home)


async def test_recovery_that_failed_after_the_restore_continues_with_its_files() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 30000)
        await snapshot(primary, stores)
        await primary.sql("CREATE TABLE later AS SELECT * FROM customer")
        log = await read_file_log(primary)
        home = folder("tf-again-")
        try:
            broken = StartOptions(find_binaries, free_port(), settings={"wal_level": "minimal"})
            with pytest.raises(BadInput, match="does not start"):
                await recover(
                    RecoveryRequest(Latest(), home / "data", start=broken),
                    stores=stores, keyring=KEYRING, clock=CLOCK, progress=NoProgress(), open_log=log.opens(),
                )  # fmt: skip
            assert not (home / "data" / "global" / "pg_control").exists()  # so that no server starts
            (home / "data" / "base" / "stray").write_text("left over")
            (home / "data" / "global" / "pg_control").write_bytes(b"changed by a server that ran")
            async with recover_server(stores, log, Latest(), into=home / "data") as (done, sql):
                assert any("unfinished recovery" in note for note in done.notes)
                assert not (home / "data" / "base" / "stray").exists()
                assert await sql(COUNT) == await primary.sql(COUNT)
                assert await sql("SELECT count(*) FROM later") == await primary.sql("SELECT count(*) FROM later")
                assert 0 < done.bytes_fetched < done.bytes_needed / 2  # most files were kept
        finally:
            shutil.rmtree(home)
