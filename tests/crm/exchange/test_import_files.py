"""Ordinary files and the exports of other programs, sent to the API unchanged."""

from __future__ import annotations

import csv
import io
from collections.abc import AsyncIterator
from datetime import date
from typing import Any

import pytest
import pytest_asyncio

from tests.support.crm.api_world import Api, api
from tests.support.crm.edge_client import Answer
from tests.support.crm.import_files import HUBSPOT_CONTACTS, workbook
from threefold_crm.exchange import column_mapping, csv_reading, file_reading

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
CSV = {"Content-Type": "text/csv"}
COMPANY = "(SELECT name FROM crm.accounts a WHERE a.id = account_id)"
SHOWN = {
    "contacts": f"full_name, email, phone, role, coalesce({COMPANY}, ''), do_not_contact",
    "accounts": "name, city, country, employees, website",
    "products": "sku, name, price_cents, currency",
    "deals": f"name, {COMPANY}, stage, value_cents, currency, close_on",
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def server() -> AsyncIterator[Api]:
    async with api() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def env(server: Api) -> Api:
    for kind in SHOWN:
        own = " AND id NOT IN (SELECT contact_id FROM crm.users WHERE contact_id IS NOT NULL)"
        await server.pg.sql(f"UPDATE crm.{kind} SET deleted_at = now() WHERE deleted_at IS NULL{own}")
    return server


async def send(env: Api, kind: str, file: str | bytes, **query: str) -> Answer:
    data = file.encode() if isinstance(file, str) else file
    return await env.ask("POST", f"/imports/{kind}", raw=data, headers=CSV, **query)


async def stored(env: Api, kind: str, shown: str = "") -> list[Any]:
    own = "id NOT IN (SELECT contact_id FROM crm.users WHERE contact_id IS NOT NULL)"
    return await env.pg.sql(
        f"SELECT {shown or SHOWN[kind]} FROM crm.{kind} WHERE deleted_at IS NULL AND {own} ORDER BY id"
    )


ANNA = ("Anna Berg", "anna@x.example", "+49 30 123456", "Buyer", "Nordwind", False)
STOPPED = (*ANNA[:5], True)
NORDWIND = ("Nordwind", "Berlin", "DE", 250, "nordwind.example")
DEAL = ("Pumps", "Nordwind", "won", 123450, "USD", date(2026, 3, 24))
HAMMER = ("H-1", "Hammer", 1250, "EUR")
EXPORTS = {
    "HubSpot contacts": (
        STOPPED,
        HUBSPOT_CONTACTS,
        ("101,Anna,Berg,anna@x.example,,+49 30 123456,Buyer,Nordwind,Bob,Lead,true,Marketing contact,2026-03-04 10:15"),
    ),
    "HubSpot companies": (
        NORDWIND,
        (
            "Record ID,Company name,Company owner,Phone Number,City,Country/Region,Number of Employees,"
            "Company Domain Name"
        ),
        "102,Nordwind,Bob,+49 30 123456,Berlin,Germany,250.0,nordwind.example",
    ),
    "HubSpot deals": (
        DEAL,
        "Record ID,Deal Name,Deal Stage,Close Date,Amount,Amount in company currency,Currency,Associated Company",
        "103,Pumps,Closed Won,2026-03-24 10:15,1234.5,1100.0,USD,Nordwind",
    ),
    "HubSpot products": (
        HAMMER,
        "Record ID,Name,SKU,Price EUR,Unit cost",
        "104,Hammer,H-1,12.5,4",
    ),
    "Salesforce report": (
        STOPPED,
        (
            "Salutation,First Name,Last Name,Title,Account Name,Phone,Fax,Mobile,Email,Account Owner,"
            "Email Opt Out,Do Not Call"
        ),
        (
            "Ms.,Anna,Berg,Buyer,Nordwind,+49 30 123456,+49 30 9999,+49 170 1,anna@x.example,Bob,1,"
            "1\n\nContacts\nConfidential Information - Do Not Distribute\nAcme Inc."
        ),
    ),
    "Salesforce contacts": (
        STOPPED,
        (
            "ID,ISDELETED,ACCOUNT.NAME,LASTNAME,FIRSTNAME,NAME,ASSISTANTPHONE,PHONE,EMAIL,TITLE,"
            "HASOPTEDOUTOFEMAIL,DONOTCALL"
        ),
        (
            "0035g00000AbCdEAAV,false,Nordwind,Berg,Anna,Anna Berg,+49 30 9999,+49 30 123456,anna@x.example,"
            "Buyer,true,false"
        ),
    ),
    "Salesforce accounts": (
        NORDWIND,
        "Id,Name,BillingCity,BillingCountry,ShippingCity,Website,NumberOfEmployees,OwnerId",
        "0015g00000AbCdEAAV,Nordwind,Berlin,Deutschland,Bonn,nordwind.example,250,0055g00000AbCdEAAV",
    ),
    "Salesforce opportunities": (
        DEAL,
        "Opportunity Owner,Account Name,Opportunity Name,Stage,Amount,Expected Revenue,Close Date,Created Date",
        'Bob,Nordwind,Pumps,Closed Won,"$1,234.50",$1.00,3/24/2026,1/2/2026',
    ),
    "Salesforce products": (
        ("Hammer", "Hammer", 0, "EUR"),
        "Id,Name,ProductCode,IsActive,Family",
        "01t5,Hammer,,true,",
    ),
    "Pipedrive people": (
        ANNA,
        (
            "Person - Name,Person - First name,Person - Last name,Person - Organization,"
            "Person - Email - Work,Person - Email - Home,Person - Phone - Work,Person - Job title,"
            "Person - Marketing status"
        ),
        'Anna Berg,Anna,Berg,Nordwind,,anna@x.example,"+49 30 123456, +49 30 9999",Buyer,Unsubscribed',
    ),
    "Pipedrive organizations": (
        NORDWIND,
        (
            "Organization - Name,Organization - People,Organization - Website,"
            "Organization - City/town/village/locality of Address,Organization - Country of Address,"
            "Organization - Number of employees"
        ),
        "Nordwind,3,nordwind.example,Berlin,Germany,250",
    ),
    "Pipedrive deals": (
        DEAL,
        (
            "Deal - Title,Deal - Value,Deal - Currency of Value,Deal - Organization,Deal - Stage,"
            "Deal - Status,Deal - Expected close date"
        ),
        "Pumps,1234.5,USD,Nordwind,Proposal Made,Won,2026-03-24",
    ),
    "Pipedrive products": (
        HAMMER,
        "Product - Name,Product - Product code,Product - Price (EUR)",
        "Hammer,H-1,12.5",
    ),
    "Zoho contacts": (
        STOPPED,
        (
            "Record Id,Contact Owner.id,First Name,Last Name,Account Name.id,Account Name,Email,Title,Phone,"
            "Contact Name,Email Opt Out,Unsubscribed Mode"
        ),
        "zcrm_1,zcrm_2,Anna,Berg,zcrm_3,Nordwind,anna@x.example,Buyer,+49 30 123456,Anna Berg,false,Manual",
    ),
    "Zoho deals": (
        DEAL,
        "Record Id,Deal Owner.id,Amount,Deal Name,Closing Date,Account Name,Stage,Currency",
        "zcrm_1,zcrm_2,1234.50,Pumps,2026-03-24,Nordwind,Closed Won,USD",
    ),
    "Google Contacts": (
        ANNA,
        (
            "First Name,Middle Name,Last Name,Organization Name,Organization Title,Labels,E-mail 1 - Label,"
            "E-mail 1 - Value,Phone 1 - Label,Phone 1 - Value"
        ),
        "Anna,,Berg,Nordwind,Buyer,* myContacts,* Work,anna@x.example ::: b@x.example,Mobile,+49 30 123456",
    ),
    "Google Contacts, old": (
        ANNA,
        (
            "Name,Given Name,Family Name,E-mail 1 - Type,E-mail 1 - Value,Phone 1 - Value,"
            "Organization 1 - Name,Organization 1 - Title"
        ),
        "Anna Berg,Anna,Berg,*,anna@x.example,+49 30 123456,Nordwind,Buyer",
    ),
    "Outlook": (
        ANNA,
        (
            "Title,First Name,Last Name,Company,Job Title,Business Fax,Business Phone,Home Phone,Account,"
            "Birthday,E-mail Address,E-mail Type,E-mail Display Name"
        ),
        (
            "Ms.,Anna,Berg,Nordwind,Buyer,+49 30 9999,+49 30 123456,+49 30 8888,,0/0/00,anna@x.example,SMTP,"
            "Anna Berg (anna@x.example)"
        ),
    ),
    "Outlook, German": (
        ANNA,
        (
            "Anrede,Vorname,Nachname,Firma,Position,Fax geschäftlich,Telefon geschäftlich,Telefon (privat),"
            "Mobiltelefon,E-Mail-Adresse,E-Mail: Angezeigter Name"
        ),
        "Frau,Anna,Berg,Nordwind,Buyer,+49 30 9999,,,+49 30 123456,anna@x.example,Anna",
    ),
}
FILES = [
    ("contacts", "E-mail Address,Joined\na@x.example,2026-01-02", [("a@x.example", "a@x.example", "", "", "", False)]),
    ("products", "SKU,Name,Amount,Price\nH-1,Hammer,40,12.5000", [HAMMER]),
    ("products", 'SKU;Product;Name;Price\n="H-1";P-77;Hammer;12,50 €', [HAMMER]),
    ("products", "SKU;Name;Price\nA;A;1.234\nB;B;£2,50", [("A", "A", 123400, "EUR"), ("B", "B", 250, "GBP")]),
    (
        "contacts",
        "Name,Status\nA,Unsubscribed\nB,Customer",
        [("A", "", "", "", "", True), ("B", "", "", "", "", False)],
    ),
    ("accounts", "Title,Company,City\nCEO,Acme,Leeds", [("Acme", "Leeds", "", None, "")]),
    (
        "contacts",
        "Name,Mobile,Phone\nA,,030 1\nB,0170 2,NULL",
        [("A", "", "030 1", "", "", False), ("B", "", "0170 2", "", "", False)],
    ),
    (
        "contacts",
        "Name,Email,Phone\nA,+49 30 123456,a@x.example",
        [("A", "a@x.example", "+49 30 123456", "", "", False)],
    ),
    (
        "contacts",
        "Name,,,Fax\nA,a@x.example\u200b,+49 30 123456,030 999999",
        [("A", "a@x.example", "+49 30 123456", "", "", False)],
    ),
    ("contacts", "Name;Vorname;Title;Opt out\nBerg;Anna;Dr.;WAHR", [("Anna Berg", "", "", "", "", True)]),
    ("contacts", "Name,Notes,Notes" + ",P" * 400 + "\nA,x," + "x" * 200_000, [("A", "", "", "", "", False)]),
    (
        "contacts",
        "\n".join(["Name,Company", *(f"Иван,{name}" for name in ("Лилия", "Лютик"))]),
        [("Иван", "", "", "", name, False) for name in ("Лилия", "Лютик")],
    ),
    (
        "deals",
        "Name,Close date\nA,03/04/2026\nB,24/04/2026",
        [(name, "(No company)", "lead", 0, "EUR", date(2026, 4, day)) for name, day in (("A", 3), ("B", 24))],
    ),
]


@pytest.mark.parametrize("name", EXPORTS)
async def test_export_of_another_program_is_recognised_and_imported_once(env: Api, name: str) -> None:
    expected, *lines = EXPORTS[name]
    file = "\r\n".join(map(str, lines)).encode("cp1252" if "Outlook" in name else "utf-8")
    opened = file_reading.open_file(io.BytesIO(file))
    kind = column_mapping.kind_of(opened.sheet.header, opened.sample).name
    first, second = await send(env, kind, file), await send(env, kind, file)
    assert (first.status, second.json().get("skipped")) == (201, 1), first.body
    assert name.startswith(first.json()["source"].split()[0])
    assert all(column["reason"] for column in first.json()["columns"])
    assert await stored(env, kind) == [expected]


@pytest.mark.parametrize(("kind", "file", "expected"), FILES, ids=[file[:30] for _, file, _ in FILES])
async def test_columns_are_mapped_by_name_and_values(env: Api, kind: str, file: str, expected: list[Any]) -> None:
    answer = await send(env, kind, file)
    assert answer.status == 201, answer.body
    assert await stored(env, kind) == expected


@pytest.mark.parametrize(
    ("kind", "file", "message"),
    [
        ("contacts", "Name,Phone\nA,4.93012E+11", "shortened by a spreadsheet"),
        ("contacts", "Name,Phone\nA,#ERROR!", "error of the spreadsheet"),
        ("contacts", "Name,Email\nA,anna.x.example", "must be an email address"),
        ("contacts", "Name,Email,E-mail\nA,a@x.example,b@x.example", "Email and E-mail fit equally well"),
        ("products", 'SKU,Name,Price\nA,A,"1,234"', "thousands or decimals"),
        ("products", "SKU,Name,Price,Currency\nA,A,$5,EUR", "another currency"),
        ("deals", "Name,Close date\nA,03/04/2026", "day or the month first"),
    ],
)
async def test_value_with_two_meanings_or_none_is_refused(env: Api, kind: str, file: str, message: str) -> None:
    answer = await send(env, kind, file)
    assert (answer.status, await stored(env, kind)) == (422, [])
    assert message in str(answer.json()["fields"])


async def test_options_decide_ambiguous_values(env: Api) -> None:
    await send(env, "deals", 'Name,Amount,Close date\nA,"1,234",03/04/2026', decimal="point", dates="mdy")
    assert await stored(env, "deals", "value_cents, close_on") == [(123400, date(2026, 3, 4))]


async def test_a_dry_run_keeps_a_file_with_open_questions(env: Api) -> None:
    asked = (await send(env, "contacts", "Who,Email,Email\nA,a@x.example,b@x.example", dry_run="true")).json()
    assert (asked["status"], [each["question"] for each in asked["columns"]]) == ("refused", ["", "email", "email"])
    path = f"/imports/{asked['id']}/check"
    assert (await env.ask("POST", path, {"columns": ["", "", "email"]})).status == 422
    answered = (await env.ask("POST", path, {"columns": ["full_name", "", "email"]})).json()
    assert (answered["status"], answered["created"]) == ("checked", 1)


@pytest.mark.parametrize(
    "cell",
    ["Opted out of email:true", "Nicht kontaktieren:x", "Status:unsubscribed", "Unsubscribe date:2026-01-02"],
)
async def test_opt_outs_are_kept_for_new_skipped_and_updated_contacts(env: Api, cell: str) -> None:
    name, value = cell.split(":")
    for policy in ("skip", "update", "create"):
        await env.make("contacts", {"full_name": "Old", "email": f"{policy}@x.example", "consent_mail": True})
        rows = f"Old,{policy}@x.example,0,{value}\nNew,new.{policy}@x.example,,{value}"
        assert (await send(env, "contacts", f"Name,Email,DNC,{name}\n{rows}", duplicates=policy)).status == 201
    again = "Name,Email,Opt out\nOld,update@x.example,no\nOld,skip@x.example,"
    await send(env, "contacts", again, duplicates="update", empty_cells="clear")
    assert await stored(env, "contacts", "do_not_contact") == [(True,)] * 7


async def test_an_opt_out_counts_in_a_repeated_row_and_is_reported_in_a_bad_row(env: Api) -> None:
    await env.make("contacts", {"full_name": "B", "email": "b@x.example"})
    file = "Name,Email,Phone,Opt out\nA,a@x.example,,\nAnother,a@x.example,,yes\nB,b@x.example,#REF!,yes"
    file += "\nB, Jr,b@x.example,,yes"
    done = (await send(env, "contacts", file, bad_rows="skip")).json()
    assert done["passed_over"] == [{"row": 3, "why": "has the same email address as row 2"}]
    assert b"Another" in (await env.ask("GET", f"/imports/{done['id']}/skipped-rows.csv")).body
    assert await stored(env, "contacts", "do_not_contact") == [(False,), (True,)]
    assert ["opt-out is not saved" in each["what"] for each in done["faults"]] == [True, True]
    assert any(note.startswith("In 2 rows, an opt-out is not saved") for note in done["notes"])


@pytest.mark.parametrize(
    ("kind", "file", "why"),
    [
        ("contacts", "Name,IsDeleted\nGone,1\nKept,0", "deleted"),
        ("contacts", "name,role,active\nGone,end-user,false\nKept,end-user,true", "deleted"),
        ("deals", "Opportunity,Expected Revenue\nNew (1),5\nKept,5", "subtotal"),
        ("deals", "Name,Status\nGone,Deleted\nKept,Open", "deleted"),
        ("contacts", "Nom,Type de société\nGone,Société\nKept,Particulier", "is a company"),
        ("contacts", 'Display Name,Salesperson,Company\nGone,,Ours\n"Gone, Kept",,Ours', "is a company"),
        ("contacts", "BEGIN:VCARD\nKIND:org\nFN:Gone\nEND:VCARD\nBEGIN:VCARD\nFN:Kept\nEND:VCARD", "is a company"),
        ("accounts", "Name,Ist ein Unternehmen\nGone,\nKept,true", "is a person"),
    ],
)
async def test_deleted_rows_and_other_records_are_passed_over(env: Api, kind: str, file: str, why: str) -> None:
    (passed,) = (await send(env, kind, file)).json()["passed_over"]
    assert (passed["row"], why in passed["why"]) == (2, True)
    assert [row[0] for row in await stored(env, kind)] == ["Kept"]


async def test_each_number_of_a_vcard_finds_the_contact(env: Api) -> None:
    numbers = "item1.TEL:030 5550199\nitem1.X-ABLabel:Fax\nTEL;CELL:0171 3920012\nTEL;PREF:030 5550105"
    await send(env, "contacts", f"BEGIN:VCARD\nFN:Selma\n{numbers}\nEND:VCARD")
    assert await stored(env, "contacts", "phone, other_phones") == [("030 5550105", ["0171 3920012"])]
    assert b"Selma" in (await env.ask("GET", "/contacts", q="3920012")).body


async def test_an_update_keeps_the_numbers_that_the_file_lacks(env: Api) -> None:
    work, mobile, home = "030 111111", "0171 222222", "040 333333"
    await env.make("contacts", {"full_name": "Anna", "email": "a@x.example", "phone": work, "other_phones": [home]})
    for cells, numbers in (
        (f"{work},{mobile}", (work, [home, mobile])),
        (f"{work},+49 171 222222", (work, [home, mobile])),
        (f",{mobile}", (mobile, [home, work])),
    ):
        await send(env, "contacts", f"Email,Phone,Mobile\na@x.example,{cells}", duplicates="update")
        assert await stored(env, "contacts", "phone, other_phones") == [numbers]


async def test_the_notes_count_opt_outs_that_are_passed_over(env: Api) -> None:
    done = (await send(env, "contacts", "Name,IsDeleted,Do Not Call\nGone,1,1\nKept,0,0")).json()
    assert "In 1 row, an opt-out is not saved because the row is passed over." in done["notes"]


async def test_a_doubtful_column_is_refused_until_the_parameter_answers_it(env: Api) -> None:
    file = "Name,Ring inte,Floor,Created by\n" + "Anna,,1,1\n" * 201 + "Bo,ja,2,1"
    refused = await send(env, "contacts", file, bad_rows="skip")
    assert (refused.status, list(refused.json()["fields"]), await stored(env, "contacts")) == (422, ["Ring inte"], [])
    assert "`meanings`" in refused.json()["fields"]["Ring inte"]
    for wrong in ("{", '{"Ring inte": {"ja": "maybe"}}', '{"Name": {"Bo": "no_calls"}}'):
        assert (await send(env, "contacts", file, meanings=wrong)).status == 422
    asked = (await send(env, "contacts", file, dry_run="true")).json()
    assert [(each["value"], each["count"]) for each in asked["value_columns"][0]["values"]] == [("", 201), ("ja", 1)]
    path = f"/imports/{asked['id']}"
    assert (asked["status"], (await env.ask("POST", f"{path}/run")).status) == ("refused", 422)
    checked = await env.ask("POST", f"{path}/check", {"meanings": {"Ring inte": {"ja": "no_calls"}}})
    assert checked.json()["status"] == "checked"
    assert (await send(env, "contacts", file, meanings='{"Ring inte": {"*": "no_calls"}}')).status == 201
    assert await stored(env, "contacts", "full_name, no_calls") == [("Anna", False), ("Bo", True)]


async def test_parameters_say_which_rows_are_one_contact(env: Api) -> None:
    file = "Name,Email,Opt out\nAnn Berg,info@x.example,yes\n,b@x.example,\nBo Lind,info@x.example,"
    refused = await send(env, "contacts", file, bad_rows="skip")
    assert (refused.status, await stored(env, "contacts")) == (422, [])
    assert refused.json()["fields"] == {
        "nameless_rows": "row 3 has no name, and may continue row 2",
        "shared_addresses": "row 4 has the same email address as row 2, but another name",
    }
    asked = (await send(env, "contacts", file, dry_run="true")).json()
    answers = {"nameless_rows": "continue", "shared_addresses": "separate"}
    checked = (await env.ask("POST", f"/imports/{asked['id']}/check", answers)).json()
    assert (asked["status"], checked["status"]) == ("refused", "checked")
    assert (await send(env, "contacts", file, **answers)).status == 201
    assert await stored(env, "contacts", "full_name, do_not_contact") == [("Ann Berg", True), ("Bo Lind", False)]


async def test_uuids_of_another_program_link_its_files(env: Api) -> None:
    key = "5b0e7c11-42aa-ef11-b8e8-000d3a100001"
    await send(env, "accounts", f"accountid,name\n{key},Nordwind")
    await send(env, "contacts", f"fullname,_parentcustomerid_value\nAnna Berg,{key}")
    assert await stored(env, "contacts", COMPANY) == [("Nordwind",)]


async def test_an_update_takes_nothing_away_unless_asked(env: Api) -> None:
    await env.make("contacts", {"full_name": "Anna Berg", "email": "a@x.example", "role": "Buyer", "phone": "030123"})
    file = "Last name,Email,Role,Phone,Language\nBerg,a@x.example,,30123,German"
    await send(env, "contacts", file, duplicates="update")
    assert await stored(env, "contacts", "full_name, role, phone, language") == [("Anna Berg", "Buyer", "030123", "de")]
    assert (await send(env, "contacts", file.replace("Berg", "Dahl"), duplicates="update")).status == 422
    await send(env, "contacts", file, duplicates="update", empty_cells="clear")
    assert await stored(env, "contacts", "full_name, role") == [("Anna Berg", "")]


async def test_ids_of_another_program_link_its_files(env: Api) -> None:
    await send(env, "accounts", "Id,Name,OwnerId\n0015g00000AbCdEAAV,Nordwind,")
    await send(env, "contacts", "Id,AccountId,LastName,Email\n0035g00000AbCdEAAV,0015g00000AbCdEAAV,Berg,a@x.example")
    await send(env, "deals", "Record ID,Deal Name,Associated Contact,Deal owner\n1,Pumps,Berg (a@x.example),bob")
    linked = f"{COMPANY}, contact_id IS NOT NULL, owner_id::text"
    assert await stored(env, "deals", linked) == [("Nordwind", True, env.who("employee")["id"])]


async def test_bad_rows_come_back_as_a_file_that_can_be_corrected(env: Api) -> None:
    rows = [["Name", "Email", "Phone"], ["Good", "a@x.example", "1"], ["'=cmd()", "wrong", "0301"], [" @x", "b@", ""]]
    done = (await send(env, "contacts", workbook(rows), bad_rows="skip")).json()
    assert (done["status"], done["created"], done["faulty"], done["files"]) == ("done", 1, 2, ["bad-rows"])
    path = f"/imports/{done['id']}/bad-rows.csv"
    text = (await env.ask("GET", path)).body.decode("utf-8-sig")
    assert list(csv.reader(io.StringIO(text)))[1:] == [
        ["Email: must be an email address", "3", "'=cmd()", "wrong", "'0301"],
        ["Email: must be an email address", "4", "'@x", "b@", ""],
    ]
    assert (await env.ask("GET", path, by="customer")).status == 404
    again = (await send(env, "contacts", text.replace("wrong", "w@x.example"), bad_rows="skip")).json()
    assert (await stored(env, "contacts"))[1][:3] == ("=cmd()", "w@x.example", "0301")
    assert (await env.ask("GET", f"/imports/{again['id']}/bad-rows.csv")).body.count(b"Import error") == 1
    victim = await env.make("contacts", {"full_name": "Erased", "email": "b@x.example"})
    erased = await env.ask("POST", f"/contacts/{victim['id']}/erasure", {}, by="administrator")
    assert erased.status < 300, erased.body
    assert (await env.ask("GET", path)).status == 404
    assert await env.pg.sql("SELECT count(*) FROM crm.import_chunks") == [(0,)]


@pytest.mark.parametrize("kind", SHOWN)
async def test_an_export_comes_back_the_same(env: Api, kind: str) -> None:
    owner = env.who("employee")["id"]
    account = await env.make("accounts", {"name": "007", "country": "NA", "employees": 5, "owner_id": owner})
    for text in ("0301234567", "=1+1", "'+49", "NULL", "1-2", "#REF!", "a, b"):
        person = {"full_name": text, "email": "all@x.example", "role": text, "account_id": account["id"]}
        person["other_phones"] = [text.replace("#", ""), "+49 30 123456", '030 123456 "a\\b"']
        contact = await env.make(
            "contacts", {**person, "phone": text.replace("#", ""), "do_not_contact": text == "NULL"}
        )
        await env.make("products", {"sku": text, "name": text, "price_cents": 1234, "description": f"{text}\nmore"})
        deal = {"name": text, "account_id": account["id"], "contact_id": contact["id"], "owner_id": owner}
        await env.make("deals", {**deal, "stage": "proposal", "value_cents": 5, "close_on": "2026-03-04"})
    shown = (
        f"to_jsonb({kind}) - '{{id,version,created_at,updated_at,updated_by,updated_on,do_not_contact_source}}'::text[]"
    )
    before = await stored(env, kind, shown)
    file = (await env.ask("GET", f"/exports/{kind}.csv", sort="created_at")).body
    assert kind == "accounts" or b"'0301234567" in file
    assert (await send(env, kind, file, duplicates="update")).status == 201
    assert set(await stored(env, kind, "version")) == {(1,)}
    for (id_,) in await stored(env, kind, "id"):
        await env.pg.sql(f"UPDATE crm.{kind} SET deleted_at = now() WHERE id = %s", [id_])
    assert (await send(env, kind, file)).status == 201
    assert await stored(env, kind, shown) == before


async def test_undo_reverses_an_import_and_keeps_later_work(env: Api) -> None:
    old = await env.make("contacts", {"full_name": "Old", "email": "old@x.example", "role": "Buyer", "phone": "1"})
    rows = [f"{name},{name.lower()}@x.example,Chief,22,{name} Ltd" for name in ("Old", "Plain", "Edited", "Used")]
    file = "\n".join(["Name,Email,Role,Phone,Company", *rows])
    done = (await send(env, "contacts", file, duplicates="update")).json()
    later = (await send(env, "contacts", "Email,Role\nplain@x.example,Other", duplicates="update")).json()
    _, _, edited, used = (id_ for (id_,) in await stored(env, "contacts", "id"))
    for id_ in (old["id"], edited):
        assert (await env.ask("PATCH", f"/contacts/{id_}", {"phone": "333"}, match="*")).status == 200
    await env.make("queries", {"subject": "Help", "contact_id": str(used)})
    assert (await env.ask("POST", f"/imports/{later['id']}/undo")).status == 200
    undo = (await env.ask("POST", f"/imports/{done['id']}/undo")).json()["undo"]
    assert (undo["deleted"], undo["restored"], undo["kept"]) == (3, 1, 5)
    assert {"kind": "contacts", "id": old["id"], "why": "changed after the import: phone"} in undo["kept_records"]
    assert await stored(env, "contacts", f"full_name, role, phone, {COMPANY}") == [
        ("Old", "Buyer", "333", None),
        ("Edited", "Chief", "333", "Edited Ltd"),
        ("Used", "Chief", "22", "Used Ltd"),
    ]
    assert (await env.ask("POST", f"/imports/{done['id']}/undo")).status == 409
    ((plain,),) = await env.pg.sql("SELECT id FROM crm.contacts WHERE full_name = 'Plain'")
    assert (await env.ask("POST", f"/contacts/{plain}/restore")).status == 200


async def test_a_file_over_the_size_limit_is_refused_before_it_is_read(env: Api) -> None:
    headers = {**CSV, "Content-Length": str(csv_reading.MAX_BYTES + 1)}
    answer = await env.ask("POST", "/imports/contacts", raw=b"Name\n", headers=headers)
    assert (answer.status, answer.json()["detail"]) == (413, "the file is larger than 150 MiB")


async def test_contacts_without_an_address_stay_apart(env: Api) -> None:
    file = "Name,Email,Phone,Do not call\nAnna,,030 111111,\nBob,,030 222222,yes\nCarl,,,\nDora,N/A,,\n"
    assert (await send(env, "contacts", file)).json()["created"] == 4
    again = await send(env, "contacts", "Name,Email,Do not call\nEmil,,yes\n", duplicates="update")
    assert (again.json()["created"], again.json()["updated"]) == (1, 0)
    stopped = [name for name, stop in await stored(env, "contacts", "full_name, no_calls") if stop]
    assert stopped == ["Bob", "Emil"]


async def test_customers_reach_neither_notes_nor_imports(env: Api) -> None:
    account = await env.make("accounts", {"name": "Acme"})
    note = await env.make("notes", {"account_id": account["id"], "body": "Pays late"})
    for path in ("/notes", f"/notes/{note['id']}", "/exports/notes.csv", "/imports"):
        assert (await env.ask("GET", path, by="customer")).status == 404
    assert b"Pays" not in (await env.ask("GET", "/search", by="customer", q="late")).body
