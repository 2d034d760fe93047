"""`threefold catch-up` with plain PostgreSQL: with the keys, and by asking DRaaS servers."""

from __future__ import annotations

import signal
import socket

import psutil
import psycopg
import pytest

from tests.support.monitoring.receivers import tls_context
from tests.support.ports import free_port
from tests.support.postgres.cluster import BOTH, Cluster, cluster
from tests.support.sites.catch_up import TOKEN, add_replica, begin_catch_up, catch_up, fall_behind, follow_all, promote
from tests.support.sites.protect_process import VERB, Process, Site, site, until
from tests.support.waiting import delay
from threefold.kernel.lsn import Lsn
from threefold.postgres.wal.timeline import CHOSEN_END

MIB = 2**20
FILL = "INSERT INTO saved SELECT repeat('x', 1000) FROM generate_series(1, %s)"


async def _protect(here: Site, *replicas: Cluster) -> None:
    follow_all(here, *replicas)
    await here.protect()
    await here.primary.sql("CREATE TABLE saved (what text)")


async def _count(server: Cluster) -> int:
    return (await server.sql("SELECT count(*) FROM saved"))[0][0]


async def _continues_the_log(here: Site, replica: Cluster, timeline: int = 2) -> None:
    await promote(here, replica)
    await replica.sql("INSERT INTO saved VALUES ('after the promotion')")
    assert (await here.log_end())[1] == timeline
    assert "new part" not in "".join(each.output for each in here.processes)


@pytest.mark.parametrize("major", BOTH)
async def test_lagging_replica_gets_every_commit_and_the_old_primary_confirms_no_more(major: int) -> None:
    async with site(major, wal_segment_size=MIB) as here:
        old, replica = here.primary, await add_replica(here)
        assert (await catch_up(here, replica))["outcome"] == "no_log"
        await _protect(here, replica)
        assert "not a replica" in (await catch_up(here, old, code=3))["error"]
        assert "--force" in (await here.refused("catch-up", "--data-dir", replica.server.data_dir))["hint"]
        await fall_behind(replica)
        await old.sql(FILL, (3000,))
        await replica.sql("SELECT pg_wal_replay_pause()")

        result = await catch_up(here, replica)

        assert (result["outcome"], result["warnings"]) == ("caught_up", [])
        assert result["written_bytes"] > 2 * MIB
        assert await _count(replica) == 3000
        check = here.run("check")
        await check.ended()
        assert "is fenced" in " ".join(check.output.split())
        late = await old.begin_unconfirmed("INSERT INTO saved VALUES ('after the fence')")
        await _continues_the_log(here, replica)
        assert not late.done()
        old.server.kill()
        with pytest.raises(psycopg.OperationalError):
            await late


async def test_waiting_server_serves_a_host_without_keys_while_another_address_hangs() -> None:
    async with site(wal_segment_size=MIB) as here:
        replica, port, certificate = await add_replica(here), free_port(), here.home / "tls.pem"
        await _protect(here, replica)
        tls_context(certificate)
        listener = f'[catch_up]\ntoken = "env:TOKEN"\nlisten = "127.0.0.1:{port}"\ntls_certificate = "tls.pem"\n'
        follow_all(here, replica, more=listener)
        waiting = here.run("protect", "--wait", env={"TOKEN": TOKEN})
        await waiting.wait_for_output("listening for catch-ups")
        await fall_behind(replica)
        await here.primary.sql(FILL, (1500,))
        here.primary.server.kill()
        server = ["--server", f"https://127.0.0.1:{port}"]
        trusted = [*server, "--ca-file", certificate]

        assert "--ca-file" in (await catch_up(here, replica, *server, code=2))["hint"]
        wrong = {"THREEFOLD_CATCH_UP_TOKEN": "another"}
        error = await catch_up(here, replica, *trusted, "--if-unavailable", "promote", code=2, env=wrong)
        assert "wrong token" in error["error"]
        with socket.create_server(("127.0.0.1", 0)) as hung:
            result = await catch_up(here, replica, "--server", f"https://127.0.0.1:{hung.getsockname()[1]}", *trusted)

        assert result["outcome"] == "caught_up"
        assert await _count(replica) == 1500
        await _continues_the_log(here, replica)
        waiting.signal(signal.SIGTERM)
        assert await waiting.ended() == 0
        assert TOKEN not in waiting.output


@pytest.mark.slow
async def test_refusals_leave_the_primary_alone_and_silent_stores_fail() -> None:
    async with site(wal_segment_size=MIB) as here, cluster(18, fresh=True) as other:
        delayed, forked = await add_replica(here, recovery_min_apply_delay="1h"), await add_replica(here)
        replica, copy, own = await add_replica(here), await add_replica(here), here.primary
        here.primary = other
        foreign = await add_replica(here)
        here.primary = own
        await _protect(here)
        await forked.sql("SELECT pg_promote(true, 240)")
        await forked.server.stop("fast")
        (forked.server.data_dir / "standby.signal").touch()
        await forked.server.start()
        await copy.server.stop("fast")
        (copy.server.data_dir / "standby.signal").rename(copy.folder / "signal")
        await copy.server.start()  # a primary on the log's timeline
        await copy.sql("SET synchronous_commit = local; CREATE TABLE own AS SELECT generate_series(1, 1000)")
        await copy.sql("ALTER SYSTEM RESET primary_conninfo")
        await copy.server.stop("fast")
        (copy.folder / "signal").rename(copy.server.data_dir / "standby.signal")
        await copy.server.start()
        await own.sql(FILL, (10,))
        epoch = (await here.log_end())[2]

        assert "another cluster" in (await catch_up(here, foreign, code=3))["error"]
        assert "recovery_min_apply_delay" in (await catch_up(here, delayed, code=3))["error"]
        assert "left the log's history" in (await catch_up(here, forked, code=3))["error"]
        assert "differs from the log" in (await catch_up(here, copy, code=3))["error"]
        with (forked.server.data_dir / "pg_wal/00000002.history").open("a") as history:
            history.write(f"{CHOSEN_END}\n")
        assert (await catch_up(here, forked))["outcome"] == "no_log"
        await own.sql(FILL, (10,))
        assert (await here.log_end())[2] == epoch

        here.stores["S1"].stop()
        here.stores["S2"].kill()
        assert (await catch_up(here, replica, "--timeout", "3s", code=1))["kind"] == "Unavailable"
        result = await catch_up(here, replica, "--timeout", "3s", "--if-unavailable", "promote")
        assert result["outcome"] == "unavailable"
        assert "may lack confirmed commits" in result["warnings"][0]
        here.stores["S1"].resume()
        assert (await catch_up(here, replica))["outcome"] == "caught_up"


@pytest.mark.slow
@pytest.mark.parametrize("major", [pytest.param(15, marks=pytest.mark.postgres15), 18])
async def test_replica_on_an_older_timeline_follows_the_log(major: int) -> None:
    async with site(major, wal_segment_size=MIB) as here:
        first, second = await add_replica(here), await add_replica(here)
        await _protect(here, first, second)
        await fall_behind(second)
        await here.primary.sql(FILL, (1500,))
        here.primary.server.kill()
        await catch_up(here, first)
        await _continues_the_log(here, first)
        await first.sql(FILL, (1500,))
        first.server.kill()

        await catch_up(here, second)

        assert await _count(second) == 3001
        await _continues_the_log(here, second, timeline=3)


@pytest.mark.slow
async def test_replica_ahead_of_the_log_needs_nothing() -> None:
    async with site(wal_segment_size=MIB) as here:
        replica = await add_replica(here)
        await _protect(here, replica)
        here.processes[0].kill()
        await here.primary.sql(f"SET synchronous_commit = local; {FILL % 3000}")
        await until(lambda: replica.sql("SELECT FROM saved LIMIT 1"), "replay")
        here.primary.server.kill()

        assert (await catch_up(here, replica))["written_bytes"] == 0
        here.begin_protecting()
        await _continues_the_log(here, replica)


@pytest.mark.slow
async def test_log_that_ends_inside_a_long_record() -> None:
    async with site(wal_segment_size=MIB) as here:
        replica = await add_replica(here)
        await _protect(here, replica)
        await fall_behind(replica)
        await here.primary.sql(FILL, (10,))
        # PostgreSQL flushes each full segment, and the last part of this record only later.
        ((writer,),) = await here.primary.sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'")
        psutil.Process(writer).suspend()
        await here.primary.sql("SELECT pg_logical_emit_message(false, 'long', repeat('x', 5000000))")
        await here.caught_up()
        here.primary.server.kill()
        end = (await here.log_end())[0]

        result = await catch_up(here, replica)

        assert Lsn.parse(result["end"]) < end - MIB
        assert await _count(replica) == 10
        await _continues_the_log(here, replica)


@pytest.mark.slow
async def test_killed_catch_ups_leave_the_replica_intact() -> None:
    async with site() as here:
        replica = await add_replica(here)
        await _protect(here, replica)
        await fall_behind(replica)
        await here.primary.sql(FILL, (80_000,))
        here.primary.server.kill()
        pg_wal = replica.server.data_dir / "pg_wal"
        for pause in (0, 0.02, 0.1):
            before, process = set(pg_wal.iterdir()), begin_catch_up(here, replica)
            await until(lambda b=before, p=process: set(pg_wal.iterdir()) - b or p.code == 0, "file", every=0.002)
            await delay(pause)
            process.kill()
        await replica.server.stop("immediate")
        await replica.server.start()

        await catch_up(here, replica)

        assert await _count(replica) == 80_000
        await _continues_the_log(here, replica)


@pytest.mark.slow
async def test_up_answers_a_catch_up_while_no_server_is_writable() -> None:
    async with site(wal_segment_size=MIB) as here:
        replica, port = await add_replica(here), free_port()
        await _protect(here, replica)
        here.processes[-1].kill()
        here.primary.server.kill()
        follow_all(here, replica, more=f'[catch_up]\ntoken = "env:TOKEN"\nlisten = "127.0.0.1:{port}"\n')
        up = Process(["-c", VERB, "up", here.home], here.home / "up.log", {**here.environment(), "TOKEN": TOKEN})
        try:
            await up.wait_for_output("starting the protection")
            assert (await catch_up(here, replica, "--server", f"http://127.0.0.1:{port}"))["outcome"] == "caught_up"
            assert "Only if all its servers are lost" in " ".join(up.output.split())
        finally:
            up.signal(signal.SIGTERM)
            await up.ended()


@pytest.mark.slow
async def test_a_stale_record_after_the_fork_in_the_older_file_is_no_other_history() -> None:
    async with site(wal_segment_size=MIB) as here:
        first, second = await add_replica(here), await add_replica(here, wal_retrieve_retry_interval="1s")
        await _protect(here, first, second)
        here.primary.server.kill()
        await catch_up(here, first)
        await _continues_the_log(here, first)
        await second.sql(f"ALTER SYSTEM SET primary_conninfo = '{first.dsn()}'")
        await second.sql("SELECT pg_reload_conf()")
        await until(lambda: second.sql("SELECT FROM pg_class WHERE relname = 'saved'"), "table")
        await until(lambda: _count(second), "row of the new timeline")
        newer = min((second.server.data_dir / "pg_wal").glob("00000002????????????????"))
        newer.with_name(f"00000001{newer.name[8:]}").write_bytes(newer.read_bytes())
        await fall_behind(second)
        await first.sql(FILL, (10,))
        first.server.kill()

        await catch_up(here, second)

        assert await _count(second) == 11
