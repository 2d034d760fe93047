"""`threefold up` for an existing database: from an unprepared primary, through a disaster, to protected again."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.command_line import last_line, place, threefold
from tests.support.invariant import check_invariant
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.processes import VERB, Process
from tests.support.sites.remedies import commands_in, faults_in, remedy_in, remedy_in_text
from tests.support.waiting import until
from threefold.postgres.server.process import Server
from threefold.protect.guard.guard_process import guard_pid
from threefold.settings.home import Home
from threefold.storage.vault.server_record import grant_rules

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]
RUNNING = "Threefold is running."
ADMIN = ("--admin", SUPERUSER)


@asynccontextmanager
async def _up(home: Home, until: str, *options: str) -> AsyncIterator[Process]:
    environment = {"PGPASSWORD": PASSWORD, "THREEFOLD_METRICS_LISTEN": "off"}
    up = Process(["-c", VERB, "up", home.folder, *options], home.folder.parent / "up.log", environment)
    try:
        await up.wait_for_output(until)
        yield up
    finally:
        up.signal(signal.SIGTERM)
        await up.ended()
        print(up.output)


async def _threefold(*arguments: str | Path) -> dict[str, object]:
    done = await asyncio.to_thread(threefold, *map(str, arguments), "--json", PGPASSWORD=PASSWORD)
    assert done.returncode == 0, done.stdout + done.stderr
    return last_line(done)


async def _init(place: Path, primary: Cluster, *options: str | Path) -> Home:
    dsn = f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"
    await _threefold("init", place / "crm", "--database", dsn, "--port", str(free_port(3)), *options)
    return Home.at(place / "crm")


async def test_from_an_unprepared_primary_through_a_disaster_to_protected_again(place: Path, monkeypatch) -> None:
    for name in [name for name, value in os.environ.items() if PASSWORD in value]:  # from the site of an earlier test
        monkeypatch.delenv(name)
    async with cluster(18, settings={"fsync": "on"}) as primary:
        (primary.server.data_dir / "pg_hba.conf").write_text(f"host all {SUPERUSER} 127.0.0.1/32 scram-sha-256\n")
        await primary.set(work_mem="5MB")
        (uploads := place / "uploads").mkdir()
        home = await _init(place, primary, "--files", uploads)

        async with _up(home, RUNNING, *ADMIN) as up:
            assert ": protected" in up.output
            assert await primary.sql("SHOW synchronous_standby_names") == [("FIRST 2 (threefold, threefold_files)",)]
            assert PASSWORD not in up.output + Path(f"/proc/{_pid(home, 'protect')}/environ").read_text()
            await until(lambda: "All three stores are on this machine" in up.output, "the list of what is left to do")
            assert up.output.count(" are on this machine") == 1
            (uploads / "offer.pdf").write_text("offer")
            await primary.sql("CREATE TABLE attachments AS SELECT 'offer.pdf' AS path")
            primary.server.kill()
            os.kill(_pid(home, "S1"), signal.SIGKILL)
            for lost in (home.storage("S1"), uploads):
                shutil.rmtree(lost)
        assert "Whether saves wait now is unknown" in up.output

        recovered = replace(primary, server=Server(primary.server.binaries, place / "recovered", primary.server.port))
        try:
            async with _up(home, "Waiting for it", *ADMIN) as up:
                target = ("--into", place / "recovered", "--start", "--port", str(primary.server.port), "--production")
                await _threefold("recover", "--config", home.config, *target)
                await up.wait_for_output(RUNNING)
                check_invariant(await recovered.sql("TABLE attachments") == [("offer.pdf",)], "a row is lost")
                check_invariant((uploads / "offer.pdf").read_text() == "offer", "a file is lost")
                assert "each save is on two of three stores" in up.output
                assert "the protection continues from the stored snapshot" in up.output
                assert "--new-store S1" in up.output
            assert "Saves now wait for threefold, threefold_files" in up.output

            commit = await recovered.begin_unconfirmed("CREATE TABLE later ()")
            result = await _threefold("down", home.folder, "--release", *ADMIN)
            assert (result["released"], result["commits_wait"]) == (True, False)
            await commit
        finally:
            recovered.server.kill()


async def test_a_new_machine_with_what_init_says_to_keep_and_a_reinstalled_application(place: Path) -> None:
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary:
        (uploads := place / "uploads").mkdir()
        (uploads / "offer.pdf").write_text("offer")
        (phrase := place / "phrase").write_text("correct horse battery")
        stores = [word for name in "abc" for word in ("--store", str(place / name))]
        home = await _init(place, primary, "--files", uploads, "--passphrase-file", phrase, *stores)
        async with _up(home, RUNNING, *ADMIN):
            primary.server.kill()
        for lost in set(home.folder.iterdir()) - {home.config, home.folder / "secrets"}:
            shutil.rmtree(lost) if lost.is_dir() else lost.unlink()
        (uploads / "offer.pdf").rename(uploads / ".keep")

        recovered = replace(primary, server=Server(primary.server.binaries, place / "recovered", primary.server.port))
        try:
            async with _up(home, home.key_export, "--stores-only"):
                await _threefold(*shlex.split(home.key_export)[1:], "--passphrase-file", phrase)
                target = ("--into", place / "recovered", "--start", "--port", str(primary.server.port), "--production")
                await _threefold("recover", "--config", home.config, *target)
            async with _up(home, "is not stored until it has the recovered files", *ADMIN) as up:
                await recovered.sql("CREATE TABLE commits_do_not_hang ()")
                assert ".keep" not in str(await _threefold("files", "list", "uploads", "--config", home.config))
                uploads.rename(place / "uploads.replaced")
                shutil.move(place / "recovered.files/uploads", uploads)
                await up.wait_for_output(RUNNING)
                assert ": protected" in up.output
            await _threefold("down", home.folder, "--release", "--drop-role", *ADMIN)
            assert await recovered.sql("SELECT FROM pg_roles WHERE rolname = 'threefold'") == []
        finally:
            recovered.server.kill()


async def test_the_printed_steps_work_and_due_jobs_run(place: Path) -> None:
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary:
        home = await _init(place, primary)
        async with _up(home, "The password is in") as up:
            assert await up.ended() == 3
        await primary.sql("".join(line for line in up.output.splitlines() if line.endswith(";")))
        await primary.sql(f"ALTER ROLE threefold PASSWORD '{home.secret('threefold.password')}'")

        due = dict.fromkeys(("prune", "scrub", "drill"), "2020-01-01T00:00:00Z")
        (home.folder / "schedule.json").write_text(json.dumps(due))
        async with _up(home, RUNNING, "--verbose") as up:
            assert "unprotected" in up.output
            for statement in up.output.partition("One step is left")[2].splitlines()[1:3]:
                await primary.sql(statement)
            for job in due:
                await up.wait_for_output(f"{job}: done")
            os.kill(_pid(home, "protect"), signal.SIGKILL)
            await primary.sql("CREATE TABLE after_the_restart ()")
        assert "Saves now wait" in up.output

        shutil.rmtree(home.storage("S1"))
        async with _up(home, "The storage servers run: S", "--stores-only"):
            assert (await _threefold("list", "--config", home.config))["snapshots"]
        async with _up(home, "store filled", "--new-store", "S1", "--verbose"):
            await primary.sql("CREATE TABLE with_a_new_store ()")


async def test_up_undoes_a_release_and_moves_an_earlier_grant(place: Path) -> None:
    async def output_of(*words: str) -> str:
        return (await asyncio.to_thread(threefold, *words, "--config", str(home.config))).stdout

    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary:
        await primary.sql("CREATE DATABASE shop")
        home = await _init(place, primary)
        async with _up(home, RUNNING, *ADMIN):
            await primary.sql(grant_rules("threefold"), dbname="shop")  # as an earlier release did
            for_the_grant = remedy_in(await output_of("check", "--json"), "grant-in-dumps")
        await _threefold("down", home.folder, "--release", *ADMIN)

        cause = "Threefold is stopped, and saves do not wait for the stores"
        verb, folder, *options = commands_in(remedy_in_text(await output_of("status"), "released", cause), "up")[0]
        assert commands_in(for_the_grant, "up") == [[verb, *options]]
        async with _up(Home.at(Path(folder)), RUNNING, *options) as up:
            assert ": protected" in up.output
            assert faults_in(await output_of("check", "--json"), "grant-in-dumps") == []


async def test_up_starts_when_waiting_commits_have_taken_every_connection(place: Path) -> None:
    async with cluster(18, settings={"fsync": "on", "max_connections": "15"}, all_databases=True) as primary:
        (uploads := place / "uploads").mkdir()
        home = await _init(place, primary, "--files", uploads)
        async with _up(home, RUNNING, *ADMIN):
            pass
        # Only the three connections that are reserved for superusers stay free.
        commits = [await primary.begin_unconfirmed(f"CREATE TABLE t{number} ()") for number in range(12)]
        async with _up(home, RUNNING):
            await asyncio.gather(*commits)


async def test_the_guard_is_restarted_by_up_and_outlives_it_until_the_release(place: Path) -> None:
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary:
        home = await _init(place, primary, "--max-wait", "5s")
        try:
            async with _up(home, RUNNING, *ADMIN) as up:
                await up.wait_for_output("threefold drill run")
                assert "threefold service install" in up.output
                assert await primary.sql("SHOW max_slot_wal_keep_size") != [("-1",)]
                for number in (signal.SIGKILL, signal.SIGSTOP):
                    os.kill(pid := guard_pid(home.settings), number)
                    await until(lambda old=pid: guard_pid(home.settings) not in {old, None}, "another guard")
            assert "go on unprotected" in up.output
            await primary.sql("CREATE TABLE without_up ()")
            assert (await _threefold("down", home.folder))["guard"] == guard_pid(home.settings)
        finally:
            left = await _threefold("down", home.folder, "--release", "--drop-slot")  # as in the hints
        assert (left["stopped"], left["dropped_slot"], guard_pid(home.settings)) == (["guard"], True, None)


def _pid(home: Home, name: str) -> int:
    return int(home.pid_file(name).read_text())
