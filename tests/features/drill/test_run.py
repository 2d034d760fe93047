"""`threefold drill run` on a third-party database: passing, failing, interrupted, and during a disaster."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import pwd
import shutil
import signal
import threading
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg
import pytest
import pytest_asyncio

from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, small_disk
from tests.support.processes import has_ended
from tests.support.sites.drill_site import (
    answer,
    assert_nothing_left,
    begin,
    command,
    configure,
    drill,
    finished,
    lines,
    processes,
    psql,
    start,
)
from tests.support.sites.protect_process import Process, site, until
from tests.support.waiting import HANG_S, observe
from threefold.features.drill.disaster import DisasterWatch
from threefold.features.drill.drill_preparation import LogAtStart, recovery_point
from threefold.features.drill.drill_wiring import disaster_watch
from threefold.features.plan.incident_timeline import IncidentEntry
from threefold.features.plan.stored_plan import StoredEntries
from threefold.kernel.lsn import Lsn
from threefold.protect.components import journal_of
from threefold.protect.sites.agent_beacon import SiteAgentStatus, write_agent
from threefold.recover.plan.recovery_log import open_quorum_log
from threefold.recover.plan.replay_plan import choose
from threefold.recover.plan.targets import Latest
from threefold.storage.traffic.traffic_recorder import read_record
from threefold.storage.vault.chunk_store import Vault

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
# Python may be installed in a folder that only root can read.
IMPORTS = (
    "import os, _strptime, encodings.idna, importlib.readers; "
    "import threefold.cli.drill.run, threefold.ui.printing.pdf, threefold.kernel.process.log_format"
)
WAITING = "sleep 600 & touch waiting; sleep 600"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared():
    async with site(18) as running:
        await running.protect()
        await running.primary.sql("""CREATE ROLE shop LOGIN PASSWORD 'of the shop';
            CREATE TABLE customers (id int PRIMARY KEY); CREATE TABLE orders (customer int REFERENCES customers);
            INSERT INTO customers SELECT generate_series(1, 1000); GRANT ALL ON customers, orders TO shop""")
        await running.done("snapshot")
        yield running


@pytest.fixture
def here(shared):
    configure(shared)
    (shared.home / "waiting").unlink(missing_ok=True)
    return shared


async def waiting_drill(here) -> Process:
    configure(here, command(WAITING))
    process = begin(here)
    await until(lambda: (here.home / "waiting").exists() or process.code is not None, "the application's check")
    assert process.code is None, process.output
    return process


def reports(here) -> list[Path]:
    return sorted((here.home / "drills/crm").glob("*/report.json"))


async def recoveries(here) -> int:
    async with here.parts() as parts:
        records = [await read_record(parts.stores, verb, parts.keyring) for verb in ("drill", "recover")]
    return sum(len(each.recovered) for each in records)


async def test_a_drill_needs_no_preparation_and_lists_the_replayed_commits(here):
    here.configure()
    before = await answer(here, "--dry-run")
    assert "Default rates, not measured: snapshot 150 MB/s, log 80.0 MB/s, 3 s fixed." in before["estimate"]["basis"][1]
    assert not reports(here)
    for customer in range(1, 8):
        await here.primary.sql("INSERT INTO orders VALUES (%s)", (customer,))
    ((flushed,),) = await here.primary.sql("SELECT pg_current_wal_flush_lsn()::text")

    result = await finished(begin(here, TMPDIR=str(here.home / "work")), 0)
    assert_nothing_left(here)
    assert {each["table"]: each["rows"] for each in result["integrity"]["tables"]} == {
        "public.customers": 1000,
        "public.orders": 7,
    }
    assert not [each for each in result["integrity"]["checks"] + result["isolation"]["proofs"] if not each["passed"]]
    point = result["recovery_point"]
    assert Lsn.parse(point["replayed_to"]) >= Lsn.parse(point["confirmed_end"]) >= Lsn.parse(flushed)
    assert point["replayed_count"] == len(point["replayed"]) >= 7
    assert (point["lost_count"], point["lost_seconds"]) == (0, 0)
    assert [phase["name"] for phase in result["phases"]] == ["plan", "restore", "wal", "replay", "application"]
    assert result["recovery_seconds"] == pytest.approx(sum(phase["seconds"] for phase in result["phases"]))
    assert all(step["sha256"] == hashlib.sha256(step["output"].encode()).hexdigest() for step in result["steps"])
    assert result["cost"]["disk_bytes"] < result["estimate"]["disk_bytes"]
    assert 10**6 < sum(store["bytes_read"] for store in result["cost"]["stores"]) < result["estimate"]["download_bytes"]
    assert [each["text"].partition(":")[0] for each in result["deviations"]] == ["The application itself"]
    assert [step["name"] for step in result["steps"] if step["outcome"] != "passed"] == ["application"]
    assert [each["passed"] for each in result["new_machine"]] == [True, True]
    page = (Path(result["report"]["folder"]) / "report.html").read_text()
    assert all(text in page for text in ("Files outside the database", "master key (file:", "with it: S1, S2, S3"))
    assert not await here.primary.sql("SELECT FROM pg_largeobject_metadata")

    after = await answer(here, "--dry-run")
    assert not after["timing"]["rates"]["log_bytes"]["drill_at"]  # so little log gives no rate
    assert result["timing"]["measured"]["total"] == pytest.approx(
        sum(e["seconds"] for e in result["phases"][:-1]), abs=0.01
    )
    assert (await answer(here, "--if-due"))["due"] is False
    assert "default" in (await answer(here, "--plan", "other", code=2))["hint"]


async def test_a_command_gets_the_copy_and_no_secret_and_a_missed_objective_fails_the_drill(here):
    check = f"env; {psql(here, 'INSERT INTO orders VALUES (999)')}; setsid sleep 600 &"
    people = 'participants = { Database = "A. Meyer" }\nresolve_days = 0'
    configure(here, f'{command(check)}user = "shop"\nrto = "1ms"\n{people}')
    counted = await recoveries(here)
    result = await drill(here, 1)
    assert [each["passed"] for each in result["application"]] == [True]
    output = next(step["output"] for step in result["steps"] if step["name"] == "application")
    assert "PGUSER=shop" in output
    assert result["criteria"]["command"] == check
    assert "setsid sleep 600" in (Path(result["report"]["folder"]) / "report.html").read_text()
    assert "PGPASSWORD=[password]" in output
    assert not any(secret in json.dumps(result) for secret in (PASSWORD, "the secret of"))
    assert not await here.primary.sql("SELECT FROM orders WHERE customer = 999")
    assert (result["outcome"], result["failure"]["step"]) == ("failed", "objectives")
    assert [(each["owner"], each["due"]) for each in result["deviations"]] == [("A. Meyer", result["ended_at"][:10])]
    assert await recoveries(here) == counted


@contextmanager
def web_application(port: int):
    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            try:
                with psycopg.connect(
                    host="127.0.0.1", port=port, user="shop", password="of the shop", dbname="postgres"
                ) as c:
                    c.execute("UPDATE customers SET id = id WHERE id = 500")
                self.send_response(200)
            except psycopg.Error:
                self.send_response(503)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/check"
        server.shutdown()


async def test_a_url_passes_with_the_copy_and_a_command_that_ignores_the_copy_fails(here):
    port = free_port()
    with web_application(port) as url:
        configure(here, f'url = "{url}"\nport = {port}\n{command("true")}')
        result = await drill(here, 1)
    assert [each["passed"] for each in result["application"]] == [True, False]
    assert "never logged in to the copy" in result["failure"]["reason"]


async def test_a_url_that_uses_production_fails(here):
    with web_application(here.primary.server.port) as url:
        configure(here, f'url = "{url}"\nport = {free_port()}')
        result = await drill(here, 1)
    assert "works without the copy" in result["failure"]["reason"]


async def test_a_command_is_killed_at_its_time_limit_also_in_a_drill_without_root(here):
    configure(here, f'{command("echo connecting; sleep 600 & sleep 600")}timeout = "3s"', work=here.home / "work/own")
    code = ""
    if os.geteuid() == 0:
        user = pwd.getpwnam(here.primary.server.account.name)
        (here.home / "work/own").mkdir(parents=True)
        for path in (here.home / "work/own", here.home / "master.key"):
            os.chown(path, user.pw_uid, user.pw_gid)
        code = f"{IMPORTS}; os.setgroups([]); os.setgid({user.pw_gid}); os.setuid({user.pw_uid})"
    (here.home / "own-reports").mkdir()
    (here.home / "own-reports").chmod(0o777)
    trusted = str(shutil.copyfile(os.environ["SSL_CERT_FILE"], here.home / "trusted.pem"))
    process = begin(
        here, first=code, THREEFOLD_DRILL__REPORTS="own-reports", HOME="/nonexistent", SSL_CERT_FILE=trusted
    )
    try:
        result = await finished(process, 1)
    finally:
        os.chown(here.home / "master.key", os.geteuid(), -1)
        (here.home / "work/own").rmdir()
    assert result["failure"]["step"] == "application", result["failure"]
    assert "did not end within 3 s: connecting" in result["failure"]["reason"]
    assert [each["passed"] for each in result["isolation"]["proofs"]] == [True] * 3
    assert_nothing_left(here)


async def test_a_second_drill_is_refused_and_the_next_one_reports_a_killed_one(here):
    first = await waiting_drill(here)
    second = await answer(here, code=3)
    assert (second["exit_code"], second["error"]) == (3, "another drill of this system is running")
    assert len(processes(here)) > 3
    first.kill()
    await until(lambda: not processes(here), "the end of the copy and of the command")
    assert list((here.home / "work").glob("*/data"))

    third = begin(here)
    await third.wait_for_output("replaying the log")
    assert Path(f"/proc/{third.pid}/oom_score_adj").read_text() == "1000\n"
    third.signal(signal.SIGINT)
    result = await finished(third, 1)
    assert_nothing_left(here)
    assert result["failure"]["reason"] == "it was interrupted by Ctrl-C"
    assert [step["outcome"] for step in result["steps"]][-2:] == ["failed", "passed"]
    killed = reports(here)[-2].read_text()
    assert "process was killed" in killed
    assert "checked by the next drill" in killed


async def test_too_little_disk_is_refused_before_anything_is_fetched(here):
    with small_disk(8) as place:
        configure(here, work=place)
        before = reports(here)
        error = await answer(here, code=3)
        assert (error["exit_code"], reports(here), list(place.iterdir())) == (3, before, [])
    assert "work_dir" in error["hint"]


async def test_a_drill_ends_before_the_disk_is_full(here):
    with small_disk(400) as place:
        writer = 'while head -c 500000 /dev/zero >> "$HOME/grows"; do sleep 0.01; done'
        leave_30_mb = f'fallocate -l $(($(df --output=avail -B1 {place} | tail -1) - 30000000)) "$HOME/large"'
        configure(here, command(f"{leave_30_mb}; {writer}"), work=place)
        result = await finished(begin(here), 1)
        assert not list(place.iterdir())
    assert (result["failure"]["step"], "full disk would harm" in result["failure"]["reason"]) == ("application", True)


async def test_without_a_sandbox_the_drill_says_so_and_leaves_productions_tablespaces_alone(here):
    account = here.primary.server.account
    for name in ("in_snapshot", "in_log"):
        (here.home / name).mkdir()
        os.chown(here.home / name, account.uid, account.gid)
        await here.primary.sql(f"CREATE TABLESPACE {name} LOCATION '{here.home / name}'")
        await here.primary.sql(f"CREATE TABLE {name} TABLESPACE {name} AS SELECT 1 AS n")
        if name == "in_snapshot":
            await here.done("snapshot")
    await here.primary.sql("CHECKPOINT")

    def files() -> dict[Path, bytes]:
        return {each: each.read_bytes() for each in here.home.glob("in_*/**/*") if each.is_file()}

    before = files()
    configure(here, command(psql(here, "UPDATE in_snapshot SET n = 2", "UPDATE in_log SET n = 2", "CHECKPOINT")))
    bare = "from threefold.features.drill.sandbox import Sandbox; Sandbox.of_this_machine = Sandbox"
    result = await finished(begin(here, first=bare), 0)
    assert_nothing_left(here)
    assert files() == before != {}
    assert [each["text"].partition(":")[0] for each in result["deviations"]] == ["The copy cannot connect"]
    assert "this machine cannot restrict it" in result["isolation"]["not_covered"][-1]


async def test_a_certificate_that_no_store_has_is_a_deviation():
    async with site(15) as here:
        data = here.primary.server.data_dir
        pem = here.home / "server.pem"
        self_signed = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout $0 -out $0 && chmod 600 $0"
        assert await (await asyncio.create_subprocess_exec("sh", "-c", self_signed, pem)).wait() == 0
        os.chown(pem, here.primary.server.account.uid, -1)
        for name, value in (("ssl_cert_file", pem), ("ssl_key_file", pem), ("ssl", "on")):
            await here.primary.sql(f"ALTER SYSTEM SET {name} = '{value}'")
        (data / "pg_hba.conf").write_text((data / "pg_hba.conf").read_text().replace("\nhost ", "\nhostssl "))
        await here.primary.sql("SELECT pg_reload_conf()")
        await here.protect()
        await here.done("snapshot")
        configure(here)
        result = await drill(here)
    assert any(f"no store has {pem}" in deviation["text"] for deviation in result["deviations"]), result


async def test_commits_after_the_replays_end_are_listed_as_lost(here, tmp_path):
    ((kept,),) = await here.primary.sql("SELECT pg_current_wal_insert_lsn()::text")
    for _ in range(3):
        await here.primary.sql("UPDATE customers SET id = id WHERE id = 500")
    async with here.parts() as parts:
        log = await open_quorum_log(parts.stores, parts.keyring, parts.clock, print)
        plan = choose(
            (await Vault(parts.stores, parts.keyring, parts.clock).catalogue()).summaries, log.extent, Latest()
        )
        known, unknown = [
            await recovery_point(LogAtStart(log, doubt), plan, Lsn.parse(kept), tmp_path, parts.clock)
            for doubt in ("", "durability is async")
        ]
    assert known.lost_count == len(known.lost) >= 3
    assert known.lost_seconds > 0
    assert (unknown.lost_count, unknown.lost_seconds, unknown.lost) == (None, None, known.lost)


async def test_only_a_living_agents_verdict_of_a_lost_site_is_a_disaster(here):
    now = datetime.now(UTC).isoformat()
    lost = SiteAgentStatus("eu", "run", 1, now, "host", "machine", 1, "suspect", "standby", verdict="site-failure")
    old = replace(lost, at="2020-01-01T00:00:00+00:00")
    async with here.parts() as parts:
        for status, stops in ((old, False), (replace(lost, verdict="store-failure"), False), (lost, True)):
            for store in parts.stores.values():
                await write_agent({store.name: store}, status, parts.keyring, parts.clock)
            watch = DisasterWatch(parts.stores, parts.keyring, parts.clock, journal_of(parts), sites=["eu"], system="")
            assert ("reports the active site as lost" in await watch.look()) == stops


async def test_an_incident_about_a_lost_site_is_a_disaster_until_it_is_resolved(here):
    now = datetime.now(UTC)
    facts = {"title": "The site is lost", "scenario": "site-lost", "began_at": now.isoformat()}
    async with here.parts() as parts:
        entries, watch = StoredEntries(parts.stores, parts.keyring, parts.clock, print), disaster_watch(parts)
        await entries.add(IncidentEntry("1", "flood", now, "opened", "", data=facts))
        reason = await watch.look()
        await entries.add(IncidentEntry("2", "flood", now, "resolved", ""))
        assert (reason, await watch.look()) == ('the incident "The site is lost" is not resolved', "")


async def test_a_silent_leader_and_two_lost_stores_are_disasters(here, monkeypatch):
    monkeypatch.setattr("threefold.features.drill.disaster.SILENCE_S", 1.0)
    async with here.parts() as parts:
        leader, stores = (
            DisasterWatch(parts.stores, parts.keyring, parts.clock, journal_of(parts), sites=[], system="")
            for _ in range(2)
        )
        assert await leader.look() == await stores.look() == ""
        here.processes[0].signal(signal.SIGSTOP)
        try:
            assert await asyncio.wait_for(leader.wait(), HANG_S) == "the protection service has stopped reporting"
            for name in ("S1", "S2"):
                here.stores[name].stop()
            assert "fewer than two stores answer" in await asyncio.wait_for(stores.look(), 60)
        finally:
            for name in ("S1", "S2"):
                here.stores[name].resume()
            here.processes[0].signal(signal.SIGCONT)
    await here.whole()


async def test_a_real_recovery_stops_the_drill(here):
    process = await waiting_drill(here)
    process.signal(signal.SIGSTOP)  # the recovery begins and ends between two looks
    assert await start(here, "recover", "--into", str(here.home / "recovered")).ended() == 0
    process.signal(signal.SIGCONT)
    result = await finished(process, 3)
    assert (result["outcome"], result["failure"]["step"]) == ("stopped", "application")
    assert result["failure"]["reason"] == "`threefold recover` has run on this machine"
    assert_nothing_left(here)


async def test_a_lost_store_does_not_stop_the_drill_and_a_switch_order_does(here):
    """The last test: it leaves a switch in the journal."""
    process = await waiting_drill(here)
    here.stores["S1"].kill()
    await observe(2)
    assert process.code is None
    running = processes(here)
    async with here.parts() as parts:
        await journal_of(parts, by="test").order(to="recovery", reason="the site is lost")
        await until(lambda: all(map(has_ended, running)), "the stop")
    result = await finished(process, 3)
    assert (result["outcome"], result["failure"]["step"]) == ("stopped", "application")
    assert "switch 1 to recovery was ordered" in lines(process, "error")[0]["error"]
    assert_nothing_left(here)

    before = reports(here)
    assert "no drill starts during a disaster" in (await answer(here, code=3))["error"]
    assert reports(here) == before
    assert_nothing_left(here)
