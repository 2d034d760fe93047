"""A recovery has the settings and access rules of its moment, also where their files were links."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.postgres.cluster import BOTH, SUPERUSER, Cluster, cluster
from tests.support.processes import until
from tests.support.sites.recovery import (
    CLOCK,
    KEYRING,
    fill_table,
    read_file_log,
    recover_server,
    snapshot,
    three_stores,
)
from threefold.kernel.output.progress import NoProgress
from threefold.protect.leader.settings_recorder import SettingsRecorder
from threefold.protect.snapshot.server_configuration import observe_configuration
from threefold.recover.plan.targets import Latest, RestorePoint, Time
from threefold.recover.server_settings.access_files import write_access_rules
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import DOCUMENT_KIND

SHOWN = "SELECT current_setting('work_mem'), current_setting('lock_timeout'), current_setting('app.tenant', true)"
RULES = "SELECT type, database, user_name, address, netmask, auth_method, options FROM pg_hba_file_rules"
MAPS = "SELECT map_name, sys_name, pg_username FROM pg_ident_file_mappings"
BLOCK = 'host "my db",crm +staff 10.1.0.0/16 reject\n'


async def recorder_of(primary: Cluster, stores: Mapping[str, ObjectStore]) -> SettingsRecorder:
    system = (await observe_configuration(primary.dsn())).system_identifier
    documents = StoredDocuments(stores, KEYRING, CLOCK, DOCUMENT_KIND)
    return SettingsRecorder(primary.dsn(), documents, CLOCK, lambda *_, **__: None, system, 1)


async def reload(primary: Cluster, *statements: str) -> None:
    async def loaded() -> Any:
        return await primary.sql("SELECT pg_conf_load_time()")

    async def changed(before: Any) -> bool:
        return bool(await loaded() != before)

    before = await loaded()
    for statement in (*statements, "SELECT pg_reload_conf()"):
        await primary.sql(statement)
    await until(partial(changed, before), "the reload")


def prepend(primary: Cluster, name: str, text: str) -> None:
    path = primary.server.data_dir / name
    path.write_text(text + path.read_text())


async def state(sql: Any) -> list[Any]:
    return [await sql(query) for query in (SHOWN, RULES, MAPS)]


@pytest.mark.parametrize("major", BOTH)
async def test_a_recovery_has_the_settings_of_its_moment(major: int) -> None:
    stores = three_stores()
    async with cluster(major) as primary:
        recorder = await recorder_of(primary, stores)
        prepend(primary, "postgresql.conf", "work_mem = 5MB\narchive_command = 'true'\n")
        await reload(primary, "ALTER SYSTEM SET lock_timeout = '9s'")
        await fill_table(primary, 1)
        await snapshot(primary, stores)

        prepend(primary, "postgresql.conf", "app.tenant = 'north'\n")
        prepend(primary, "pg_hba.conf", BLOCK)
        prepend(primary, "pg_ident.conf", f'staff "a b" {SUPERUSER}\n')
        await reload(primary, "ALTER SYSTEM SET work_mem = '9MB'", "ALTER SYSTEM RESET lock_timeout")
        await primary.sql("SELECT pg_create_restore_point('first')")  # before the recorder has noticed the reload
        await recorder.record()
        first = await state(primary.sql)
        assert first[0] == [("9MB", "0", "north")]
        ((moment,),) = await primary.sql("SELECT now()")
        assert isinstance(moment, datetime)

        prepend(primary, "pg_hba.conf", "host nonsense\n")  # PostgreSQL keeps its rules
        await reload(primary, "ALTER SYSTEM RESET work_mem", "ALTER SYSTEM SET max_files_per_process = 900")
        await recorder.record()
        await (await recorder_of(primary, stores)).record()  # of the next epoch
        assert len(await recorder.documents.names()) == 2
        await fill_table(primary, 1)
        log = await read_file_log(primary)
        del stores["S1"]

        target = Time(moment) if major == 15 else RestorePoint("first")
        async with recover_server(stores, log, target, major=major) as (recovery, sql):
            assert await state(sql) == first
            changed = "app.tenant, lock_timeout, pg_hba.conf, pg_ident.conf, work_mem"
            assert any(note.endswith(changed) for note in recovery.notes)
        async with recover_server(stores, log, Latest(), major=major) as (recovery, sql):
            assert await state(sql) == [[("5MB", "0", "north")], *first[1:]]
            assert any(note.endswith("is not recovered: max_files_per_process") for note in recovery.notes)
            assert "(disabled)" not in (recovery.into / "postgresql.conf").read_text()


@pytest.mark.parametrize("major", BOTH)
async def test_linked_files_are_recovered_from_the_record(major: int) -> None:
    stores = three_stores()
    async with cluster(major, start=False) as primary:
        data, etc = primary.server.data_dir, primary.folder / "etc"
        (data / "conf.d").mkdir()
        (data / "conf.d/own.conf").write_text("app.tenant = 'south'\n")
        prepend(primary, "postgresql.conf", "work_mem = 7MB\ninclude_dir 'conf.d'\n")
        prepend(primary, "postgresql.auto.conf", "lock_timeout = '8s'\n")
        prepend(primary, "pg_hba.conf", BLOCK)
        prepend(primary, "pg_ident.conf", f"staff root {SUPERUSER}\n")
        etc.mkdir()
        for name in ("postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf", "conf.d", "pg_wal"):
            (data / name).symlink_to(shutil.move(data / name, etc))
            os.utime(data / name, (1, 1), follow_symlinks=False)
        for path in (etc, *etc.rglob("*")):
            os.chown(path, primary.server.account.uid, primary.server.account.gid)
        await primary.server.start()
        await primary.sql('CREATE TABLE marks (mark "char"); CREATE INDEX "By mark" ON marks USING hash (mark)')
        taken = await snapshot(primary, stores)
        record = (await Vault(stores, KEYRING, CLOCK).restorable(taken.summary.id)).server
        assert record is not None
        assert record.wal_linked
        assert record.processor
        assert [name for each in record.databases for name in each.char_indexes] == ['public."By mark"']
        shown, rules, maps = await state(primary.sql)
        async with recover_server(stores, await read_file_log(primary), Latest(), major=major) as (_, sql):
            assert await sql(SHOWN) == shown == [("7MB", "8s", "south")]
            assert (await sql(RULES))[:-2] == rules
            assert await sql(MAPS) == maps


@pytest.mark.postgres15
@pytest.mark.slow
async def test_options_of_rules_and_of_the_dsn_are_told_apart(tmp_path: Path) -> None:
    """PostgreSQL 15 of Debian has LDAP and Kerberos. It only parses these rules."""
    url = 'host all all 10.0.0.0/8 ldap ldapurl="ldaps://ldap.invalid/{}?uid?sub"\n'
    same = url.format("dc=a") + "host all all 10.0.0.0/8 ldap ldapserver=ldap.invalid ldaptls=1 ldapprefix=cn=\n"
    before = same + url.format("dc=b") + "host all all 10.9.0.0/16 gss include_realm=0\nhost all all 10.8.0.0/16 gss\n"
    after = (
        same
        + url.format("ou=dba,dc=b")
        + "host all all 10.9.0.0/16 gss\nhost all all 10.8.0.0/16 gss include_realm=0\n"
    )
    async with cluster(15) as primary:
        hba = primary.server.data_dir / "pg_hba.conf"
        (tmp_path / hba.name).write_text(before)
        hba.write_text(after)
        rules = await primary.sql(RULES)
        record = (await observe_configuration(primary.dsn(options="-c statement_timeout=5s"))).record
        assert record.value("statement_timeout") is None
        write_access_rules(tmp_path, NoProgress(), replace(record, replaces_files=True), tmp_path)
        hba.write_text((tmp_path / hba.name).read_text())
        assert same in hba.read_text()
        assert await primary.sql(RULES) == rules
