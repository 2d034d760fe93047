"""Stock PostgreSQL tools recover the output of `threefold eject` without Threefold."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import psycopg
import pytest

from tests.support.postgres.cluster import BOTH, PASSWORD, SUPERUSER, folder
from tests.support.sites.protect_process import Site, commit_clients, site, until
from tests.support.sites.recovery import COUNT, fill_table, new_tablespace
from threefold.recover.eject.store_export import STATE


def _run_shell(env: Site, *commands: str) -> subprocess.CompletedProcess[str]:
    """Run the commands in one shell, in /, as the user that PostgreSQL runs as."""
    account = env.primary.server.account.popen()
    script = "\n".join(commands)
    return subprocess.run(["/bin/sh", "-ec", script], check=False, capture_output=True, text=True, cwd="/", **account)


def _give_to_postgres(env: Site, *paths: Path) -> None:
    account = env.primary.server.account
    if account.popen():
        for place in paths:
            subprocess.run(["chown", "-R", str(account.popen()["user"]), place], check=True)


async def _query(port: int, query: str) -> list[tuple[object, ...]]:
    dsn = f"host=127.0.0.1 port={port} user={SUPERUSER} password={PASSWORD} dbname=postgres"
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        return await (await connection.execute(query)).fetchall()


async def _promoted(port: int) -> bool:
    return await _query(port, "SELECT pg_is_in_recovery()") == [(False,)]


@pytest.mark.parametrize("major", BOTH)
@pytest.mark.slow
async def test_stock_postgresql_recovers_from_ejected_files(major: int) -> None:
    home = folder("tf-eject-")
    ejected = home / 'Ada\'s 100% "plain" copy'
    try:
        async with site(major) as env:
            protecting = await env.protect()
            await fill_table(env.primary, 3000)
            first_oid = await new_tablespace(env.primary, "first")
            await env.done("snapshot")
            await fill_table(env.primary, 2000)
            await env.done("snapshot")
            async with commit_clients(env) as clients:
                await clients.progress(30)
            await fill_table(env.primary, 500)
            oid = await new_tablespace(env.primary, "fast")
            await env.primary.sql("SELECT pg_switch_wal()")  # a later run does not read this segment again
            await fill_table(env.primary, 2000)
            await env.primary.sql("CREATE UNLOGGED TABLE cache (id serial PRIMARY KEY)")
            await env.primary.sql(
                "CREATE UNLOGGED TABLE loaded (id serial PRIMARY KEY); INSERT INTO loaded DEFAULT VALUES; "
                "ALTER TABLE loaded SET LOGGED; INSERT INTO loaded DEFAULT VALUES"
            )
            expected = await env.primary.sql(COUNT)
            await env.whole()
            protecting.kill()
            env.destroy_primary()
            shutil.rmtree(env.primary.folder / "fast", ignore_errors=True)
            for name in ("S1", "S3"):
                env.stores[name].kill()  # one store is sufficient
            first = await env.done("eject", "--store", "S2", "--to", ejected)
            assert len(first["snapshots"]) == 2
            assert first["bytes_fetched"] > 0
            # A second run has nothing to do. An interrupted run is continued.
            again = await env.done("eject", "--store", "S2", "--to", ejected)
            assert (again["resumed"], again["bytes_fetched"]) == (True, 0)
            state = json.loads((ejected / STATE).read_text())
            state["snapshots"].pop()
            (ejected / STATE).write_text(json.dumps(state))
            shutil.rmtree(ejected / "base" / first["snapshots"][-1])
            shutil.rmtree(ejected / "base" / f"{first['snapshots'][-1]}-tablespaces")
            assert (await env.done("eject", "--store", "S2", "--to", ejected))["bytes_fetched"] > 0
            _give_to_postgres(env, home)
            for snapshot in first["snapshots"]:
                plain = ejected / "base" / snapshot
                env.primary.run("pg_verifybackup", "--no-parse-wal", "--ignore", "tablespace_map", plain)
            text = (ejected / "README.md").read_text()
            (block,) = re.findall(r"```\n(.*?)```", text, re.DOTALL)
            path = next(line for line in block.splitlines() if line.startswith("PATH="))
            checks = re.findall(r"`(pg_verifybackup [^`]*|psql [^`]*)`", text)
            result = _run_shell(env, block)
            log = ejected / "recovered.log"
            assert result.returncode == 0, (result.stderr, log.read_text() if log.exists() else "")
            try:
                port = int(re.findall(r"listens on port (\d+)", text)[0])
                await until(lambda: _promoted(port), "promotion")
                assert await _query(port, COUNT) == expected
                assert await _query(port, "INSERT INTO cache DEFAULT VALUES RETURNING id") == [(1,)]
                assert await _query(port, "INSERT INTO loaded DEFAULT VALUES RETURNING id") == [(34,)]
                await _query(port, "INSERT INTO customer (name, note) VALUES ('after', 'the disaster') RETURNING id")
                assert await _query(port, "SELECT count(*) FROM in_fast") == [(100,)]
                assert list((ejected / f"recovered-{oid}").glob("PG_*/*/*"))
                link = ejected / "recovered" / "pg_tblspc" / str(first_oid)
                assert link.readlink() == ejected / f"recovered-{first_oid}"
                assert await _query(port, "SELECT count(*) FROM in_first") == [(100,)]
                assert len(checks) == 2
                for check in checks:
                    result = _run_shell(env, path, check.replace("psql ", f"psql -U {SUPERUSER} -At "))
                    assert result.returncode == 0, result.stderr
                assert _run_shell(env, block).returncode != 0  # an existing folder is not changed
            finally:
                env.primary.run("pg_ctl", "stop", "-m", "immediate", "-D", ejected / "recovered", check=False)
    finally:
        shutil.rmtree(home, ignore_errors=True)


async def test_eject_refuses_a_folder_with_other_files() -> None:
    home = folder("tf-eject-")
    try:
        (home / "mine").write_text("mine")
        async with site() as env:
            error = await env.refused("eject", "--store", "S2", "--to", home)
            assert "not an empty folder" in error["error"]
            error = await env.refused("eject", "--store", "S9", "--to", home)
            assert "store S9 not found" in error["error"]
    finally:
        shutil.rmtree(home, ignore_errors=True)
