"""CSV import and export: all rows or none, errors by row and column, and exported files can be imported again."""

from __future__ import annotations

import asyncio
import csv
import io
from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm, crm, customer
from tests.support.waiting import HANG_S
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound
from threefold_crm.datalog import hash_chains
from threefold_crm.exchange import exports, import_files, import_rules, imports
from threefold_crm.exchange.imports import ImportChoices
from threefold_crm.model import field_validation
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.list_query import Filter, ListQuery, parse
from threefold_crm.model.permissions import SYSTEM, Actor
from threefold_crm.model.record_types import RECORD_TYPES, Field, FieldType

pytestmark = pytest.mark.asyncio(loop_scope="module")
CONTACTS, ACCOUNTS, PRODUCTS = RECORD_TYPES["contacts"], RECORD_TYPES["accounts"], RECORD_TYPES["products"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as running:
        yield running


async def _write_as(env: Crm, actor: Actor, operation: Any, *args: Any, **more: Any) -> Any:
    async with env.database.write(actor) as tx:
        return await operation(tx, *args, **more)


async def _upload(env: Crm, text: str | bytes, kind: Any = CONTACTS, **more: Any) -> Any:
    data = text.encode() if isinstance(text, str) else text
    return await _write_as(env, EMPLOYEE, imports.upload, kind, "people.csv", data, **more)


async def _count(env: Crm, kind: str = "contacts") -> int:
    return int((await env.pg.sql(f"SELECT count(*) FROM crm.{kind}"))[0][0])


async def test_file_is_uploaded_checked_and_imported(env: Crm) -> None:
    account = await env.create("accounts", name="Müller & Söhne")
    text = (
        "\ufeffFirst name;Last Name;E-Mail;Company;Opt out;Odd\r\n"
        ' Ada ;Lovelace;ADA@X.example;muller & sohne;yes;"a;b"\r\n'
        "\r\n"
        "Grace;Hopper;grace@x.example;;;\r\n"
    )
    before = await _count(env)
    row = await _upload(env, text)
    assert (row["status"], row["encoding"], row["delimiter"]) == ("uploaded", "utf-8", ";")
    assert row["mapping"] == {
        "First name": "first_name",
        "Last Name": "last_name",
        "E-Mail": "email",
        "Company": "account",
        "Opt out": "do_not_contact",
    }
    async with env.database.read() as connection:
        assert (await imports.preview(connection, EMPLOYEE, row["id"]))[0][0] == "Ada "
    checked = await _write_as(env, EMPLOYEE, imports.dry_run, row["id"])
    assert (checked["status"], checked["rows"], checked["created"], checked["faults"]) == ("checked", 2, 2, [])
    assert await _count(env) == before
    seen: list[int] = []
    done = await _write_as(env, EMPLOYEE, imports.run, row["id"], progress=lambda _, done: seen.append(done))
    assert (done["status"], done["created"], done["done"], seen) == ("done", 2, 2, [2, 0])
    (imported,) = await env.pg.sql(
        "SELECT full_name, account_id, do_not_contact, language, created_by, id FROM crm.contacts"
        " WHERE email = 'ada@x.example'"
    )
    assert imported[:5] == ("Ada Lovelace", account["id"], True, "en", EMPLOYEE.user)
    assert imported[5].version == 7
    assert await env.pg.sql("SELECT data IS NULL FROM crm.imports WHERE id = %s", [row["id"]]) == [(True,)]
    with pytest.raises(Conflict, match="done"):
        await _write_as(env, EMPLOYEE, imports.run, row["id"])
    async with env.database.read() as connection:
        assert (await hash_chains.verify(connection)).sound


async def test_one_invalid_row_prevents_the_import(env: Crm) -> None:
    text = (
        "name,email,phone,account,do not contact\n"
        "Fine,fine@x.example,1,,no\n"
        ",nobody,1,Nowhere Ltd,perhaps\n"
        f"{'x' * 201},x@x.example,{'1' * 41},,\n"
        "two,three,four,five,six,seven\n"
        'Bell\x07,bell@x.example,"1\n2",,\n'
        "Last,,,,\n"
    )
    before = await _count(env)
    row = await _upload(env, text)
    done = await _write_as(env, EMPLOYEE, imports.run, row["id"])
    assert (done["status"], done["faulty"], done["rows"], done["finished_at"]) == ("refused", 4, 6, None)
    assert [(fault["row"], fault["column"]) for fault in done["faults"]] == [
        (3, "do not contact"),
        (3, "email"),
        (3, "name"),
        (4, "name"),
        (4, "phone"),
        (5, ""),
        (6, "name"),
        (6, "phone"),
    ]
    faults = {(fault["row"], fault["column"]): fault for fault in done["faults"]}
    assert faults[3, "do not contact"]["what"] == "must be yes or no"
    assert faults[3, "do not contact"]["hint"]
    assert "perhaps" not in str(done["faults"])
    assert await _count(env) == before
    again = await _write_as(env, EMPLOYEE, imports.dry_run, row["id"])
    assert again["faulty"] == 4
    cancelled = await _write_as(env, EMPLOYEE, imports.cancel, row["id"])
    assert cancelled["status"] == "cancelled"
    with pytest.raises(Conflict):
        await _write_as(env, EMPLOYEE, imports.run, row["id"])


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        ("skip", ("done", 1, 0, 2, ["old", "", "new"])),
        ("update", ("refused", 0, 0, 0, [])),
        ("refuse", ("refused", 0, 0, 0, [])),
        ("create", ("done", 3, 0, 0, ["old", "changed", "new", "again", ""])),
    ],
)
async def test_existing_contacts_are_skipped_updated_refused_or_duplicated(
    env: Crm, policy: str, expected: tuple[Any, ...]
) -> None:
    mail = uuid4().hex
    await env.create("contacts", full_name="Old", email=f"{mail}@x.example", role="old")
    deleted_contact = await env.create("contacts", full_name="Gone", email=f"n{mail}@x.example")
    await env.delete("contacts", deleted_contact["id"])
    text = f"name,email,role\nOld,{mail.upper()}@x.example,changed\n"
    text += f"New,n{mail}@x.example,new\nNEW,N{mail}@x.example,again\n"
    row = await _upload(env, text)
    done = await _write_as(env, EMPLOYEE, imports.run, row["id"], ImportChoices(duplicates=policy))
    assert (done["status"], *expected[1:4]) == (expected[0], *_counts(done))
    roles = await env.pg.sql("SELECT role FROM crm.contacts WHERE email LIKE %s", [f"%{mail}%"])
    if done["status"] == "done":
        assert sorted(role for (role,) in roles) == sorted(expected[4])
    else:
        assert sorted(role for (role,) in roles) == ["", "old"]
        assert "another row" in done["faults"][-1]["what"]


def _counts(row: Any) -> tuple[int, int, int]:
    if row["status"] == "refused":
        return 0, 0, 0
    return row["created"], row["updated"], row["skipped"]


async def test_update_keeps_values_that_the_file_lacks(env: Crm) -> None:
    mail = f"{uuid4().hex}@x.example"
    old = await env.create("contacts", full_name="Old", email=mail, role="Buyer", consent_mail=True)
    row = await _upload(env, f"name,email,role,phone,consent_mail\nOld Timer,{mail},,123,\n")
    done = await _write_as(env, EMPLOYEE, imports.run, row["id"], ImportChoices(duplicates="update"))
    assert (done["updated"], done["created"]) == (1, 0)
    new = await env.get("contacts", old["id"])
    assert (new["full_name"], new["role"], new["phone"], new["consent_mail"], new["version"]) == (
        "Old Timer",
        "Buyer",
        "123",
        True,
        2,
    )
    async with env.database.read() as connection:
        assert (await hash_chains.verify(connection)).sound


async def test_products_and_accounts_are_imported(env: Crm) -> None:
    row = await _upload(env, 'SKU,Product,Price,Currency\nA-1,Router,"1.234",eur\nA-2,Cable,5,eur\n', PRODUCTS)
    refused = await _write_as(env, EMPLOYEE, imports.run, row["id"])
    assert [(fault["row"], fault["column"]) for fault in refused["faults"]] == [(2, "Price")]
    row = await _upload(env, 'SKU,Product,Price,Currency\nA-1,Router,"12,5",eur\nA-2,Cable,5,eur\n', PRODUCTS)
    assert (await _write_as(env, EMPLOYEE, imports.run, row["id"]))["created"] == 2
    found = await env.pg.sql("SELECT price_cents, currency FROM crm.products ORDER BY sku")
    assert found == [(1250, "EUR"), (500, "EUR")]
    row = await _upload(env, "company\tstaff\tcountry\nX\t12\tde\nY\t0\tde\nZ\tmany\tD\n", ACCOUNTS)
    refused = await _write_as(env, EMPLOYEE, imports.dry_run, row["id"])
    assert [(fault["row"], fault["column"]) for fault in refused["faults"]] == [
        (3, "staff"),
        (4, "country"),
        (4, "staff"),
    ]
    with pytest.raises(Invalid):
        await _upload(env, "a\n", RECORD_TYPES["tasks"])


@pytest.mark.parametrize(
    ("mapping", "wrong"),
    [
        ({"mail": "email"}, "full_name"),
        ({"name": "full_name", "mail": "full_name"}, "full_name"),
        ({"name": "full_name", "mail": "email", "x": "phone"}, "x"),
        ({"name": "nonsense", "mail": "email"}, "name"),
        ({"name": 'full_name"; DROP TABLE crm.contacts; --', "mail": "email"}, "name"),
    ],
)
async def test_invalid_mapping_is_refused(env: Crm, mapping: dict[str, str], wrong: str) -> None:
    row = await _upload(env, "name,mail,third\nA,a@x.example,b\n")
    with pytest.raises(Invalid) as raised:
        await _write_as(env, EMPLOYEE, imports.run, row["id"], ImportChoices(mapping=mapping))
    assert wrong in raised.value.fields
    with pytest.raises(NotFound):
        await _write_as(env, customer(uuid4()), imports.dry_run, row["id"])


async def test_background_import_reports_progress_and_failure(env: Crm) -> None:
    many = "".join(f"P{number},p{number}.{uuid4().hex}@x.example\n" for number in range(12_000))
    row = await _upload(env, "name,email\n" + many)
    done = await imports.run_in_own_transaction(env.database, SystemClock(), EMPLOYEE, row["id"])
    assert (done["status"], done["created"]) == ("done", 12_000)
    bad = await _upload(env, "name,email\nA,a@x.example\n")
    await env.pg.sql("UPDATE crm.imports SET mapping = '{}', columns = NULL WHERE id = %s", [bad["id"]])
    with pytest.raises(Invalid):
        await imports.run_in_own_transaction(env.database, SystemClock(), EMPLOYEE, bad["id"])
    async with env.database.read() as connection:
        failed = await imports.get(connection, EMPLOYEE, bad["id"])
        assert failed["status"] == "failed"
        assert "full_name" in failed["faults"][0]["what"]
        assert (await imports.imports(connection, EMPLOYEE, 1))[0]["id"] == bad["id"]
    async with env.database.write(SYSTEM) as tx:
        await imports.dry_run(tx, bad["id"], ImportChoices(mapping={"name": "full_name"}))
        with pytest.raises(Conflict, match="already running"):
            await _write_as(env, EMPLOYEE, imports.run, bad["id"])


async def test_late_progress_report_does_not_block_the_import(env: Crm) -> None:
    row = await _upload(env, f"name,email\nA,{uuid4().hex}@x.example\n")
    async with env.database.write(EMPLOYEE) as tx:
        done = await imports.run(tx, row["id"])
        await asyncio.wait_for(imports.note_progress(env.database, EMPLOYEE, row["id"], "checking", 1), HANG_S)
    assert done["status"] == "done"
    async with env.database.read() as connection:
        assert (await imports.get(connection, EMPLOYEE, row["id"]))["status"] == "done"


async def test_abandoned_import_is_cancelled_and_its_data_deleted(env: Crm) -> None:
    row = await _upload(env, "name,email\nA,a@x.example\n")
    await env.pg.sql(
        "UPDATE crm.imports SET status = 'running', created_at = now() - interval '25 hours' WHERE id = %s", [row["id"]]
    )
    await _upload(env, "name,email\nB,b@x.example\n")
    ((status, data),) = await env.pg.sql("SELECT status, data FROM crm.imports WHERE id = %s", [row["id"]])
    assert (status, data) == ("cancelled", None)


async def test_interrupted_import_has_failed_and_can_be_repeated(env: Crm) -> None:
    interrupted, running = [await _upload(env, f"name,email\nA,{uuid4().hex}@x.example\n") for _ in range(2)]
    for row in (interrupted, running):
        await imports.note_progress(env.database, EMPLOYEE, row["id"], "checking", 1)
    async with env.database.write(EMPLOYEE) as tx:
        await imports.dry_run(tx, running["id"])  # a running import holds its lock
        async with env.database.write(SYSTEM) as starting:
            assert await imports.fail_interrupted(starting) == 1
    async with env.database.read() as connection:
        failed = await imports.get(connection, EMPLOYEE, interrupted["id"])
        assert (failed["status"], failed["done"]) == ("failed", 0)
        assert "stopped" in failed["faults"][0]["what"]
        assert (await imports.get(connection, EMPLOYEE, running["id"]))["status"] == "checked"
    assert (await _write_as(env, EMPLOYEE, imports.run, interrupted["id"]))["status"] == "done"


async def test_file_of_an_earlier_version_still_opens(env: Crm) -> None:
    import_id, data = uuid4(), f"Who;Mail\r\nJörg;{uuid4().hex}@x.example\r\n" + "\r\n" * 300_000
    await env.pg.sql(
        "INSERT INTO crm.imports (id, kind, filename, encoding, delimiter, header, mapping, data)"
        " VALUES (%s, 'contacts', 'old.csv', 'utf-16', ';', '{Who,Mail}', %s, %s)",
        [import_id, '{"Who": "full_name", "Mail": "email"}', data.encode("utf-16")],
    )
    async with env.database.read() as connection:
        assert (await imports.preview(connection, EMPLOYEE, import_id))[0][0] == "Jörg"
    assert (await _write_as(env, EMPLOYEE, imports.run, import_id))["created"] == 1


async def test_large_file_is_stored_in_chunks_and_everything_expires(env: Crm) -> None:
    row = await _upload(env, "name,email,notes\n" + f"A,{uuid4().hex}@x.example,{'x' * 600_000}\n" * 4 + "B,wrong,\n")
    files = "SELECT file, count(*) FROM crm.import_chunks WHERE import_id = %s GROUP BY 1 ORDER BY 1"
    assert await env.pg.sql(files, [row["id"]]) == [("upload", 3)]
    done = await _write_as(env, EMPLOYEE, imports.run, row["id"], ImportChoices(options={"bad_rows": "skip"}))
    assert (done["undo_until"] - done["finished_at"]).days == 30
    assert await env.pg.sql(files, [row["id"]]) == [("bad-rows", 1), ("skipped-rows", 2)]
    await env.pg.sql(
        "UPDATE crm.imports SET finished_at = now() - interval '31 days', undo_until = now() WHERE id = %s", [row["id"]]
    )
    with pytest.raises(Conflict, match="30 days"):
        await _write_as(env, EMPLOYEE, imports.undo, row["id"])
    await _write_as(env, SYSTEM, import_files.expire)
    assert await env.pg.sql(files, [row["id"]]) == []


async def test_undo_keeps_the_data_log_verifiable(env: Crm) -> None:
    old = await env.contact(role="Buyer")
    row = await _upload(env, f"name,email,role,company,opt out\nA,{old['email']},Chief,Undone Ltd,yes\nB,,,,\n")
    await _write_as(env, EMPLOYEE, imports.run, row["id"], ImportChoices(duplicates="update"))
    undone = await _write_as(env, EMPLOYEE, imports.undo, row["id"])
    assert undone["undo"] == {
        "deleted": 2,
        "restored": 1,
        "kept": 0,
        "kept_records": [],
        "opt_outs_removed": 1,
        "removed_opt_outs": [{"id": str(old["id"]), "fields": ["do_not_contact"]}],
    }
    back = await env.get("contacts", old["id"])
    assert [field.name for field in CONTACTS.fields if back[field.name] != old[field.name]] == []
    async with env.database.read() as connection:
        assert (await hash_chains.verify(connection)).sound


async def _export(env: Crm, kind: Any, query: ListQuery, *columns: str, **more: Any) -> bytes:
    async with env.database.read() as connection:
        return b"".join([part async for part in exports.export(connection, EMPLOYEE, kind, query, columns, **more)])


SPECIAL_TEXTS = (
    "=1+1",
    "+49 30",
    "-5",
    "@x",
    "'=quoted",
    "''",
    'a"b',
    "a,b",
    "a;b",
    "ünï ✓",
    "'",
    "x'=",
    "\\N",
    "\\.",
    "NULL",
)


async def test_exported_file_can_be_imported_unchanged(env: Crm) -> None:
    for number, text in enumerate(SPECIAL_TEXTS):
        about = {"role": "nasty", "phone": text, "language": "de", "consent_mail": number % 2 == 0}
        await env.create("contacts", full_name=text, email=f"nasty{number}@x.example", **about)
    query = ListQuery((Filter("role", "eq", "nasty"),), "email")
    data = await _export(env, CONTACTS, query, bom=True)
    assert data.startswith(exports.BOM)
    cells = list(csv.reader(io.StringIO(data.decode("utf-8-sig"))))
    assert len(cells) == len(SPECIAL_TEXTS) + 1
    assert not any(cell.startswith(("=", "+", "-", "@")) for row in cells for cell in row)
    names = ("full_name", "email", "phone", "language", "consent_mail", "role")
    read = f"SELECT {', '.join(names)} FROM crm.contacts WHERE role = 'nasty' ORDER BY email"
    before = await env.pg.sql(read)
    async with env.database.write(SYSTEM) as tx:
        await tx.connection.execute("UPDATE crm.contacts SET role = 'old', deleted_at = now() WHERE role = 'nasty'")
    row = await _upload(env, data)
    done = await _write_as(env, EMPLOYEE, imports.run, row["id"])
    assert (done["status"], done["created"], done["faults"]) == ("done", len(SPECIAL_TEXTS), [])
    assert await env.pg.sql(read) == before


async def test_export_contains_the_whole_list_with_the_chosen_columns(env: Crm) -> None:
    for number in range(3):
        await env.create("tags", name=f"tag {number}")
    query = parse(RECORD_TYPES["tags"], [("name.starts", "tag "), ("sort", "-name"), ("limit", "1")])
    assert await _export(env, RECORD_TYPES["tags"], query, "name") == b"name\r\ntag 2\r\ntag 1\r\ntag 0\r\n"
    assert (await _export(env, RECORD_TYPES["tags"], query)).startswith(b"id,name,colour,created_at,updated_at\r\n")
    for columns in (["nonsense"], ["name", "name"], ["name; DROP"]):
        with pytest.raises(Invalid):
            await _export(env, RECORD_TYPES["tags"], query, *columns)
    async with env.database.read() as connection:
        with pytest.raises(NotFound):
            await anext(exports.export(connection, customer(uuid4()), CONTACTS, ListQuery()))


CELLS = (
    *("", "x", "de", "D", "x" * 61, "x" * 201, "é" * 200, "日本", "eur", "E", "a\nb", "a\tb", "a\x01b", "a\x7fb"),
    *("1", "0", "-1", "+7", "1.5", "9" * 17, "99999999", "007", "yes", "NO", "TRUE", "maybe"),
    *("a@b.example", "a b@c.example", "a@b", "a@b.c,", "@b.example", "a@b.example.", "a@@b.example"),
)


@pytest.mark.parametrize("name", import_rules.IMPORTED)
async def test_import_rules_match_the_rules_for_single_records(env: Crm, name: str) -> None:
    """Compare both for each field with each cell."""
    kind = RECORD_TYPES[name]
    needed = {field.name: "1" for field in kind.fields if field.required and field.type is not FieldType.ID}
    for field in kind.fields:
        if field.name not in import_rules.targets(kind) or field.type in (FieldType.CENTS, FieldType.ID):
            continue
        if field.name == "stage":  # an unknown one is a question, not a bad row (test_import_deals.py)
            continue
        columns = [*{**needed, field.name: ""}, "filled"]
        table = [[{**needed, field.name: cell, "filled": "text"}[column] for column in columns] for cell in CELLS]
        out = io.StringIO(newline="")
        csv.writer(out).writerows([columns, *table])
        row = await _upload(env, out.getvalue(), kind)
        mapping = {column: column for column in columns if column != "filled"}
        checked = await _write_as(env, EMPLOYEE, imports.dry_run, row["id"], ImportChoices(mapping=mapping))
        refused = {CELLS[fault["row"] - 2] for fault in checked["faults"]}
        assert refused == {cell for cell in CELLS if not _valid_alone(field, cell)}, field.name


def _valid_alone(field: Field, cell: str) -> bool:
    """Whether a single record accepts this value."""
    if cell == "" and not field.required:
        return True  # an empty cell means the default
    if field.name == "country" and len(cell) == 1:
        return False
    try:
        field_validation.parse_text(field, cell)
    except ValueError:
        return False
    return True


async def test_the_notes_name_the_values_that_are_not_imported(env: Crm) -> None:
    text = f"Name,Email,Email 2,Hobby,Shoe size\nA,{uuid4().hex}@x.example,second@x.example,Chess,\n"
    row = await _write_as(env, EMPLOYEE, imports.dry_run, (await _upload(env, text))["id"])
    assert row["notes"] == [
        "In 1 row, only one email address is kept; a further one is left out.",
        "These columns have values, but are not imported: Hobby.",
    ]


@pytest.mark.parametrize(("amount", "asked"), [("5", ["currency"]), ("$5", ["currency"]), ("5 EUR", [])])
async def test_the_page_asks_for_a_currency_that_is_in_doubt(env: Crm, amount: str, asked: list[str]) -> None:
    row = await _upload(env, f"Deal name,Stage,Amount\nKiln,Lead,{amount}", RECORD_TYPES["deals"])
    checked = await _write_as(env, EMPLOYEE, imports.dry_run, row["id"], ImportChoices(options={"confirm": "all"}))
    assert [fault["column"] for fault in checked["faults"]] == asked
