"""An undo removes the opt-outs that it had set and no others; answers are remembered; the preview is what is saved."""

from __future__ import annotations

from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, crm
from threefold_crm.datalog import hash_chains
from threefold_crm.exchange import imports
from threefold_crm.exchange.import_choices import ImportChoices
from threefold_crm.exchange.import_plan import ImportPlan
from threefold_crm.mail_out import outreach_mail
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import merging

pytestmark = pytest.mark.asyncio(loop_scope="module")
CONTACTS = RECORD_TYPES["contacts"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env():
    async with crm() as running:
        yield running
        async with running.database.read() as connection:
            assert (await hash_chains.verify(connection)).sound


async def do(env, operation, *args):
    async with env.database.write(EMPLOYEE) as tx:
        return await operation(tx, *args)


async def imported(env, text, **choices):
    row = await do(env, imports.upload, CONTACTS, "people.csv", text.encode())
    return (await do(env, imports.run, row["id"], ImportChoices(**choices)))["id"]


async def opted_out_by_import(env, contact, **choices):
    return await imported(env, f"Name,Email,Email Opt Out,Do Not Call\nA,{contact['email']},1,1", **choices)


async def undone(env, import_id):
    return (await do(env, imports.undo, import_id))["undo"]


async def opts_out(env, contact):
    async with env.database.write(SYSTEM, outreach_mail.OPT_OUT_REASON) as tx:
        await outreach_mail.record_opt_out(tx, {"contact_id": contact["id"], "to_address": contact["email"]})


async def state(env, contact):
    row = await env.get("contacts", contact["id"])
    return row["do_not_contact"], row["do_not_contact_source"], row["no_calls"]


@pytest.mark.parametrize("duplicates", ["skip", "update"])
async def test_an_undo_removes_what_its_import_set(env, duplicates):
    contact = await env.contact(consent_phone=True)
    first = await opted_out_by_import(env, contact, duplicates=duplicates)
    assert await state(env, contact) == (True, f"import:{first}", True)
    assert (await undone(env, first))["opt_outs_removed"] == 1
    assert await state(env, contact) == (False, None, False)
    assert (await env.get("contacts", contact["id"]))["consent_phone"]


@pytest.mark.parametrize("is_before", [True, False])
async def test_an_undo_keeps_what_the_customer_chose(env, is_before):
    contact = await env.contact()
    if is_before:
        await opts_out(env, contact)
    first = await opted_out_by_import(env, contact)
    if not is_before:
        await opts_out(env, contact)
    undo = await undone(env, first)
    assert await state(env, contact) == (True, "customer", False)
    assert [each["why"] for each in undo["kept_records"]] == ([] if is_before else ["the opt-out stays"])


@pytest.mark.parametrize("changes", [[True], [False, True]])
async def test_an_undo_keeps_what_an_employee_set_again(env, changes):
    contact = await env.contact()
    first = await opted_out_by_import(env, contact)
    for value in changes:
        await env.update("contacts", await env.get("contacts", contact["id"]), EMPLOYEE, do_not_contact=value)
    await undone(env, first)
    assert await state(env, contact) == (True, "employee", False)


@pytest.mark.parametrize("order", [1, -1])
async def test_an_opt_out_of_two_imports_stays_until_both_are_undone(env, order):
    contact = await env.contact()
    one, other = [await opted_out_by_import(env, contact) for _ in range(2)][::order]
    assert (await undone(env, one))["opt_outs_removed"] == 0
    assert await state(env, contact) == (True, f"import:{other}", True)
    await undone(env, other)
    assert await state(env, contact) == (False, None, False)


async def test_a_new_contact_goes_with_its_opt_out_unless_the_customer_has_confirmed_it(env):
    emails = [f"{uuid4().hex}@x.example" for _ in range(2)]
    rows = "".join(f"\nA,{email},{flag}" for flag in ("no", "yes") for email in emails)
    first = await imported(env, f"Name,Email,Opt out{rows}")
    ((confirming,),) = await env.pg.sql("SELECT id FROM crm.contacts WHERE email = %s", [emails[1]])
    await opts_out(env, {"id": confirming, "email": emails[1]})
    await undone(env, first)
    found = "SELECT deleted_at IS NULL, do_not_contact FROM crm.contacts WHERE email = ANY(%s) ORDER BY id"
    assert await env.pg.sql(found, [emails]) == [(False, False), (True, True)]


async def test_an_opt_out_that_a_merge_brought_outlives_the_undo_of_an_import(env):
    kept, dropped = await env.contact(), await env.contact()
    await opts_out(env, dropped)
    first = await opted_out_by_import(env, kept)
    await do(env, merging.merge, CONTACTS, kept["id"], dropped["id"])
    await undone(env, first)
    assert await state(env, kept) == (True, "merge", False)


async def test_the_undo_of_a_merge_keeps_what_the_customer_chose_since(env):
    kept, dropped = await env.contact(), await env.contact(do_not_contact=True, no_calls=True)
    merged = await do(env, merging.merge, CONTACTS, kept["id"], dropped["id"])
    assert await state(env, kept) == (True, "merge", True)
    await opts_out(env, kept)
    await do(env, merging.undo, merged)
    assert await state(env, kept) == (True, "customer", False)


async def test_only_no_contact_at_all_stops_a_notice(env):
    for name, reason in (("no_advertising", False), ("no_calls", False), ("do_not_contact", True)):
        contact = await env.contact(**{name: True})
        left_out = f"SELECT {outreach_mail.LEFT_OUT} <> '' FROM crm.contacts c WHERE id = %s"
        assert await env.pg.sql(left_out, [contact["id"]]) == [(reason,)]


async def test_an_answer_is_remembered_for_its_column_until_its_import_is_undone(env):
    first = await imported(env, "Name,Newsletter\nAnn,no", meanings={"Newsletter": {"No": "no_advertising"}})
    await imported(env, "NEWSLETTER,Name,Role\nNO,Remembered,Buyer")
    found = "SELECT no_advertising, do_not_contact FROM crm.contacts WHERE full_name = 'Remembered'"
    assert await env.pg.sql(found) == [(True, False)]
    with pytest.raises(Invalid, match="Newsletter"):
        await imported(env, "Name,Newsletter\nAnn,paused")
    await undone(env, first)
    with pytest.raises(Invalid, match="Newsletter"):
        await imported(env, "Name,Newsletter\nAnn,no")


async def test_the_progress_of_a_check_can_be_stored_while_it_runs(env, monkeypatch):
    row = await do(env, imports.upload, CONTACTS, "people.csv", b"Name,Opt out\nAnn,yes")
    decide, seen = ImportPlan.decide, []

    async def report_first(plan):
        await imports.note_progress(env.database, EMPLOYEE, row["id"], "checking", 1)
        seen.extend(await env.pg.sql("SELECT status, done FROM crm.imports WHERE id = %s", [row["id"]]))
        await decide(plan)

    monkeypatch.setattr(ImportPlan, "decide", report_first)
    await do(env, imports.dry_run, row["id"])
    assert seen == [("running", 1)]


async def test_the_preview_shows_five_records_as_they_are_saved_and_ends_with_the_file(env):
    old = await env.create("contacts", full_name="Old Name", email="old@x.example", role="Buyer")
    rows = [f"Name,{old['email']},,,yes", *(f"P{at},,030 555010{at},Accounts::::Birch,{at == 7}" for at in range(8))]
    file = "\n".join(["Last name,Email,Phone,Company,Do Not Call", *rows, "P1,,030 5550101,,yes"])
    row = await do(env, imports.upload, CONTACTS, "people.csv", file.encode())
    await do(env, imports.dry_run, row["id"], ImportChoices(duplicates="skip"))
    async with env.database.read() as connection:
        records = await imports.finished_records(connection, row["id"])
    assert [each["row"] for each in records] == [2, 3, 4, 5, 10]
    await do(env, imports.run, row["id"])
    for each in records:
        ((saved,),) = await env.pg.sql(
            "SELECT to_jsonb(c) || jsonb_build_object('account_id', a.name) FROM crm.contacts c"
            " LEFT JOIN crm.accounts a ON a.id = account_id WHERE full_name = %s",
            [each["values"]["full_name"]],
        )
        assert {field.name: each["values"][field.name] for field in CONTACTS.fields}.items() <= saved.items()
    assert records[2]["values"]["no_calls"]  # from the last row
    assert (records[0]["values"]["role"], records[1]["values"]["account_id"]) == ("Buyer", "Birch")
    cells = "SELECT num_nonnulls(value_counts, answers, value_columns, finished_records) FROM crm.imports WHERE id = %s"
    assert await env.pg.sql(cells, [row["id"]]) == [(0,)]
