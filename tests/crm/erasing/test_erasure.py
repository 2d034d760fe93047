"""Erasure removes personal data everywhere, keeps the data log verifiable, and is applied again after a recovery."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm, crm, customer
from tests.support.crm.mail_samples import address, deliver, message
from threefold.kernel.errors import Damaged, NotFound, Unavailable
from threefold_crm.cases import cases
from threefold_crm.datalog import hash_chains
from threefold_crm.erasing import erasure, other_records
from threefold_crm.erasing.erasure_ledger import ErasureEntry, ErasureLedger
from threefold_crm.exchange import imports
from threefold_crm.mail_out import case_cc
from threefold_crm.model.crm_errors import Conflict, Forbidden
from threefold_crm.model.permissions import SYSTEM, Actor
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import attachments, batches, merging, views
from threefold_crm.request_context import Row, Tx

pytestmark = pytest.mark.asyncio(loop_scope="module")
CONTACTS, QUERIES = RECORD_TYPES["contacts"], RECORD_TYPES["queries"]
SECRET = "Xanthippe"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as running:
        yield running


async def _write_as(env: Crm, actor: Actor, operation: Any, *args: Any, **more: Any) -> Any:
    async with env.database.write(actor) as tx:
        return await operation(tx, *args, **more)


async def _create_merged_contacts(env: Crm) -> tuple[Row, Row]:
    """Two merged contacts whose name is in every type of record that can contain text."""
    made = []
    for _ in range(2):
        contact = await env.create(
            "contacts", full_name=SECRET, email=f"{SECRET}.{uuid4().hex}@x.example", phone="123", role=SECRET
        )
        about: dict[str, Any] = {"contact_id": str(contact["id"])}
        case = await env.create("queries", subject=SECRET, body=SECRET, **about)
        await env.update("queries", case, body=f"{SECRET} again")
        await env.create("requests", subject=SECRET, kind="repair", **about)
        await _write_as(env, SYSTEM, cases.answer, QUERIES, case["id"], f"Dear {SECRET}")
        task = await env.create("tasks", subject=SECRET, record_kind="queries", record_id=str(case["id"]))
        await env.create("tasks", subject=SECRET, record_kind="tasks", record_id=str(task["id"]))
        mail = f"{SECRET}{uuid4().hex}@x.example"
        await env.create("users", full_name=SECRET, email=mail, role="customer", **about)
        await _write_as(
            env, SYSTEM, attachments.put, QUERIES, case["id"], f"{SECRET}.txt", "text/plain", SECRET.encode()
        )
        paper = f"{SECRET} on paper".encode()
        await _write_as(env, EMPLOYEE, attachments.put, RECORD_TYPES["tasks"], task["id"], f"{SECRET}.pdf", "", paper)
        await _write_as(env, EMPLOYEE, views.save, CONTACTS, f"where is {contact['email']}", shared=True)
        await _write_as(env, EMPLOYEE, views.save, CONTACTS, "somebody", urlencode({"email": contact["email"]}))
        await _write_as(env, EMPLOYEE, views.save, CONTACTS, "all example addresses", "email.contains=example")
        await _write_as(env, EMPLOYEE, batches.apply, QUERIES, [(case["id"], None)], {"subject": f"about {SECRET}"})
        made.append(contact)
    await _write_as(env, EMPLOYEE, merging.merge, CONTACTS, made[0]["id"], made[1]["id"], {"email": "drop"})
    return made[0], made[1]


async def _tables_with_name(env: Crm, text: str = SECRET) -> list[str]:
    """The tables of the database that still contain the name."""
    tables = await env.pg.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'crm'")
    tables_found = []
    for (name,) in tables:
        rows = await env.pg.sql(
            f"SELECT count(*) FROM crm.{name} t WHERE to_jsonb(t)::text ~* '{text}|{text.encode().hex()}'"
        )
        tables_found += [name] if rows[0][0] else []
    return tables_found


async def _verify(env: Crm) -> hash_chains.DataLogReport:
    async with env.database.read() as connection:
        return await hash_chains.verify(connection)


async def test_erasure_removes_a_person_everywhere_and_keeps_the_log_verifiable(env: Crm, tmp_path: Path) -> None:
    contact, other = await _create_merged_contacts(env)
    for header in (
        "name,email",
        f"{SECRET},{SECRET}@x.example",
    ):  # with and without a header, in an import that never finished
        file = f"{header}\n{SECRET},x@x.example\n".encode()
        upload = await _write_as(env, EMPLOYEE, imports.upload, CONTACTS, "x.csv", file)
        await env.pg.sql("UPDATE crm.imports SET status = 'running' WHERE id = %s", [upload["id"]])
    other_contact = await env.contact(phone="7")
    ledger = ErasureLedger(tmp_path / "kept" / "erasures.jsonl")
    assert {"contacts", "log", "merges", "batches", "attachments", "blobs", "imports", "views"} <= set(
        await _tables_with_name(env)
    )
    results: list[erasure.ErasureResult] = []

    async def hook(tx: Tx, erased: erasure.ErasureResult) -> None:
        assert not ledger.path.exists()
        results.append(erased)

    with pytest.raises(Conflict, match="merged into"):
        await _write_as(env, SYSTEM, erasure.erase, other["id"], "asked for it", ledger)
    row = await _write_as(env, SYSTEM, erasure.erase, contact["id"], "asked for it", ledger, [hook])
    assert (row["contact_id"], row["reason"]) == (contact["id"], "asked for it")
    assert await _tables_with_name(env) == []
    assert (set(results[0].contacts), len(results[0].users)) == ({contact["id"], other["id"]}, 2)
    now = await env.get("contacts", contact["id"])
    assert (now["full_name"], now["email"]) == ("Erased person", f"erased-{contact['id'].hex[-12:]}@invalid.example")
    assert now["do_not_contact"]
    assert await env.pg.sql("SELECT count(*) FROM crm.users WHERE active AND contact_id = %s", [contact["id"]]) == [
        (0,)
    ]
    assert (await env.get("contacts", other_contact["id"]))["phone"] == "7"
    assert await env.pg.sql("SELECT name FROM crm.views") == [("all example addresses",)]
    report = await _verify(env)
    assert report.sound, report.broken
    assert report.erased > 10
    lines = [json.loads(line) for line in ledger.path.read_text().splitlines()]
    assert {UUID(line["contact"]) for line in lines} == {contact["id"], other["id"]}
    assert all(set(line) == {"contact", "at"} for line in lines)
    async with env.database.read() as connection:
        (merged,) = await merging.merges(connection, CONTACTS, 1)
    with pytest.raises(Conflict, match="erased"):
        await _write_as(env, EMPLOYEE, merging.undo, merged["id"])
    await _write_as(env, SYSTEM, erasure.erase, contact["id"], "again", ledger)
    assert (await _verify(env)).sound


async def _erase(env, contact, folder):
    row = await _write_as(env, SYSTEM, erasure.erase, contact["id"], "", ErasureLedger(folder / "erasures.jsonl"))
    return {(place["place"], place["id"] and UUID(place["id"])) for place in row["remaining"]}


async def test_the_name_is_replaced_in_the_notes_and_titles_of_the_persons_account(env, tmp_path):
    account = {"account_id": str((await env.create("accounts", name="Larchwood"))["id"])}
    numbers = {"phone": "+49 30 5550123", "other_phones": ["0171 3920012"]}
    contact = await env.create("contacts", full_name="Jörg Öhlund", email="jo+crm@l.example", **numbers, **account)
    written = ["Jörg Öhlund", "JÖRG ÖHLUND", "Joerg  Oehlund", "Ohlund, Jorg", "Jo\u0308rg\nÖhlund", "JO+crm@l.example"]
    written += ["030/555 01 23", "(030) 5550123", "+49 (0)30 555-0123", "+491713920012"]
    note = await env.create("notes", body=" ".join(f"Ask {each}." for each in written), **account)
    deal = await env.create("deals", name="Jörg Öhlund's trucks", **account)
    await env.create("tasks", subject="Call Jörg Öhlund", record_kind="deals", record_id=str(deal["id"]))
    await _write_as(env, EMPLOYEE, attachments.put, RECORD_TYPES["deals"], deal["id"], "Jörg_Öhlund.pdf", "", b"x")
    await env.update("notes", await env.create("notes", body="Met\nJörg Öhlund", **account), body="Met the buyer")
    assert await _erase(env, contact, tmp_path) == set()
    assert (await env.get("notes", note["id"]))["body"] == " ".join(["Ask [erased]."] * len(written))
    assert (await env.get("deals", deal["id"]))["name"] == "[erased]'s trucks"
    assert await _tables_with_name(env, "hlund") == await _tables_with_name(env, "0171 3920012") == []
    assert (await _verify(env)).sound


async def test_text_that_can_mean_somebody_else_is_left_and_listed(env, tmp_path):
    account = {"account_id": str((await env.create("accounts", name="Eschbach"))["id"])}
    contact = await env.create("contacts", full_name="Anna Roth", email="ab@e.example", phone="040 7770100", **account)
    contact = await env.update("contacts", contact, other_phones=["0160 4440001"])
    await env.update("contacts", contact, full_name="Anna Berg", other_phones=[])
    colleague = await env.create("contacts", full_name="Reto Amstad", phone="+49 40 7770100", **account)
    listed = ["Ms Berg", "Anna Berg-Meyer", "Anna Roth", "0160 4440001", "Switchboard 040 7770100", "jo.ab@e.example"]
    deals = {name: (await env.create("deals", name=name, **account))["id"] for name in [*listed, "Hanna Bergmann"]}
    elsewhere = await env.create("tasks", subject="Our lawyer Anna Berg")
    earlier = await env.update("tasks", await env.create("tasks", subject="Anna Berg"), subject="Somebody")
    places = {("contacts", colleague["id"]), ("tasks", elsewhere["id"]), ("log", earlier["id"])}
    for _ in range(2):
        assert await _erase(env, contact, tmp_path) == places | {("deals", deals[name]) for name in listed}
    assert [(await env.get("deals", each))["name"] for each in deals.values()] == list(deals)


async def test_a_person_in_cc_is_erased_from_the_issue_of_another_customer(env, tmp_path):
    piet, first = "piet.quast@example.com", "<first@example.com>"
    issue = await deliver(env.database, message(sender=address(), Message_ID=first, Cc=piet))
    answer = await _write_as(env, EMPLOYEE, cases.answer, QUERIES, issue.record_id, "Here it is.")
    await _write_as(env, EMPLOYEE, case_cc.send, answer["id"], shown=[piet], added=[])
    reply = await deliver(env.database, message(sender=piet, In_Reply_To=first))
    assert {"mail_copies", "outgoing_mail", "incoming_mail"} <= set(await _tables_with_name(env, piet))
    await _erase(env, {"id": reply.contact_id}, tmp_path)
    assert await _tables_with_name(env, piet) == []
    said = await env.pg.sql("SELECT body FROM crm.interactions WHERE query_id = %s", [issue.record_id])
    assert set(said) == {("Here it is.",), ("[erased]",)}


async def test_a_search_that_stops_early_says_so(env, tmp_path, monkeypatch):
    contact = await env.create("contacts", full_name="山田太郎")
    await env.create("tasks", subject="明日山田太郎さんに電話")
    monkeypatch.setattr(other_records, "MAX_LISTED", 0)

    async def short_timeout(tx, erased):
        await tx.connection.execute("SET LOCAL statement_timeout = 500")

    async with env.database.write(SYSTEM) as blocking:
        await blocking.connection.execute("LOCK crm.plan_steps")
        ledger = ErasureLedger(tmp_path / "erasures.jsonl")
        row = await _write_as(env, SYSTEM, erasure.erase, contact["id"], "", ledger, [short_timeout])
    assert {place["place"] for place in row["remaining"] if not place["complete"]} >= {"plan_steps", "tasks"}


async def test_erasure_needs_an_administrator_and_a_writable_ledger(env: Crm, tmp_path: Path) -> None:
    contact = await env.contact()
    ledger = ErasureLedger(tmp_path / "erasures.jsonl")
    with pytest.raises(Forbidden):
        await _write_as(env, EMPLOYEE, erasure.erase, contact["id"], "", ledger)
    with pytest.raises(NotFound):
        await _write_as(env, customer(contact["id"]), erasure.erase, contact["id"], "", ledger)
    with pytest.raises(NotFound):
        await _write_as(env, SYSTEM, erasure.erase, uuid4(), "", ledger)
    (tmp_path / "file").write_text("")
    with pytest.raises(Unavailable, match="ledger"):
        await _write_as(
            env, SYSTEM, erasure.erase, contact["id"], "", ErasureLedger(tmp_path / "file" / "erasures.jsonl")
        )
    assert (await env.get("contacts", contact["id"]))["full_name"] == "Ada"
    assert ledger.read() == []


@pytest.mark.slow
async def test_recovery_to_an_earlier_time_erases_again(tmp_path: Path) -> None:
    async with crm() as env:
        contact, other = await _create_merged_contacts(env)
        full_dump = await asyncio.to_thread(env.pg.run, "pg_dump", "-Fp", "--inserts", env.pg.dsn())
        ledger = ErasureLedger(tmp_path / "erasures.jsonl")
        await _write_as(env, SYSTEM, erasure.erase, contact["id"], "asked", ledger)
        assert await erasure.replay(env.database, ledger) == []
    # The earlier state: a dump from before the erasure, with the merge undone afterwards.
    async with crm() as env:
        await env.pg.sql("DROP SCHEMA crm CASCADE")
        dump = env.pg.folder / "dump.sql"
        dump.write_text(full_dump.stdout)
        await asyncio.to_thread(env.pg.run, "psql", "-q", "-v", "ON_ERROR_STOP=1", "-f", dump, env.pg.dsn())
        assert set(await _tables_with_name(env)) >= {"contacts", "queries", "blobs"}
        async with env.database.read() as connection:
            (merged,) = await merging.merges(connection, CONTACTS)
        await _write_as(env, EMPLOYEE, merging.undo, merged["id"])
        assert set(await erasure.replay(env.database, ledger)) == {contact["id"], other["id"]}
        assert await _tables_with_name(env) == []
        assert await erasure.replay(env.database, ledger) == []
        assert (await _verify(env)).sound


async def test_incomplete_ledger_line_is_ignored_and_a_damaged_one_is_reported(tmp_path: Path) -> None:
    ledger = ErasureLedger(tmp_path / "erasures.jsonl")
    one, two, three = uuid4(), uuid4(), uuid4()
    await ledger.append([ErasureEntry(one, "now")])
    with ledger.path.open("ab") as file:
        file.write(b'{"contact": "' + str(two).encode()[:20])
    assert ledger.read() == [one]
    await asyncio.gather(*(ledger.append([ErasureEntry(each, "now")]) for each in (two, three, one)))
    assert set(ledger.read()) == {one, two, three}
    text = ledger.path.read_text()
    ledger.path.write_text(text.replace(str(one), "nobody"))
    with pytest.raises(Damaged, match="line 1"):
        ledger.read()
