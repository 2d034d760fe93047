"""`threefold records watch` and `changes` as processes, with real stores and a webhook."""

from __future__ import annotations

import json
import os
import shutil
import signal
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
import pytest

from tests.support.postgres.cluster import BOTH
from tests.support.postgres.suspended import without_background_writer
from tests.support.postgres.wal_log import commit, flushed
from tests.support.sites.protect_process import Process, Site, site, until
from tests.support.waiting import Polls
from threefold.features.undo.alerts.log_follower import LogFollower
from threefold.features.undo.records_results import Author, UndoRequest
from threefold.features.undo.undo_wiring import open_records
from threefold.features.undo.watcher_beacon import read_state
from threefold.kernel.errors import Refused
from threefold.kernel.output.progress import NoProgress
from threefold.kernel.protocols.webhook_signature import sign

TABLES = "".join(
    f"CREATE TABLE {name} AS SELECT generate_series(1, {rows}) id;"
    for name, rows in (("large", 3000), ("small", 100), ("sessions", 2000))
)
ALERTS = '[alerts]\nwebhook = "env:HOOK"\nsecret = "env:HOOK_SECRET"\ninterval = "200ms"\nignore = ["sess*"]\n'


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        status = self.server.status
        self.server.requests.append((status, self.headers, self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(status)
        self.send_header("Location", "/elsewhere")
        self.end_headers()

    def log_message(self, *_) -> None: ...


class Receiver(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.status, self.requests = 200, []

    async def alerts(self, number: int, watcher: Process) -> list[dict]:
        """Waits for this number of different accepted alerts."""

        def accepted() -> dict:
            return {head["Webhook-Id"]: json.loads(body) for status, head, body in self.requests if status == 200}

        await until(lambda: len(accepted()) >= number, f"{number} alerts", 60, lambda: watcher.output)
        return list(accepted().values())


@pytest.fixture
def receiver():
    with Receiver() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


async def _prepare(env: Site, receiver: Receiver) -> Process:
    env.secrets |= {"HOOK": f"http://me:pw@127.0.0.1:{receiver.server_port}/hidden-path", "HOOK_SECRET": "signing key"}
    env.configure(more=ALERTS)
    protecting = await env.protect()
    await commit(env.primary, f"{TABLES} ANALYZE large, small")
    return protecting


def _start(env: Site, *arguments: str) -> Process:
    command = ["-c", "from threefold.cli.main import run; run()", *arguments, "--config", env.config]
    env.processes.append(Process(command, env.home / f"records-{len(env.processes)}.log", env.environment()))
    return env.processes[-1]


async def _watch(env: Site) -> Process:
    watcher = _start(env, "records", "watch")
    await watcher.wait_for_output("watching for mass changes")
    return watcher


async def _watched_status(env: Site) -> dict:
    return await env.status_when(lambda status: status["watcher"]["state"] != "unknown")


async def _status_shows(env: Site, *texts: str) -> None:
    async for _ in Polls(f"status with {texts}", output=lambda: env.processes[-1].output):
        shown = await _text(env, "status", "--verbose")
        if all(text in shown for text in texts):
            break


async def _until_saved(env: Site, condition) -> None:
    async with env.parts() as parts:

        async def saved() -> bool:
            state = await read_state(parts.stores, parts.keyring)
            return state is not None and bool(condition(state))

        await until(saved, "the watcher's beacon")


async def _text(env: Site, *arguments: str) -> str:
    process = _start(env, *arguments)
    assert await process.ended() == 0, process.output
    return process.output


@pytest.mark.slow
@pytest.mark.parametrize("major", BOTH)
async def test_mass_changes_reach_log_status_and_webhook(major, receiver) -> None:
    async with site(major) as env:
        await _prepare(env, receiver)
        await env.done("snapshot")
        watcher = await _watch(env)
        assert os.getpriority(os.PRIO_PROCESS, watcher.pid) >= 10
        for harmless in (
            "DELETE FROM sessions",
            "DELETE FROM large WHERE id <= 100",
            "VACUUM FULL small",
            "BEGIN; DELETE FROM large; ROLLBACK",
        ):
            await env.primary.sql(harmless)
        wrong = ("UPDATE large SET id = 0", "DELETE FROM small WHERE id <= 50", "TRUNCATE small", "DROP TABLE small")
        xids = [await commit(env.primary, each) for each in wrong]
        alerts = await receiver.alerts(4, watcher)
        assert [each["transaction"] for each in alerts] == xids
        assert [each["rule"] for each in alerts] == ["rows", "table_percent", "replaced", "replaced"]
        assert "public.small: truncated or dropped" in alerts[3]["text"]
        command = f"threefold records undo {xids[0]} --config {env.config}"
        assert command in alerts[0]["text"]
        assert command in watcher.output
        _, headers, body = receiver.requests[0]
        assert headers["Webhook-Signature"] in {sign("signing key", int(time.time()) - ago, body) for ago in range(90)}
        assert headers["Authorization"] == "Basic bWU6cHc="

        await _until_saved(env, lambda state: len(state.alerts) == 4)
        status = await _watched_status(env)
        assert (status["watcher"]["state"], status["alerts"][-1]["command"]) == ("watching", command)
        listed = await _text(env, "records", "changes", "--table", "large", "--since", "2020-01-01 14:05")
        assert f"  public.large: 2,900 updated\n  {command}\n" in listed
        assert max(len(line) for line in listed.splitlines() if "--config" not in line) <= 80
        watcher.signal(signal.SIGTERM)
        assert await watcher.ended() == 0
        await _status_shows(env, "Mass changes of records are not watched", f"threefold records undo {xids[3]}")


@pytest.mark.slow
async def test_an_undo_is_marked_and_an_unreadable_catalog_is_reported(receiver) -> None:
    async with site() as env:
        await _prepare(env, receiver)
        await env.primary.sql("CREATE DATABASE shop")
        await env.done("snapshot")
        rules = env.primary.server.data_dir / "pg_hba.conf"
        rules.write_text(f"host shop all all reject\n{rules.read_text()}")
        await env.primary.sql("SELECT pg_reload_conf()")
        watcher = await _watch(env)
        wrong = await commit(env.primary, "UPDATE small SET id = -id")
        await _text(env, "records", "undo", str(wrong), "--apply")
        assert f"This is an undo of transaction {wrong}." in (await receiver.alerts(2, watcher))[1]["text"]
        await _until_saved(env, lambda state: state.alerts and state.alerts[0].marks)
        await _status_shows(env, "taken back by transaction")
        assert watcher.output.count("cannot read table names") == 1


@pytest.mark.slow
async def test_only_a_change_after_the_first_snapshot_is_offered_for_undo(receiver) -> None:
    async with site() as env:
        await _prepare(env, receiver)
        await commit(env.primary, "UPDATE large SET id = 1")
        watcher = await _watch(env)
        early = await commit(env.primary, "UPDATE large SET id = 2")
        assert "records undo" not in await _text(env, "records", "changes")
        await env.done("snapshot")
        late = await commit(env.primary, "UPDATE large SET id = 3")
        offers = [(each["transaction"], "records undo" in each["text"]) for each in await receiver.alerts(2, watcher)]
        assert offers == [(early, False), (late, True)]


@pytest.mark.slow
async def test_no_alert_is_lost_in_a_kill_or_an_outage(receiver) -> None:
    async with site() as env:
        await _prepare(env, receiver)
        watcher, receiver.status = await _watch(env), 302
        with psycopg.connect(env.primary.dsn()) as long:
            xids = [long.execute("DELETE FROM large WHERE id <= 100 RETURNING txid_current()").fetchone()[0]]
            await env.primary.sql("CHECKPOINT")
            xids.append(await commit(env.primary, "UPDATE small SET id = id"))
            await _until_saved(env, lambda state: state.webhook_trouble and len(receiver.requests) > 1)
            watcher.kill()
            long.execute("DELETE FROM large WHERE id <= 200")
        assert "hidden-path" not in watcher.output
        seen = (await _watched_status(env))["watcher"]
        assert (seen["state"], seen["webhook_trouble"]) == ("stopped", "HTTP status 302")
        receiver.status = 200
        watcher = await _watch(env)
        assert {each["transaction"] for each in await receiver.alerts(2, watcher)} == set(xids)
        assert len({headers["Webhook-Id"] for _, headers, _ in receiver.requests}) == 2
        assert watcher.output.count('"mass change"') == 1

        watcher.signal(signal.SIGSTOP)
        last = await commit(env.primary, "DELETE FROM large")
        await env.primary.server.stop("immediate")
        for name in ("S1", "S2"):
            env.stores[name].kill()
        watcher.signal(signal.SIGCONT)
        await watcher.wait_for_output("cannot check for mass changes")
        env.stores["S1"].start()
        await env.stores["S1"].ready()
        await _until_saved(env, lambda state: str(env.primary.server.port) in state.trouble)
        assert (await _watched_status(env))["watcher"]["state"] == "behind"
        await env.primary.server.start()
        assert (await receiver.alerts(3, watcher))[2]["transaction"] == last


@pytest.mark.slow
async def test_watcher_follows_a_new_timeline_and_a_new_part(receiver) -> None:
    async with site() as env:
        protecting = await _prepare(env, receiver)
        await env.done("snapshot")
        watcher = await _watch(env)
        protecting.kill()
        env.destroy_primary()
        await env.recover()
        protecting = await env.protect()
        await env.sync()
        xid = await commit(env.primary, "UPDATE large SET id = 1")
        assert (await receiver.alerts(1, watcher))[0]["transaction"] == xid

        watcher.signal(signal.SIGSTOP)
        server, copy = env.primary.server, env.primary.folder / "copy"
        await server.stop("fast")
        shutil.copytree(server.data_dir, copy, symlinks=True)
        await server.start()
        discarded = await commit(env.primary, "DELETE FROM large")
        protecting.kill()
        await server.stop("immediate")
        shutil.rmtree(server.data_dir)
        copy.rename(server.data_dir)
        await server.start()
        await env.protect()
        assert await commit(env.primary, "DELETE FROM small") == discarded
        await env.status_when(lambda status: not any(alert["command"] for alert in status["alerts"]))
        async with env.parts() as parts, open_records(parts) as records:
            with pytest.raises(Refused, match="not in this database's history"):
                await records.undo(NoProgress(), UndoRequest(discarded), Author("Tess"))
        watcher.signal(signal.SIGCONT)
        _, earlier, newest = await receiver.alerts(3, watcher)
        assert (earlier["rows"], earlier["command"], newest["rows"]) == (3000, "", 100)
        await _until_saved(env, lambda state: len(state.alerts) == 3 and not state.alerts[0].command)


@pytest.mark.slow
async def test_follower_reads_only_new_entries() -> None:
    async with site(settings={"autovacuum": "off"}) as env:
        await env.protect()
        await env.primary.sql("CREATE TABLE t (id int)")
        async with env.parts() as parts, without_background_writer(env.primary):
            follower = LogFollower(parts.stores, parts.keyring, parts.clock)
            await follower.newest()
            first = await flushed(env.primary)

            def requests() -> int:
                return sum(each.requests for store in parts.stores.values() for each in store.traffic())

            # The first entries are too large for a bundle.
            for commits, max_requests in ((256, 900), (512, 200), (1, 12), (0, 6)):
                start = await flushed(env.primary)
                with psycopg.connect(env.primary.dsn(), autocommit=True) as connection:
                    for _ in range(commits):
                        connection.execute("INSERT INTO t VALUES (1)")
                end = await flushed(env.primary)

                async def announced(end=end) -> bool:
                    return (await env.leader()).settled >= end

                await until(announced, "the leader's beacon")
                before, log = requests(), await follower.newest()
                assert sum([len(data) async for _, _, data in log.read(start, end)]) == end - start
                assert 0 < requests() - before <= max_requests
                follower.drop_before(end)

            assert len(log.extent.found.recent) < 256
            whole = await LogFollower(parts.stores, parts.keyring, parts.clock).newest()
            assert [each async for each in log.read(first, end)] == [each async for each in whole.read(first, end)]
