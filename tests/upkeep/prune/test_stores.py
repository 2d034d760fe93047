"""`threefold store` and `prune` on real stores with damaged or missing objects, while a DRaaS server runs."""

from __future__ import annotations

import json
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.sites.protect_process import Process, Site, commit_clients, site
from tests.support.waiting import delay


def command(env: Site, *arguments: str) -> Process:
    """Start a command with its subcommands."""
    log = env.home / f"store-{len(env.processes)}.log"
    process = Process(["-m", "threefold", *arguments, "--config", env.config, "--json"], log, env.environment())
    env.processes.append(process)
    return process


async def result(env: Site, *arguments: str, code: int = 0) -> dict[str, Any]:
    process = command(env, *arguments)
    assert await process.ended() == code, process.output
    lines = [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]
    assert lines[0]["type"] == "progress"
    return next(line for line in lines if line["type"] == "result")


def damage(folder: Path) -> int:
    """Flip a byte in the middle of every large object on a disk."""
    count = 0
    for path in (folder / "objects").glob("*/*"):
        with suppress(FileNotFoundError), path.open("r+b") as file:  # the running server deletes objects
            if (size := file.seek(0, 2)) > 2:
                file.seek(size // 2)
                byte = file.read(1)
                file.seek(-1, 1)
                file.write(bytes([byte[0] ^ 1]))
                count += 1
    return count


@pytest.mark.slow
async def test_scrub_finds_and_repairs_damaged_objects_while_clients_commit() -> None:
    async with site() as env:
        await env.protect()
        await env.primary.sql("CREATE TABLE fill AS SELECT i, md5(i::text) FROM generate_series(1, 150000) i")
        await env.done("snapshot")
        await env.primary.sql("SELECT pg_switch_wal()")
        async with commit_clients(env) as clients:
            await clients.progress(20)
            assert damage(env.stores["S2"].data) > 1  # some are entries, which may be trimmed before the scrub
            report = await result(env, "store", "scrub")
            await clients.progress(20)
        packs = [each for each in report["findings"] if each["key"].startswith("packs/")]
        assert packs
        assert {(each["store"], each["what"], each["mended"]) for each in packs} == {("S2", "damaged", True)}
        assert all(each["mended"] or "not needed" in each["why"] for each in report["findings"]), report["findings"]
        assert (await result(env, "store", "scrub"))["findings"] == []
        verified = await env.done("verify", "--deep")
        assert verified["problems"] == []
        status = await store_status(env)
        assert [each["score"]["damaged"] > 0 for each in status["stores"]] == [False, True, False]
        assert status["stores"][1]["score"]["score"] < status["stores"][0]["score"]["score"]
        assert status["stores"][0]["holds"]["packs"]["bytes"] > 10**6


async def store_status(env: Site) -> dict[str, Any]:
    process = command(env, "store", "status")
    assert await process.ended() == 0, process.output
    found: dict[str, Any] = json.loads(process.output.splitlines()[-1])
    return found


@pytest.mark.slow
async def test_missing_objects_of_one_store_are_repaired_with_a_rate_limit() -> None:
    async with site() as env:
        protecting = await env.protect()
        await env.done("snapshot")
        await env.whole()
        protecting.kill()
        whole = await env.objects("S3")
        async with env.parts() as parts:
            deleted_keys = [key for key in whole if key.startswith(("packs/", "snapshots/", "timelines/"))]
            assert deleted_keys
            await parts.stores["S3"].delete(deleted_keys)
        report = await result(env, "store", "repair", "S3", "--rate", "50MB/s")
        assert report["counts"]["S3"] == {"missing": len(deleted_keys), "mended": len(deleted_keys)}
        assert await env.objects("S3") == whole


@pytest.mark.slow
async def test_mostly_unused_packs_are_repacked_while_prunes_are_killed() -> None:
    chance = random.Random(11)
    async with site() as env:
        env.configure(
            more='[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\ngrace = "0s"\n'
            "repack_below = 0.95\nrepack_least_mib = 1\n"
        )
        await env.protect()
        await env.primary.sql("CREATE TABLE filler AS SELECT md5(random()::text) x FROM generate_series(1, 400000)")
        await env.done("snapshot")
        async with commit_clients(env) as clients:
            for rows in (50000, 40000, 30000):
                await clients.progress(20)
                await env.primary.sql("TRUNCATE filler")
                await env.primary.sql(f"INSERT INTO filler SELECT md5(random()::text) FROM generate_series(1, {rows})")
                await env.done("snapshot")
            planned = await result(env, "prune", "--dry-run")
            assert planned["repack"]["packs"]
            assert planned["repack"]["won_bytes"] > 10**6
            assert planned["repack"]["put_off"] == ""
            for _ in range(5):
                pruning = command(env, "prune")
                await delay(chance.uniform(0.3, 1.8))
                pruning.kill()
                assert (await env.done("verify"))["restorable"]
            reports = []
            while not reports or reports[-1]["marked"] or reports[-1]["repack"]["packs"]:
                reports.append(await result(env, "prune"))
                assert len(reports) < 8, reports[-1]
            await clients.progress(20)
            assert (await env.done("snapshot"))["chunks_reused"] > 0
            points = await env.done("list")
            assert all("." not in each["id"] for each in points["snapshots"])
            held = await env.objects("S1")
            assert any("." in key for key in held if key.startswith("snapshots/"))
            assert not {f"packs/{each}" for each in planned["repack"]["packs"]} & held.keys()
            await env.whole()
            verified = await env.done("verify", "--deep")
            assert verified["restorable"]
            assert verified["problems"] == []
            # Objects of a killed prune that are on one or two stores, and in no manifest, are copied to all stores.
            findings = (await result(env, "store", "scrub"))["findings"]
            assert all(each["what"] == "missing" and each["mended"] for each in findings), findings
            acked = len(clients.acked)
        assert acked
        env.destroy_primary()
        env.stores["S1"].kill()
        oldest = points["snapshots"][0]["id"]
        await env.recover("--snapshot", oldest)  # by its original id
        await clients.check_commits()
        ((rows,),) = await env.primary.sql("SELECT count(*) FROM filler")
        assert rows == 30000


@pytest.mark.slow
async def test_prune_with_a_running_server_deletes_nothing_that_is_needed() -> None:
    async with site() as env:
        env.configure(more='[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\ngrace = "0s"\n')
        await env.protect()
        async with commit_clients(env) as clients:
            for _ in range(4):
                await clients.progress(20)
                await env.primary.sql("CREATE TABLE IF NOT EXISTS filler (x text)")
                await env.primary.sql("TRUNCATE filler")
                await env.primary.sql("INSERT INTO filler SELECT md5(random()::text) FROM generate_series(1, 20000)")
                await env.done("snapshot")
            planned = await result(env, "prune", "--dry-run")
            marked = await result(env, "prune")
            assert marked["marked"]
            assert set(planned["marked"]) == set(marked["marked"])
            pruned = await result(env, "prune")
            assert set(pruned["deleted"]) == {"S1", "S2", "S3"}
            assert pruned["freed_bytes"] > 0
            await env.whole()
            verified = await env.done("verify", "--deep")
            assert verified["restorable"]
            assert verified["problems"] == []
            assert (await env.done("snapshot"))["chunks_reused"] > 0
            acked = len(clients.acked)
        assert acked
        env.destroy_primary()
        await env.recover()
        ((rows,),) = await env.primary.sql("SELECT count(*) FROM filler")
        assert rows == 20000
