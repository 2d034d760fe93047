"""A contact that was merged and then restored is another person again: an erasure of the kept one spares it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import psycopg
import pytest

from tests.support.crm.database import Crm, crm
from tests.support.postgres.cluster import cluster
from threefold.kernel.clock import SystemClock
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureEntry, ErasureLedger
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import merging
from threefold_crm.request_context import Row
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import crm_set, migrate


@pytest.fixture
async def env() -> AsyncIterator[Crm]:
    async with crm() as world:
        yield world


async def merge(env: Crm, keep: Row, drop: Row) -> None:
    async with env.database.write(SYSTEM) as tx:
        await merging.merge(tx, RECORD_TYPES["contacts"], keep["id"], drop["id"])


async def merged_pair(env: Crm) -> tuple[Row, Row, Row]:
    """Returns Alma, Bert who is merged into her, and Bert's issue."""
    alma, bert = await env.contact(), await env.contact(phone="030 1234567", role="Buyer")
    case = await env.create("queries", subject="Bert's issue", contact_id=bert["id"])
    await env.create("users", full_name="Bert", email=bert["email"], role="customer", contact_id=bert["id"])
    await merge(env, alma, bert)
    return alma, bert, case


async def erase(env: Crm, contact: Row, folder: Path) -> None:
    async with env.database.write(SYSTEM) as tx:
        await erasure.erase(tx, contact["id"], "", ErasureLedger(folder / "ledger"))


async def assert_whole(env: Crm, bert: Row, case: Row) -> None:
    assert (await env.get("contacts", bert["id"], deleted=True))["email"] == bert["email"]
    case = await env.get("queries", case["id"])
    assert (case["subject"], case["contact_id"]) == ("Bert's issue", bert["id"])
    assert await env.pg.sql("SELECT active FROM crm.users WHERE contact_id = %s", [bert["id"]]) == [(True,)]


async def test_a_restore_reverses_the_merge_and_keeps_later_edits(env: Crm, tmp_path: Path) -> None:
    alma, bert, case = await merged_pair(env)
    await env.update("contacts", await env.get("contacts", alma["id"]), role="Owner")
    await env.restore("contacts", bert["id"])
    alma = await env.get("contacts", alma["id"])
    assert (alma["phone"], alma["role"]) == ("", "Owner")
    await erase(env, alma, tmp_path)
    await assert_whole(env, bert, case)


async def test_a_restore_with_sql_after_a_further_merge_is_respected(env: Crm, tmp_path: Path) -> None:
    alma, bert, case = await merged_pair(env)
    carl = await env.contact()
    await merge(env, carl, alma)
    await env.pg.sql("UPDATE crm.contacts SET deleted_at = NULL WHERE id = %s", [bert["id"]])
    await env.delete("contacts", bert["id"])
    await erase(env, carl, tmp_path)
    await assert_whole(env, bert, case)
    assert (await env.get("contacts", alma["id"], deleted=True))["full_name"] == erasure.NAME


async def test_a_recovery_to_the_time_of_the_merge_erases_only_those_in_the_ledger(env: Crm, tmp_path: Path) -> None:
    alma, bert, case = await merged_pair(env)
    ledger = ErasureLedger(tmp_path / "ledger")
    await ledger.append([ErasureEntry(alma["id"], "")])
    assert await erasure.replay(env.database, ledger) == [alma["id"]]
    await assert_whole(env, bert, case)


async def test_the_upgrade_separates_contacts_that_an_earlier_release_has_restored() -> None:
    async with cluster(18) as pg, Database(pg.dsn(), SystemClock()) as database:
        with psycopg.connect(pg.dsn()) as connection:
            migrate(connection, [migration for migration in crm_set() if migration.number <= 63])
        old = Crm(pg, database)
        _, bert, case = await merged_pair(old)
        await pg.sql("UPDATE crm.contacts SET deleted_at = NULL")
        with psycopg.connect(pg.dsn()) as connection:
            migrate(connection)
        await assert_whole(old, bert, case)
        assert await pg.sql("SELECT FROM crm.merges WHERE undone_at IS NULL") == []
