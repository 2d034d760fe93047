"""Which rows of a file are one contact: rows that continue another, codes of numbers, and shared addresses."""

from __future__ import annotations

import csv
import io
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.crm.exchange.test_import_variants import only
from tests.support.crm.database import EMPLOYEE, Crm, crm
from threefold_crm.exchange import column_mapping, import_files, imports
from threefold_crm.exchange.import_choices import ImportChoices
from threefold_crm.model.record_types import RECORD_TYPES

CONTACTS = RECORD_TYPES["contacts"]
in_database = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def database() -> AsyncIterator[Crm]:
    async with crm() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def env(database: Crm) -> Crm:
    await database.pg.sql("UPDATE crm.contacts SET deleted_at = now() WHERE deleted_at IS NULL")
    return database


async def send(env: Crm, file: str, duplicates: str = "skip", mapping: Any = None, **options: str) -> Any:
    async with env.database.write(EMPLOYEE) as tx:
        row = await imports.upload(tx, CONTACTS, "people.csv", file.encode())
        return await imports.run(tx, row["id"], ImportChoices(None, mapping, duplicates, options))


async def undo(env: Crm, *done: Any) -> None:
    for row in done:
        async with env.database.write(EMPLOYEE) as tx:
            await imports.undo(tx, row["id"])


async def stored(env: Crm, shown: str = "email, do_not_contact") -> list[Any]:
    return await env.pg.sql(f"SELECT full_name, {shown} FROM crm.contacts WHERE deleted_at IS NULL ORDER BY 1, 2")


def questions(row: Any) -> list[str]:
    return [fault["column"] for fault in row["faults"] if fault["row"] == 0]


FRAPPE_ROWS = """
Tara Nair,Tara,Nair,0,k1,old@x.example,0,n1,+91 98765 00001,0,1
,,,,k2,older@x.example,0,n2,+91 22 5550 0002,1,0
,,,,k3,tara@x.example,1,,,,
Om Das,Om,Das,1,k4,om@x.example,1,,,,
,,,,k5,om.home@x.example,0,,,,
Uma Roy,Uma,Roy,0,,,,n3,+91 22 5550 0003,0,0
"""
FRAPPE = (
    "ID,First Name,Last Name,Unsubscribed,ID (Email IDs),Email ID (Email IDs),Is Primary (Email IDs),"
    "ID (Contact Numbers),Number (Contact Numbers),Is Primary Phone (Contact Numbers),"
    "Is Primary Mobile (Contact Numbers)"
)
FRAPPE_TECHNICAL = (
    "id,first_name,last_name,unsubscribed,email_ids.name,email_ids.email_id,email_ids.is_primary,"
    "phone_nos.name,phone_nos.phone,phone_nos.is_primary_phone,phone_nos.is_primary_mobile_no"
)
FRAPPE_GERMAN = (
    "ID,Vorname,Nachname,Abgemeldet,ID (E-Mail-IDs),E-Mail-ID (E-Mail-IDs),Ist primär (E-Mail-IDs),ID (Kontaktnummern),"
    "Nummer (Kontaktnummern),Ist primäres Telefon (Kontaktnummern),Ist primäres Handy (Kontaktnummern)"
)


@in_database
@pytest.mark.parametrize("header", [FRAPPE, FRAPPE_TECHNICAL, FRAPPE_GERMAN], ids=["labels", "technical", "german"])
async def test_the_rows_of_frappe_make_one_contact(env: Crm, header: str) -> None:
    done = await send(env, header + FRAPPE_ROWS)
    assert await stored(env, "email, phone, other_phones, do_not_contact") == [
        ("Om Das", "om@x.example", "", [], True),
        ("Tara Nair", "tara@x.example", "+91 22 5550 0002", ["+91 98765 00001"], False),
        ("Uma Roy", "", "+91 22 5550 0003", [], False),
    ]
    assert "In 3 rows, the values continue the record above, and are read with it." in done["notes"]
    again = await send(env, header + FRAPPE_ROWS)
    assert again["skipped"] == 3
    await undo(env, again, done)
    assert await stored(env) == []


@in_database
@pytest.mark.parametrize(
    "file",
    [
        "Name,Unsubscribed,Email ID (Email IDs)\nOm Das,,om@x.example\n\n,1,b@x.example\nUma Roy,,uma@x.example",
        "Name,Email,Tags\nOm Das,om@x.example,VIP\n,,Do not contact\nUma Roy,uma@x.example,VIP\n,,Fair",
        "name,email,category_id/name\nOm Das,om@x.example,VIP\n,,Do not contact\nUma Roy,uma@x.example,",
        "Name,Emails/Email,Emails/Opt Out\nOm Das,om@x.example,False\n,b@x.example,True\nUma Roy,uma@x.example,False",
    ],
)
async def test_an_opt_out_in_a_later_row_reaches_only_its_contact(env: Crm, file: str) -> None:
    async with env.database.write(EMPLOYEE) as tx:
        row = await imports.upload(tx, CONTACTS, "people.csv", file.encode())
        meanings = {"Emails/Opt Out": {"True": "do_not_contact"}} if "Emails/" in file else {}
        await imports.run(tx, row["id"], ImportChoices(meanings=meanings))
    assert await stored(env) == [("Om Das", "om@x.example", True), ("Uma Roy", "uma@x.example", False)]


@in_database
async def test_an_opt_out_reaches_the_contacts_with_a_further_address(env: Crm) -> None:
    for name, email in (("c@x.example", "c@x.example"), ("Om Das", "b@x.example"), ("Uma Roy", "d@x.example")):
        await env.create("contacts", full_name=name, email=email)
    rows = "Om Das,1,om@x.example\n,,b@x.example\n,,c@x.example\n,,d@x.example"
    assert (await send(env, f"Name,Unsubscribed,Email ID (Email IDs)\n{rows}"))["created"] == 0
    assert {name for name, stop in await stored(env, "do_not_contact") if stop} == {"Om Das", "c@x.example"}


@in_database
async def test_a_bad_contact_comes_back_with_all_its_rows(env: Crm) -> None:
    file = "Name,Email,Tags\nOm Das,wrong,VIP\n,,Do not contact\nUma Roy,uma@x.example,"
    done = await send(env, file, bad_rows="skip")
    assert "opt-out is not saved" in done["faults"][0]["what"]
    async with env.database.read() as connection:
        returned = (await import_files.chunk(connection, done["id"], "bad-rows", 0)).decode("utf-8-sig")
    assert list(csv.reader(io.StringIO(returned)))[2] == ["continues row 2", "3", "", "", "Do not contact"]
    await send(env, returned.replace("wrong", "om@x.example"))
    assert await stored(env) == [("Om Das", "om@x.example", True), ("Uma Roy", "uma@x.example", False)]


ODOO_PEOPLE = """Name,Email,Opt out,Contact/Name,Contact/Email,Contact/Opt out
Acme,info@acme.example,False,Ann Berg,ann@acme.example,False
,,,Bo Lind,bo@acme.example,True
Bolt,,True,Cy Holt,cy@bolt.example,False
,,,Di Falk,di@bolt.example,False
"""


@in_database
async def test_the_people_of_a_record_of_odoo_are_no_part_of_it(env: Crm) -> None:
    await send(env, ODOO_PEOPLE, mapping={"Name": "full_name", "Email": "email", "Contact/Email": "email"})
    assert await stored(env) == [("Acme", "info@acme.example", False), ("Bolt", "", True)]


@in_database
async def test_the_people_of_a_record_of_odoo_get_its_company_and_opt_out(env: Crm) -> None:
    mapping = {"Name": "account", "Contact/Name": "full_name", "Email": "email", "Contact/Email": "email"}
    await send(env, ODOO_PEOPLE, mapping=mapping)
    assert await stored(env, "email, (SELECT name FROM crm.accounts WHERE id = account_id), do_not_contact") == [
        ("Ann Berg", "ann@acme.example", "Acme", False),
        ("Bo Lind", "bo@acme.example", "Acme", True),
        ("Cy Holt", "cy@bolt.example", "Bolt", True),
        ("Di Falk", "di@bolt.example", "Bolt", True),
    ]


@in_database
@pytest.mark.parametrize(
    "file",
    [
        "Email\na@x.example\nb@x.example",
        "Email ID (Email IDs)\na@x.example\nb@x.example",
        "Name,Email,Opt out\n,a@x.example,yes\n,b@x.example,",
        "Name,Email (work),Phone/Mobile\nAnn Berg,a@x.example,\n,b@x.example,030 5550101",
        "Name,Email,Opt out\nAnn Berg,a@x.example,yes\n,b@x.example,no",
        "Name,Email,Opt out\nAnn Berg,a@x.example,no\n,b@x.example,yes",
        "Name,Email,Tags\nAnn Berg,a@x.example,VIP\n,b@x.example,VIP",
    ],
)
async def test_bare_addresses_stay_contacts(env: Crm, file: str) -> None:
    assert (await send(env, file))["created"] == 2


@in_database
@pytest.mark.parametrize(("answer", "created"), [("continue", 1), ("separate", 2)])
async def test_a_bare_address_below_an_opt_out_is_a_question(env: Crm, answer: str, created: int) -> None:
    file = "Name,Email,Opt out\nAnn Berg,a@x.example,yes\n,b@x.example,"
    assert (questions(await send(env, file, bad_rows="skip")), await stored(env)) == (["nameless_rows"], [])
    assert (await send(env, file, nameless_rows=answer))["created"] == created


TWENTY = (
    "Phones / Primary Phone Number,Phones / Primary Phone Country Code,Phones / Primary Phone Calling Code,"
    "Phones / Additional Phones"
)


@pytest.mark.parametrize(
    ("header", "cells", "numbers"),
    [
        *(("Country code,Phone", f"{code},40612345", "+47 40612345") for code in ("+47", "47", "0047", "47.0")),
        ("Phone,Dial code", "40612345,Norway (+47)", "+47 40612345"),
        ("Indicatif,Téléphone", "33,06 12 34 56 78", "+33 6 12 34 56 78"),
        ("Ländervorwahl,Telefon", "49,(0)30 5550101", "+49 30 5550101"),
        ("Vorwahl,Telefon", "0049,030 5550101", "+49 30 5550101"),
        ("Vorwahl,Telefon", "030,5550101", "030 5550101"),
        ("Vorwahl,Telefon,Vorwahl,Mobil", "+49,030 5550101,+43,0664 555010", "+49 30 5550101; +43 664 555010"),
        ("Area code,Phone,Mobile", "22,555 0101,601 234 567", "22 555 0101; 601 234 567"),
        ("Area code,Phone", "22,22 555 0101", "22 555 0101"),
        ("Area code,Phone", "030,30 5550101", "30 5550101"),
        ("Country code,Phone", "+1,011 44 20 7946 0000", "011 44 20 7946 0000"),
        ("Country code,Phone", "+39,06 5550101", "+39 06 5550101"),
        ("Country code,Phone", "+39,3935550101", "+39 3935550101"),
        ("Country code,Phone", "+36,06 1 555 0101", "+36 1 555 0101"),
        ("Country code,Phone", "+47,+46 8 5550101", "+46 8 5550101"),
        ("Country code,Phone", "+47,0047 40612345", "0047 40612345"),
        ("Country code,Phone", "47,4740612345", "+4740612345"),
        ("Country code,Phone", "47,47612345", "+47 47612345"),
        ("Country code,Phone", "1,1-212-555-0101", "+1-212-555-0101"),
        ("Country code,Phone", "NO,40612345", "40612345"),
        ("Billing country code,Phone", "250,40612345", "40612345"),
        ("Fax country code,Phone", "+47,40612345", "40612345"),
        ("Name prefix,Phone", "Dr.,40612345", "40612345"),
        ("Country code,Phone,Mobile", "+47,22555010,40612345", "+47 22555010; +47 40612345"),
        ("Phone,Mobile country code,Mobile", "030 5550101,+47,40612345", "030 5550101; +47 40612345"),
        ("Phone code,Mobile code,Phone,Mobile", "+46,+47,08 5550101,40612345", "+46 8 5550101; +47 40612345"),
        ("Phone Country Code,Phone Area Code,Phone Number", "64,09,5550101", "+64 9 5550101"),
        (TWENTY, "40612345,NO,+47,[]", "+47 40612345"),
        (
            TWENTY,
            '40612345,NO,+47,"[{""number"":""612345678"",""callingCode"":""+33""}]"',
            "+47 40612345; +33 612345678",
        ),
    ],
)
def test_a_code_joins_its_number(header: str, cells: str, numbers: str) -> None:
    row = only("contacts", f"Name,{header}\nAnn Berg,{cells}")
    assert "; ".join([row["phone"], *(row.get("other_phones") or ())]) == numbers


@pytest.mark.parametrize(("name", "code"), [("Vorwahl", "30"), ("Country code", "578")])
def test_digits_that_can_be_another_code_are_a_question(name: str, code: str) -> None:
    columns = column_mapping.propose(CONTACTS, ["Name", name, "Phone"], [["Ann Berg", code, "5550101"]])
    assert (columns[1].field, columns[1].question) == ("", "calling_code")


@in_database
async def test_a_placeholder_is_no_address(env: Crm) -> None:
    await env.create("contacts", full_name="Person 0", email="noemail@x.example")
    cells = ["noemail@x.example", "NoEmail@x.example", "none@none.example", "keine", "Keine E-Mail", "n/a", "-", "?"]
    rows = (f"Person {at},{cell},030 555010{at},{'yes' * (at < 2)}\n" for at, cell in enumerate(cells))
    file = "Name,Email,Phone,Opt out\n" + "".join(rows)
    assert [(await send(env, file))["created"] for _ in range(2)] == [7, 0]
    assert await stored(env) == [
        ("Person 0", "noemail@x.example", True),
        *((f"Person {at}", "", at == 1) for at in range(1, 8)),
    ]


SHARED = """Name,Email,Role,Do not call
Ann Berg,info@x.example,Buyer,
Bo Berg,INFO@x.example,Owner,yes
Cy Holt,cy@x.example,,
"""


@in_database
@pytest.mark.parametrize("duplicates", ["skip", "update", "create"])
@pytest.mark.parametrize("existing", ["", "Ann Berg", "Dorothea Falk"])
async def test_different_names_with_one_address_are_a_question(env: Crm, existing: str, duplicates: str) -> None:
    if existing:
        await env.create("contacts", full_name=existing, email="info@x.example")
    before = await stored(env, "role, no_calls")
    assert questions(await send(env, SHARED, duplicates, bad_rows="skip")) == ["shared_addresses"]
    assert await stored(env, "role, no_calls") == before

    done = await send(env, SHARED, duplicates, shared_addresses="separate")
    people = dict(await stored(env, "no_calls"))
    assert people == {"Ann Berg": False, "Bo Berg": True, "Cy Holt": False} | {name: False for name, *_ in before}
    again = await send(env, SHARED)
    assert (again["status"], again["skipped"], dict(await stored(env, "no_calls"))) == ("done", 3, people)

    await undo(env, again, done)
    assert await stored(env, "role, no_calls") == before


@in_database
async def test_a_new_persons_later_row_keeps_its_opt_out_on_a_shared_address(env: Crm) -> None:
    file = "Name,Email,Opt out\nAnn Berg,info@x.example,\nBo Lind,info@x.example,\nAnn Berg,info@x.example,yes"
    await send(env, file, shared_addresses="separate")
    assert await stored(env, "do_not_contact") == [("Ann Berg", True), ("Bo Lind", False)]


@in_database
async def test_a_program_still_renames_a_contact_by_its_address_and_the_page_asks(env: Crm) -> None:
    await env.create("contacts", full_name="Ann Berg", email="ann@x.example")
    file = "Name,Email\nAnn Falk,ann@x.example"
    assert questions(await send(env, file, "update", confirm="all")) == ["shared_addresses"]
    done = await send(env, file, "update")
    assert await stored(env, "email") == [("Ann Falk", "ann@x.example")]
    assert "gets another name" in str(done["notes"])


@in_database
async def test_names_of_the_same_person_are_duplicates_and_share_the_opt_out(env: Crm) -> None:
    assert (await send(env, SHARED, shared_addresses="same"))["skipped"] == 1
    assert await stored(env, "no_calls") == [("Ann Berg", True), ("Cy Holt", False)]


@in_database
@pytest.mark.parametrize("name", ["JÖRG BERG", "Berg, Jorg", "J. Berg", "Berg", "Dr. Jörg Berg-Lind", ""])
async def test_another_spelling_of_a_name_is_no_question(env: Crm, name: str) -> None:
    await env.create("contacts", full_name="Jörg Berg", email="j@x.example")
    assert (await send(env, f'Name,Email,Opt out\n"{name}",j@x.example,yes'))["skipped"] == 1
    assert await stored(env) == [("Jörg Berg", "j@x.example", True)]
