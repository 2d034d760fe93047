"""Recovers a server with unusual features, protects it again, and recovers it a second time, without any loss."""

from __future__ import annotations

import os
import shutil
import subprocess
from functools import partial

import psycopg
import pytest

from tests.support.postgres.cluster import BOTH, PASSWORD, SUPERUSER
from tests.support.processes import until
from tests.support.sites.protect_process import Site, site
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.vault.server_record import DOCUMENT_KIND, from_document

HBA = f"""\
local all all peer
host all {SUPERUSER} 127.0.0.1/32 scram-sha-256
host replication {SUPERUSER} 127.0.0.1/32 scram-sha-256
host postgres old_app 127.0.0.1/32 md5
host postgres,sorted new_app 127.0.0.1/32 scram-sha-256
"""
GERMAN = "de_DE.utf8"


def has_german_locale() -> bool:
    return GERMAN in subprocess.run(["locale", "-a"], capture_output=True, text=True, check=False).stdout.split()


async def move_configuration_files(env: Site, *, german: bool) -> None:
    """Restart the primary with its configuration files outside its data folder."""
    server, etc = env.primary.server, env.primary.folder / "etc"
    await server.stop()
    log = env.primary.folder / "log"
    for folder in (etc, log):
        folder.mkdir()
    for name in ("postgresql.conf", "pg_ident.conf"):
        (server.data_dir / name).rename(etc / name)
    (server.data_dir / "pg_hba.conf").unlink()
    (etc / "pg_hba.conf").write_text(HBA)
    with (etc / "postgresql.conf").open("a") as conf:
        conf.write(f"hba_file = '{etc}/pg_hba.conf'\nident_file = '{etc}/pg_ident.conf'\nwork_mem = '7MB'\n")
        conf.write(f"log_directory = '{log}'\nmax_prepared_transactions = 5\n")
        conf.write(f"lc_messages = '{GERMAN}'\n" if german else "")
    for path in (log, etc, *etc.iterdir()):
        os.chown(path, server.account.uid, server.account.gid)
    server.settings |= {"config_file": str(etc / "postgresql.conf")}
    await server.start()


async def fill(env: Site, *, icu: bool) -> None:
    sql, folder = env.primary.sql, env.primary.folder / "space"
    folder.mkdir()
    os.chown(folder, env.primary.server.account.uid, env.primary.server.account.gid)
    await sql(f"CREATE TABLESPACE space LOCATION '{folder}'")
    await sql("CREATE TABLE notes (id int PRIMARY KEY, text text) TABLESPACE space")
    await sql("GRANT ALL ON notes TO PUBLIC")
    for role, method in (("old_app", "md5"), ("new_app", "scram-sha-256")):
        await sql(f"SET password_encryption = '{method}'; CREATE ROLE {role} LOGIN PASSWORD '{role}-secret'")
    provider = "LOCALE_PROVIDER icu ICU_LOCALE 'de-DE'" if icu else ""
    await sql(f"CREATE DATABASE sorted TEMPLATE template0 {provider}")
    await sql("SELECT pg_create_logical_replication_slot('warehouse', 'pgoutput')")
    await sql(
        "CREATE SUBSCRIPTION prices CONNECTION 'host=127.0.0.1 port=1' PUBLICATION prices"
        " WITH (connect = false, slot_name = NONE)"
    )
    await sql("INSERT INTO notes VALUES (1, 'first')")
    async with await psycopg.AsyncConnection.connect(env.primary.dsn(), autocommit=True) as connection:
        await connection.execute("BEGIN")
        await connection.execute("INSERT INTO notes VALUES (1000, 'pending')")
        await connection.execute("PREPARE TRANSACTION 'pending'")


async def is_stored(env: Site, lock_timeout: str) -> bool:
    async with env.parts() as parts:
        documents = StoredDocuments(parts.stores, parts.keyring, parts.clock, DOCUMENT_KIND)
        newest = (await documents.names())[-1:]
        return any(
            [from_document(name, await documents.read(name)).value("lock_timeout") == lock_timeout for name in newest]
        )


async def check_features(env: Site, rows: int, *, german: bool) -> None:
    sql = env.primary.sql
    assert await sql("SELECT count(*), max(id) FROM notes") == [(rows, rows)]
    assert await sql("SELECT gid FROM pg_prepared_xacts") == [("pending",)]
    assert await sql("SELECT subname FROM pg_subscription") == [("prices",)]
    assert await sql("SHOW work_mem") == [("7MB",)]
    assert await sql("SHOW logging_collector") == [("on",)]
    assert await sql("SHOW lc_messages") == [(GERMAN,)] or not german
    for role, databases in (("old_app", ["postgres"]), ("new_app", ["postgres", "sorted"])):
        for database in databases:
            dsn = env.primary.dsn(user=role, password=f"{role}-secret", dbname=database)
            async with await psycopg.AsyncConnection.connect(dsn) as connection:
                assert (await (await connection.execute("SELECT current_user::text")).fetchone()) == (role,)
    with pytest.raises(psycopg.OperationalError):
        await psycopg.AsyncConnection.connect(env.primary.dsn(user="old_app", password=PASSWORD))
    await sql("SELECT pg_reload_conf()")
    assert await sql("SELECT name FROM pg_settings WHERE pending_restart") == []
    assert await sql("SELECT name FROM pg_file_settings WHERE error IS NOT NULL AND applied") == []
    assert await sql("SELECT name FROM pg_settings WHERE source = 'command line' AND name <> 'config_file'") == []


@pytest.mark.parametrize("major", BOTH)
@pytest.mark.slow
async def test_server_with_unusual_features_is_recovered_twice(major: int) -> None:
    german = major == 15 and has_german_locale()
    settings = {"logging_collector": "on", "wal_level": "logical"}
    async with site(major, settings=settings) as env:
        outside = env.primary.folder
        await move_configuration_files(env, german=german)
        leader = await env.protect()
        await fill(env, icu=major == 15)
        for row in (2, 3):
            await env.done("snapshot")
            await env.primary.set(lock_timeout=f"{row}0s")
            await until(partial(is_stored, env, f"{row}0s"), "the stored settings")
            await env.primary.sql(f"INSERT INTO notes VALUES ({row}, 'after the snapshot')")
            leader.kill()
            env.destroy_primary()
            shutil.rmtree(outside, ignore_errors=True)  # files and logs outside the data folder
            recovered = await env.recover()
            assert recovered["last_commit"]
            slots = [note for note in recovered["notes"] if "pg_create_logical_replication_slot('warehouse'" in note]
            assert len(slots) == (1 if row == 2 else 0)  # the slot was not created again after the first recovery
            await check_features(env, row, german=german)
            assert await env.primary.sql("SHOW lock_timeout") == [(f"{row}0s",)]
            leader = await env.protect()
            await env.sync()
        await env.primary.sql("COMMIT PREPARED 'pending'")
        assert await env.primary.sql("SELECT count(*) FROM notes") == [(4,)]
