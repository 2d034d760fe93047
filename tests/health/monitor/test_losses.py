"""Commits that a new primary lacks are reported until a person accepts the loss, and stay recoverable."""

from __future__ import annotations

import shlex
import shutil
from dataclasses import replace

import psycopg
import pytest

from tests.support.monitoring.receivers import webhook
from tests.support.monitoring.scraping import answers, prometheus, start
from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster
from tests.support.sites.lagging import copy_now, counted, replace_primary
from tests.support.sites.protect_process import Site, site, until
from tests.support.waiting import Polls
from threefold.postgres.server.process import Server
from threefold.protect.reports.lost_commits import LossState, marked
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.storage.quorum.recovery_reader import read_extent

NOTES = "CREATE TABLE notes (text text)"


async def _check(here: Site) -> tuple[int, str]:
    process = here.run("status", "--check")
    return await process.ended(), process.output


async def _recovered(here: Site, command: str) -> Cluster:
    """Runs the command, with another folder and port."""
    words, into, port = shlex.split(command), here.primary.folder / "lost", free_port()
    words[words.index("--into") + 1], words[words.index("--port") + 1] = str(into), str(port)
    here.servers.append(Server(here.primary.server.binaries, into, port))
    await here.done(*words[1:])
    return Cluster(here.servers[-1], into)


def _tables(loss: dict) -> dict[tuple[str, str], int]:
    return {(each["database"], each["table"]): each["inserted"] for each in loss["tables"]}


@pytest.mark.slow
async def test_a_loss_is_reported_and_recoverable_until_it_is_accepted() -> None:
    with webhook() as hook:
        async with site() as here:
            here.configure(more=f'[alerts]\nwebhook = "{hook.url}"\ndelay = "1s"\nrefresh = "1s"\n')
            protecting = start(here, "protect")
            await here.primary.sql(NOTES)
            await until(here.leader, "beacon")
            await here.done("snapshot")
            copy = await copy_now(here)
            for text in ("one", "two"):
                await here.primary.sql("INSERT INTO notes VALUES (%s)", [text])
            await here.primary.sql("BEGIN; INSERT INTO notes VALUES ('never'); ROLLBACK")
            await replace_primary(here, copy)

            (loss,) = (await counted(here, protecting))["losses"]
            assert (loss["state"], loss["transactions"], loss["exact"]) == ("open", 2, True)
            assert _tables(loss) == {("postgres", "public.notes"): 2}
            async for _ in Polls("a check that is not unknown"):
                code, line = await _check(here)
                if code != 3:
                    break
            assert code == 2
            await answers(protecting, "/metrics", 200, 'threefold_lost_transactions{system="crm"} 2.0')
            state = (await here.status_when(lambda status: status["protection"] != "unknown"))["protection"]
            assert state != "protected"
            await answers(protecting, "/metrics", 200, f'threefold_protection_state{{state="{state}",system="crm"}} 1')

            def messages() -> list[dict]:
                return [each for each in hook.accepted if each["fault"] == f"loss/{loss['id']}"]

            await until(messages, "message")
            for text in (line, messages()[0]["text"]):
                for fact in ("2 transactions", "public.notes", loss["last"][11:19], loss["command"], "--accept-loss"):
                    assert fact in text
            recovered = await _recovered(here, loss["command"])
            assert await recovered.sql("SELECT text FROM notes ORDER BY 1") == [("one",), ("two",)]

            assert (await here.done("status", "--accept-loss", str(loss["id"])))["loss"]["state"] == "accepted"
            await until(lambda: messages()[-1]["event"] == "fault_ended", "end of the fault")
            await answers(protecting, "/metrics", 200, 'threefold_losses_undecided{system="crm"} 0.0')


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="needs Prometheus")
async def test_the_alert_and_the_snapshot_outlast_a_restart_and_prune() -> None:
    async with site() as here:
        here.configure(more='[retention]\npitr = "1s"\ndaily = 0\nweekly = 0\nmonthly = 0\n')
        with prometheus(here.home) as server:
            protecting = start(here, "protect")
            await here.primary.sql(NOTES)
            await until(here.leader, "beacon")
            await here.done("snapshot")
            copy = await copy_now(here)
            await here.primary.sql("INSERT INTO notes VALUES ('one')")
            await replace_primary(here, copy)
            (loss,) = (await counted(here, protecting))["losses"]
            await server.fires("CommitsLost")
            # The count changes the labels, so the alert that has fired may be the one from before the count.
            await server.has('ALERTS{alertstate="firing", transactions="1", tables="public.notes (database postgres)"}')
            protecting.kill()
            await server.fires("ProcessDown")
            assert "CommitsLost" in await server.firing()
            assert (await here.status_when(lambda status: status["losses"]))["losses"] == [loss]
            await start(here, "protect").wait_for_output("streaming")
            for _ in range(2):
                await here.done("snapshot")
            snapshot = shlex.split(loss["command"])[3]
            assert "loss" in (await here.done("prune", "--dry-run"))["kept"][snapshot]
            assert str(loss["id"]) in (await here.refused("status", "--accept-loss", "999"))["hint"]
            await here.done("status", "--accept-loss", str(loss["id"]))
            await server.resolves("CommitsLost")
            assert snapshot not in (await here.done("prune", "--dry-run"))["kept"]
            assert (await here.done("store", "scrub"))["findings"] == []


@pytest.mark.slow
@pytest.mark.parametrize("major", [pytest.param(15, marks=pytest.mark.postgres15), 18])
async def test_each_kind_of_transaction_is_counted(major: int) -> None:
    async with site(major, settings={"max_prepared_transactions": "5"}) as here:
        protecting, sql = await here.protect(), here.primary.sql
        for name in ("early", "nested", "decided", "undecided", "emptied", "undone"):
            await sql(f"CREATE TABLE {name} (id int)")
        for name in ("other", "closed"):
            await sql(f"CREATE DATABASE {name}")
            await sql(NOTES, dbname=name)
        numbers = "SELECT oid, 'notes'::regclass::oid FROM pg_database WHERE datname = 'closed'"
        ((closed, unnamed),) = await sql(numbers, dbname="closed")
        await here.done("snapshot")
        async with await psycopg.AsyncConnection.connect(here.primary.dsn()) as early:
            await early.execute("INSERT INTO early VALUES (1)")
            await sql("BEGIN; INSERT INTO decided VALUES (1); PREPARE TRANSACTION 'a'")
            await sql("SELECT pg_switch_wal()")
            await sql("INSERT INTO undone VALUES (1)")
            copy = await copy_now(here)
        await sql("COMMIT PREPARED 'a'")
        await sql("BEGIN; INSERT INTO undecided VALUES (1); PREPARE TRANSACTION 'b'")
        await sql("BEGIN; INSERT INTO undone VALUES (1); PREPARE TRANSACTION 'c'")
        await sql("ROLLBACK PREPARED 'c'")
        await sql(
            "BEGIN; SAVEPOINT a; INSERT INTO nested VALUES (1); SAVEPOINT b; INSERT INTO undone VALUES (1); "
            "ROLLBACK TO b; COMMIT"
        )
        await sql("TRUNCATE emptied")
        await sql("CREATE TABLE created AS SELECT 1")
        await sql("CREATE ROLE someone")
        await sql("SELECT pg_logical_emit_message(true, 'outbox', 'text')")
        for name in ("other", "closed"):
            await sql("INSERT INTO notes VALUES ('one')", dbname=name)
        await here.caught_up()
        protecting.kill()
        await replace_primary(here, copy, wait=False)
        await sql("SET synchronous_commit = local; ALTER DATABASE closed ALLOW_CONNECTIONS false")

        (loss,) = (await counted(here, await here.protect()))["losses"]
        assert (loss["transactions"], loss["prepared"], loss["exact"]) == (10, 1, True)
        written = ("early", "decided", "undecided", "nested", "created")
        tables = _tables(loss)
        # The lost log names the closed database's table only if it happens to have an image of its page of pg_class.
        names = (f"(unknown relation {unnamed})", "(unknown schema).notes")
        assert sum(tables.pop((f"with OID {closed}", name), 0) for name in names) == 1
        assert tables == {
            **{("postgres", f"public.{name}"): 1 for name in written},
            ("postgres", "public.emptied"): 0,
            ("other", "public.notes"): 1,
        }


@pytest.mark.slow
async def test_rolled_back_work_and_maintenance_are_no_loss() -> None:
    async with site() as here:
        protecting, sql = await here.protect(), here.primary.sql
        await sql(f"{NOTES}; INSERT INTO notes SELECT generate_series(1, 1000); DELETE FROM notes WHERE text <> '1'")
        await here.done("snapshot")
        copy = await copy_now(here)
        await sql("BEGIN; INSERT INTO notes VALUES ('never'); ROLLBACK")
        for statement in ("VACUUM", "ANALYZE", "SELECT * FROM notes FOR UPDATE", "CHECKPOINT"):
            await sql(statement)
        await replace_primary(here, copy)
        status = await counted(here, protecting)
        assert [each["state"] for each in status["losses"]] == ["none"]
        await here.status_when(lambda status: status["protection"] == "protected")


@pytest.mark.slow
async def test_an_older_copy_on_the_same_timeline_is_a_loss() -> None:
    async with site() as here:
        protecting = await here.protect()
        await here.done("snapshot")
        await here.primary.sql(NOTES)
        copy = await copy_now(here)
        await here.primary.sql("INSERT INTO notes VALUES ('one')")
        await replace_primary(here, copy, promote=False)
        (loss,) = (await counted(here, protecting))["losses"]
        assert (loss["transactions"], loss["exact"], _tables(loss)) == (1, True, {("postgres", "public.notes"): 1})


@pytest.mark.slow
async def test_a_recovery_to_a_chosen_moment_is_decided_and_an_unreadable_count_is_unknown() -> None:
    async with site() as here:
        protecting = await here.protect()
        await here.done("snapshot")
        await here.primary.sql(NOTES)
        end, *_ = await here.log_end()
        await here.primary.sql("INSERT INTO notes VALUES ('a mistake')")
        protecting.kill()
        here.destroy_primary()
        await here.recover("--to", str(end))
        protecting = await here.protect()
        await here.sync()
        status = await counted(here, protecting)
        assert [each["state"] for each in status["losses"]] == ["deliberate"]
        await here.status_when(lambda status: status["protection"] == "protected")

        async with here.parts() as parts:
            (part,) = (await read_extent(parts.stores, parts.keyring, parts.clock)).earlier
            assert marked([replace(part, reason=part.reason.partition(";")[0])]) == [], "as earlier releases stored it"
            for store in parts.stores.values():
                await store.delete([f"documents/losses/{part.ended_by:010}-count"])
            (loss,) = await StoredLosses(parts.stores, parts.keyring, parts.clock).read([part])
        assert loss.state is LossState.UNKNOWN
        code, line = await _check(here)
        assert code == 3
        assert "not counted yet" in line
