"""An undo in the CRM's database keeps erased customers erased, and the data log, search and counters right."""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from uuid import uuid4

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm
from tests.support.processes import until
from tests.support.undo.site import SILENT, counts, records_site, transaction_id
from threefold.features.undo.records_results import Author
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused
from threefold_crm.cases import cases
from threefold_crm.datalog import hash_chains
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureEntry, ErasureLedger
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import attachments, merging
from threefold_crm.records import service as records
from threefold_crm.records.text_search import search
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import migrate
from threefold_crm.wiring.crm_wiring import crm_set, edge_migrations
from threefold_crm.wiring.stored_erasures import StoredErasures

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]
CONTACTS, QUERIES = RECORD_TYPES["contacts"], RECORD_TYPES["queries"]
DELETE_CASES = ";".join(
    f"DELETE FROM crm.{name}" for name in ("attachments", "blobs", "tasks", "interactions", "queries")
)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def here():
    async with records_site(more='[crm]\ndsn = "host=/nowhere"\nerasures = "erasures.jsonl"\n') as running:
        with psycopg.connect(running.site.primary.dsn()) as connection:
            migrate(connection, crm_set(), edge_migrations())
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def crm(here):
    await here.sql(f"{DELETE_CASES}; DELETE FROM crm.contacts")
    async with Database(here.site.primary.dsn(), SystemClock(), size=3) as database:
        yield Crm(here.site.primary, database)
        async with database.read() as connection:
            assert (await hash_chains.verify(connection)).broken == []


@pytest.fixture
def ledger(here):
    return ErasureLedger(here.site.home / "erasures.jsonl")


async def write(crm, operation, *arguments):
    async with crm.database.write(SYSTEM) as tx:
        await operation(tx, *arguments)
        return await transaction_id(tx.connection)


async def customer(crm, name):
    contact = await crm.create("contacts", full_name=name, email=f"{uuid4().hex}@x.example")
    case = await crm.create("queries", subject=name, body=name, contact_id=str(contact["id"]))
    await write(crm, cases.answer, QUERIES, case["id"], f"Dear {name}")
    await write(crm, cases.set_status, QUERIES, case["id"], "open")
    task = await crm.create("tasks", subject=name, record_kind="queries", record_id=str(case["id"]))
    await write(crm, attachments.put, RECORD_TYPES["tasks"], task["id"], f"{name}.txt", "text/plain", name.encode())
    return contact["id"]


async def seen(crm, name):
    """The search's hits and the number of open cases."""
    async with crm.database.read() as connection:
        return {hit.id for hit in await search(connection, EMPLOYEE, name)}, len(
            await cases.list_queue(connection, EMPLOYEE)
        )


async def tables_with(here, name):
    tables = ("contacts", "queries", "interactions", "tasks", "attachments", "blobs")
    pattern = f"{name}|{name.encode().hex()}"
    return [table for table in tables if await here.sql(f"SELECT 1 FROM crm.{table} t WHERE t::text ~ '{pattern}'")]


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE crm.contacts SET full_name = 'x'; UPDATE crm.queries SET deleted_at = now()",
        f"{DELETE_CASES}; DELETE FROM crm.contacts",
    ],
    ids=["update", "delete"],
)
async def test_data_log_audit_search_and_counters(here, crm, damage):
    contact = await customer(crm, "Lovelace")
    before, wrong = await seen(crm, "Lovelace"), await here.commit(damage)
    assert all(old != new for old, new in zip(before, await seen(crm, "Lovelace"), strict=True))
    done = await here.undo(wrong, Author("Emma", str(EMPLOYEE.user), str(EMPLOYEE.device)), remove_created=True)
    assert await seen(crm, "Lovelace") == before
    logged = await here.sql("SELECT version, actor, reason FROM crm.log WHERE record_id = %s ORDER BY 1", [contact])
    assert logged[2:] == [(3, EMPLOYEE.user, f"undo of transaction {wrong}")]
    audit = "SELECT what, user_id FROM edge.audit WHERE detail ->> 'transaction' = %s"
    assert await here.sql(audit, [str(done.new_transaction)]) == [("records.apply", EMPLOYEE.user)]


async def test_a_later_edit_of_another_field_is_no_conflict(here, crm):
    contact = await customer(crm, "Hopper")
    since, wrong = await here.now(), await here.commit("UPDATE crm.contacts SET full_name = 'x'")
    await here.sql("INSERT INTO edge.audit (what) VALUES ('internal')")
    listed = (await here.records.changes(SILENT, since=since)).transactions
    assert [(each.transaction, each.rows) for each in listed] == [(wrong, 1)]
    await crm.update("contacts", await crm.get("contacts", contact), EMPLOYEE, role="newer")
    assert counts(await here.undo(wrong)) == {"crm.contacts": {"updated_back": 1}}
    assert await here.sql("SELECT full_name, role FROM crm.contacts") == [("Hopper", "newer")]


async def test_restore_brings_the_cases_of_a_contact(here, crm):
    contact, moment = await customer(crm, "Noether"), await here.now()
    before = await tables_with(here, "Noether")
    await here.sql(f"{DELETE_CASES}; DELETE FROM crm.contacts".replace("DELETE FROM crm.blobs", ""))
    await here.restore("contacts", contact, moment)
    assert await tables_with(here, "Noether") == before


async def test_recycle_bin_and_merges_work_after_an_undo(here, crm, ledger):
    one, other = await customer(crm, "Meitner"), await customer(crm, "Franklin")
    report = await here.undo(await write(crm, records.delete, CONTACTS, one, None))
    assert (counts(report), report.notes) == ({"crm.contacts": {"updated_back": 1}}, ())
    await crm.delete("contacts", one)
    await crm.restore("contacts", one)
    await here.undo(await write(crm, merging.merge, CONTACTS, one, other), table="contacts", keys=(str(other),))
    assert await here.sql("SELECT subject FROM crm.queries WHERE contact_id = %s", [other]) == [("Franklin",)]
    await write(crm, erasure.erase, one, "asked", ledger)
    assert (await crm.get("contacts", other))["full_name"] == "Franklin"


async def test_a_created_contact_with_a_newer_case_is_not_removed(here, crm):
    wrong = await here.commit(
        "INSERT INTO crm.contacts (id, full_name, email) "
        "SELECT gen_random_uuid(), n, n || '@x.example' FROM generate_series(1, 2) n"
    )
    ((used,),) = await here.sql("SELECT id FROM crm.contacts LIMIT 1")
    await crm.create("queries", subject="s", body="b", contact_id=str(used))
    await here.undo(wrong, remove_created=True)
    assert await here.sql("SELECT id FROM crm.contacts") == [(used,)]


async def test_an_erased_customer_is_neither_written_nor_shown(here, crm, ledger):
    erased, _ = await customer(crm, "Xanthippe"), await customer(crm, "Curie")
    await here.sql("UPDATE crm.contacts SET role = full_name")
    moment, everywhere = await here.now(), await tables_with(here, "Curie")
    wrong = await here.commit(f"UPDATE crm.contacts SET role = ''; {DELETE_CASES}")
    erasing = await write(crm, erasure.erase, erased, "asked", ledger)
    assert (await here.records.find(SILENT, "Xanthippe", moment)).rows == ()
    assert (await here.records.find(SILENT, "Curie", moment)).rows[0].table == "crm.contacts"
    reports = [await here.restore("contacts", erased, moment), await here.undo(wrong)]
    assert counts(reports[1])["crm.contacts"] == {"updated_back": 1, "erased": 1}
    assert "Xanthippe" not in str([asdict(each) for each in reports])
    assert (await tables_with(here, "Xanthippe"), await tables_with(here, "Curie")) == ([], everywhere)
    with pytest.raises(Refused, match="erased"):
        await here.undo(erasing)
    with pytest.raises(Refused, match="erased"):
        await here.records.history(SILENT, "contacts", str(erased), moment)


async def test_a_record_that_named_an_erased_person_goes_back_only_to_the_erasure(here, crm, ledger):
    account = {"account_id": str((await crm.create("accounts", name="Larchwood"))["id"])}
    contact = await crm.create("contacts", full_name="Ilka Brenner", **account)
    deal = await crm.create("deals", name="Trucks for Ilka Brenner", **account)
    moment = await here.now()
    await write(crm, erasure.erase, contact["id"], "asked", ledger)
    await here.undo(await here.commit("DELETE FROM crm.deals"))
    await here.restore("deals", deal["id"], moment)
    assert await here.sql("SELECT name FROM crm.deals") == [("Trucks for [erased]",)]
    assert (await here.records.find(SILENT, "Brenner", moment)).rows == ()


async def test_an_erasure_that_only_the_ledger_has_counts(here, crm, ledger):
    contact = await customer(crm, "Sappho")
    wrong = await here.commit(f"{DELETE_CASES}; DELETE FROM crm.contacts")
    await ledger.append([ErasureEntry(contact, "2026-01-01T00:00:00Z")])
    await here.undo(wrong)
    assert await tables_with(here, "Sappho") == []


async def test_an_erasure_that_only_the_stores_have_counts(here, crm):
    contact = await customer(crm, "Corinna")
    wrong = await here.commit(f"{DELETE_CASES}; DELETE FROM crm.contacts")
    async with here.site.parts() as parts:
        await (await StoredErasures.open(parts)).put([ErasureEntry(contact, "2026-01-01T00:00:00Z")])
    await here.undo(wrong)
    assert await tables_with(here, "Corinna") == []


async def test_an_undo_waits_for_a_running_erasure(here, crm, ledger):
    contact, wrong, running = await customer(crm, "Hypatia"), await here.commit(DELETE_CASES), []

    async def undo_meanwhile(*_):
        running.append(asyncio.create_task(here.undo(wrong)))
        await until(lambda: running[0].done() or here.sql("SELECT 1 FROM pg_locks WHERE NOT granted"), "the undo")

    await write(crm, erasure.erase, contact, "asked", ledger, [undo_meanwhile])
    await running[0]
    assert await tables_with(here, "Hypatia") == []
