"""A primary that was changed while it was not protected."""

from __future__ import annotations

import shutil
import signal

import pytest

from tests.support.postgres.cluster import Cluster
from tests.support.sites.protect_process import Site, site, until
from threefold.kernel.lsn import Lsn
from threefold.postgres.server.process import Server


async def _until_log_is_complete(env: Site) -> None:
    """Wait until the log ends where the primary's WAL does, at the start of a WAL segment."""

    async def complete() -> bool:
        leader = await env.leader()
        ((at,),) = await env.primary.sql("SELECT pg_current_wal_flush_lsn()::text")
        return leader is not None and leader.settled == Lsn.parse(at)

    await until(complete, "log that ends where the primary's WAL does")


@pytest.mark.slow
async def test_promoted_primary_with_unlogged_changes_of_the_old_timeline() -> None:
    async with site() as env:
        protecting = await env.protect()
        await env.primary.sql("CREATE TABLE seen AS SELECT 1 AS number")
        protecting.kill()
        await env.primary.sql("SET synchronous_commit = local; INSERT INTO seen VALUES (2)")
        server = env.primary.server
        await server.stop("fast")
        (server.data_dir / "standby.signal").touch()
        await server.start()
        await server.promote()
        again = await env.protect("--take-over")
        await env.primary.sql("INSERT INTO seen VALUES (3)")
        leader = await env.whole()  # the beacon of the new epoch can appear after its first commit
        assert leader.timeline == 2
        assert leader.epoch <= 4, again.output  # one epoch for the rest of the old timeline, one for the new one
        await env.same_as_primary()


@pytest.mark.slow
async def test_log_that_ends_at_a_segment_boundary_needs_no_earlier_wal() -> None:
    async with site(settings={"wal_keep_size": "0"}) as env:
        protecting = await env.protect()
        await env.primary.sql("CREATE TABLE seen AS SELECT 1 AS number")
        await env.primary.sql("CHECKPOINT")
        await env.primary.sql("SELECT pg_switch_wal()")
        await _until_log_is_complete(env)
        protecting.kill()
        await env.primary.sql("SET synchronous_commit = local; INSERT INTO seen VALUES (2)")
        await env.primary.sql("CHECKPOINT")
        ((oldest, restart),) = await env.primary.sql(
            "SELECT (SELECT min(name) FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'), pg_walfile_name(restart_lsn)"
            " FROM pg_replication_slots"
        )
        assert oldest == restart  # the primary has removed the previous segment
        await env.protect("--take-over")
        await env.primary.sql("INSERT INTO seen VALUES (3)")


@pytest.mark.slow
async def test_diverged_copy_of_the_primary_begins_a_new_part() -> None:
    async with site() as env:
        protecting = await env.protect()
        primary = env.primary
        await primary.sql("CREATE TABLE seen AS SELECT 1 AS number")
        await primary.server.stop("fast")
        copy = primary.folder / "copy"
        shutil.copytree(primary.server.data_dir, copy, symlinks=True)
        await primary.server.start()
        await env.sync()
        await primary.sql("INSERT INTO seen VALUES (2)")
        protecting.signal(signal.SIGSTOP)
        primary.server.kill()
        other = Server(primary.server.binaries, copy, primary.server.port, settings=primary.server.settings)
        await other.start()
        try:
            await Cluster(other, copy.parent).sql(
                "SET synchronous_commit = off; CREATE TABLE other AS SELECT generate_series(1, 100000)"
            )
            await Cluster(other, copy.parent).sql("CHECKPOINT")
            output_length = len(protecting.output)
            protecting.signal(signal.SIGCONT)
            await until(lambda: '"streaming"' in protecting.output[output_length:], "stream of the other server")
            assert '"part": 1' in protecting.output
            await protecting.wait_for_output("a new part of the log began")  # the stream does not wait for this report
            assert "has other changes than the log" in protecting.output, protecting.output
            assert "the primary lacks WAL that the stores keep" in protecting.output
        finally:
            other.kill()
