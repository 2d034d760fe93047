"""If a primary cannot continue the log, a new part begins, with its own snapshot."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
from typing import Any

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster
from tests.support.sites.protect_process import Process, Site, site, until
from tests.support.sites.remedies import follow, remedy_in, remedy_of, shown_by, until_gone
from threefold.postgres.server.process import Server
from threefold.protect.reports.lost_commits import marked
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.vault.chunk_store import Vault

NO_KEEPING = {"wal_keep_size": "0", "max_wal_size": "32MB", "min_wal_size": "32MB"}


def _events(process: Process) -> list[dict[str, Any]]:
    return [json.loads(line) for line in process.output.splitlines() if line.startswith("{")]


async def _event(process: Process, word: str) -> dict[str, Any]:
    await process.wait_for_output(word)
    return next(event for event in _events(process) if word in event.get("event", ""))


async def _until_snapshot(env: Site, protecting: Process) -> None:
    """`protect` takes the snapshot itself. Until then, the beacon reports that changes cannot be recovered."""
    await protecting.wait_for_output("snapshot taken")

    async def reported() -> bool:
        leader = await env.leader()
        return leader is not None and leader.part == 1 and not leader.snapshot_pending

    await until(reported, "beacon that reports the snapshot")


async def _rows(server: Cluster) -> list[str]:
    return [text for (text,) in await server.sql("SELECT text FROM notes ORDER BY text")]


@pytest.mark.slow
async def test_new_part_after_the_primary_removed_unprotected_wal() -> None:
    async with site(wal_segment_size=2**20, settings=NO_KEEPING) as env:
        protecting = await env.protect()
        await env.primary.sql("CREATE TABLE notes (text text)")
        protecting.signal(signal.SIGTERM)
        await protecting.ended()
        await env.primary.sql("SELECT pg_drop_replication_slot('threefold_crm')")
        for _ in range(40):
            await env.primary.sql("SELECT pg_logical_emit_message(false, 'x', 'y'), pg_switch_wal()")
        await env.primary.sql("CHECKPOINT")
        await env.primary.sql("SET synchronous_commit = local; INSERT INTO notes VALUES ('while away')")
        checking = env.run("check", "--json")
        await checking.ended()  # exit code 3, because fsync is off in tests
        (result,) = [each for each in _events(checking) if each.get("type") == "result"]
        (log,) = [each for each in result["findings"] if each["name"] == "log"]
        assert log["level"] == "warning"
        assert "begin a new part" in log["detail"]
        protecting = follow(env, remedy_in(checking.output, "log-new-part"), "protect")
        assert "has removed its WAL" in (await _event(protecting, "a new part of the log began"))["reason"]
        await env.primary.sql("INSERT INTO notes VALUES ('since')")
        async with env.parts() as parts:
            catalogue = await Vault(parts.stores, parts.keyring, parts.clock).catalogue()
        assert 1 in {snapshot.part for snapshot in catalogue.summaries}, "a save returned before it could be recovered"
        await _until_snapshot(env, protecting)

        # One store is too few to read the earlier part.
        for name in ("S2", "S3"):
            env.stores[name].kill()
        assert "S3 cannot be reached" in await shown_by(env, await remedy_of(env, "loss-unknown"), "list")
        for name in ("S2", "S3"):
            env.stores[name].start()
        for name in ("S2", "S3"):
            await env.stores[name].ready()
        await until_gone(env, "loss-unknown")

        env.destroy_primary()
        await env.recover()
        assert await _rows(env.primary) == ["since", "while away"]


@pytest.mark.slow
async def test_primary_restored_to_an_earlier_state_keeps_the_changes_in_the_stores() -> None:
    async with site() as env:
        protecting = await env.protect()
        primary = env.primary
        await primary.sql("CREATE TABLE notes (text text)")
        await env.done("snapshot")
        await primary.server.stop("fast")
        copy = primary.folder / "copy"
        shutil.copytree(primary.server.data_dir, copy, symlinks=True)
        await primary.server.start()
        await primary.sql("INSERT INTO notes VALUES ('before')")
        protecting.signal(signal.SIGTERM)
        await protecting.ended()
        await primary.server.stop("immediate")
        shutil.rmtree(primary.server.data_dir)
        copy.rename(primary.server.data_dir)
        await primary.server.start()
        await primary.sql("SET synchronous_commit = local; INSERT INTO notes VALUES ('after')")

        protecting = await env.protect()
        lost = await _event(protecting, "the primary lacks WAL that the stores keep")
        assert lost["level"] == "warning"  # the WAL may be only rolled-back work
        await _until_snapshot(env, protecting)
        assert await _rows(primary) == ["after"]
        async with env.parts() as parts:
            extent = await read_extent(parts.stores, parts.keyring, parts.clock)
        assert [part.number for part in marked(extent.found.earlier)] == [0], "slot 0 does not mark the loss"
        # Run the command of the hint, with another folder and port.
        port = free_port()
        command = shlex.split(lost["hint"])
        assert command[:2] == ["threefold", "recover"]
        command[command.index("--into") + 1] = str(primary.folder / "recovered")
        command[command.index("--port") + 1] = str(port)
        server = Server(primary.server.binaries, primary.folder / "recovered", port)
        env.servers.append(server)
        await env.done(*command[1:])
        assert await _rows(Cluster(server, primary.folder)) == ["before"]
        await _maintenance_handles_both_parts(env)


async def _maintenance_handles_both_parts(env: Site) -> None:
    """Each command reads the earlier part with its snapshots, and treats nothing of it as damaged or unneeded."""
    points = await env.done("list")
    assert [part["part"] for part in points["earlier_parts"]] == [0]
    assert {each["part"] for each in points["snapshots"]} == {0, 1}
    assert (await env.done("verify", "--deep"))["restorable"]
    scrubbing = Process(
        ["-m", "threefold", "store", "scrub", "--json", "--config", env.config],
        env.home / "scrub.log",
        env.environment(),
    )
    env.processes.append(scrubbing)
    assert await scrubbing.ended() == 0, scrubbing.output
    (scrubbed,) = [each for each in _events(scrubbing) if each.get("type") == "result"]
    assert scrubbed["findings"] == []
    env.configure(more='[retention]\npitr = "1ms"\ndaily = 0\nweekly = 0\nmonthly = 0\n')
    await env.done("snapshot")  # the newest two are always kept
    pruned = await env.done("prune", "--dry-run")
    assert len(pruned["kept"]) == 3, "prune does not keep the snapshot of the lost commits"
    ejected = env.home / "ejected"
    await env.done("eject", "--store", "S1", "--to", ejected)
    assert list((ejected / "base").glob("*/PG_VERSION"))
    assert list((ejected / "earlier/0/base").glob("*/PG_VERSION"))
