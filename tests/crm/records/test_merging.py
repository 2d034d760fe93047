"""Merges and batches can be undone; batches are atomic; attachments and saved views are stored safely."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm, crm, customer
from threefold.kernel.errors import NotFound
from threefold_crm.cases import cases
from threefold_crm.model import safe_file_names
from threefold_crm.model.crm_errors import Conflict, Forbidden, Invalid, Stale
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import attachments, batches, views
from threefold_crm.records import merging as merge
from threefold_crm.records import service as records
from threefold_crm.request_context import Row

pytestmark = pytest.mark.asyncio(loop_scope="module")
CONTACTS, ACCOUNTS, QUERIES = RECORD_TYPES["contacts"], RECORD_TYPES["accounts"], RECORD_TYPES["queries"]
WRITE_COLUMNS = {"version", "updated_at", "updated_by", "updated_on"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as running:
        yield running


async def _write_as(env: Crm, actor: Actor, operation: Any, *args: Any, **more: Any) -> Any:
    async with env.database.write(actor) as tx:
        return await operation(tx, *args, **more)


async def _contact(env: Crm, **values: Any) -> Row:
    return await env.create("contacts", **{"full_name": "Zoë  O'Neil", "email": f"{uuid4().hex}@x.example", **values})


async def _all_rows(env: Crm) -> dict[UUID, dict[str, Any]]:
    """All rows of all record types, including deleted ones, without the columns that every write changes."""
    found = {}
    for name in [*RECORD_TYPES, "attachments"]:
        for (row,) in await env.pg.sql(f"SELECT to_jsonb(t) FROM crm.{name} t"):
            found[UUID(row["id"])] = {key: value for key, value in row.items() if key not in WRITE_COLUMNS}
    return found


async def _full_contact(env: Crm, tag: Row, account: Row, **values: Any) -> Row:
    """A contact with one record of each type that refers to it."""
    contact = await _contact(env, **values)
    about: dict[str, Any] = {"contact_id": str(contact["id"])}
    case = await env.create("queries", subject="q", **about)
    await env.create("requests", subject="r", kind="repair", **about)
    await env.create("affiliations", account_id=str(account["id"]), role="Buyer", **about)
    await env.create("deals", name="d", account_id=str(account["id"]), **about)
    await _write_as(env, SYSTEM, cases.answer, QUERIES, case["id"], "hello")
    linked: dict[str, Any] = {"record_kind": "contacts", "record_id": str(contact["id"])}
    await env.create("tasks", subject="call", **linked)
    await env.create("taggings", tag_id=str(tag["id"]), **linked)
    await _write_as(env, SYSTEM, attachments.put, CONTACTS, contact["id"], "a.txt", "text/plain", b"a")
    mail = f"{uuid4().hex}@x.example"
    await env.create("users", full_name="u", email=mail, role="customer", **about)
    deleted_task = await env.create("tasks", subject="old", **linked)
    await env.delete("tasks", deleted_task["id"])
    return contact


async def test_duplicates_are_found_by_email_or_by_name_and_phone(env: Crm) -> None:
    one = await _contact(env, email="Same@x.example")
    two = await _contact(env, email="same@X.example", full_name="Somebody Else")
    three = await _contact(env, full_name="Jürgen Groß", phone="+49 (30) 123-45")
    four = await _contact(env, full_name="jurgen  gross", phone="0049 30 12345")
    await _contact(env, full_name="Jürgen Groß")
    five = await _contact(env, email="same@x.example")
    await env.delete("contacts", five["id"])
    async with env.database.read() as connection:
        found = await merge.duplicates(connection, CONTACTS)
        assert {frozenset(row["id"] for row in group.rows) for group in found} == {
            frozenset({one["id"], two["id"]}),
            frozenset({three["id"], four["id"]}),
        }
        assert len(await merge.duplicates(connection, CONTACTS, 1)) == 1
        for name in ("Acme  GmbH", "ACME gmbh"):
            await env.create("accounts", name=name)
        assert len(await merge.duplicates(connection, ACCOUNTS)) == 1
        with pytest.raises(Invalid):
            await merge.duplicates(connection, QUERIES)


async def test_merge_moves_all_references_and_undo_moves_them_back(env: Crm) -> None:
    tag, account = await env.create("tags", name="vip"), await env.create("accounts", name="A")
    keep = await _full_contact(env, tag, account, phone="", role="Owner", language="de")
    drop = await _full_contact(env, tag, account, phone="123", role="Buyer", do_not_contact=True)
    before = await _all_rows(env)
    merge_id = await _write_as(env, EMPLOYEE, merge.merge, CONTACTS, keep["id"], drop["id"], {"language": "drop"})
    kept = await env.get("contacts", keep["id"])
    assert (kept["phone"], kept["role"], kept["language"], kept["do_not_contact"]) == ("123", "Owner", "en", True)
    with pytest.raises(NotFound):
        await env.get("contacts", drop["id"])
    for name, column in merge.REFERENCES["contacts"]:
        references = f"SELECT count(*) FROM crm.{name} WHERE {column} = '{drop['id']}'"
        assert await env.pg.sql(references) == [(0,)], name
    alive = "SELECT count(*) FROM crm.{} WHERE {} = %s AND deleted_at IS NULL"
    assert await env.pg.sql(alive.format("taggings", "record_id"), [keep["id"]]) == [(1,)]
    assert await env.pg.sql(alive.format("affiliations", "contact_id"), [keep["id"]]) == [(1,)]
    later = await env.create("queries", subject="after", contact_id=str(keep["id"]))
    await _write_as(env, EMPLOYEE, merge.undo, merge_id)
    after = await _all_rows(env)
    assert after.pop(later["id"])["contact_id"] == str(keep["id"])
    assert after == before


async def test_case_reported_during_a_merge_is_moved_or_refused(env: Crm) -> None:
    keep, drop = await _contact(env), await _contact(env)
    reporter = customer(drop["id"])
    async with env.database.write(reporter) as tx:
        reported = await records.create(tx, QUERIES, {"subject": "meanwhile"})
        merging = asyncio.create_task(_write_as(env, SYSTEM, merge.merge, CONTACTS, keep["id"], drop["id"]))
        await env.pg.until_waiting("Lock")
        assert not merging.done(), "the merge waits for the open transaction"
    await merging
    assert (await env.get("queries", reported["id"]))["contact_id"] == keep["id"]

    third = await _contact(env)
    async with env.database.write(SYSTEM) as tx:
        await merge.merge(tx, CONTACTS, keep["id"], third["id"])
        late = asyncio.create_task(env.create("queries", customer(third["id"]), subject="too late"))
        await env.pg.until_waiting("Lock")
        assert not late.done()
    with pytest.raises(Invalid, match="does not exist"):
        await late


async def test_accounts_can_be_merged(env: Crm) -> None:
    keep, drop = [await env.create("accounts", name=name) for name in ("B", "B ltd")]
    contact = await env.contact(account_id=str(drop["id"]))
    await env.create("queries", subject="q", contact_id=str(contact["id"]))
    before = await _all_rows(env)
    merge_id = await _write_as(env, EMPLOYEE, merge.merge, ACCOUNTS, keep["id"], drop["id"])
    assert (await env.get("contacts", contact["id"]))["account_id"] == keep["id"]
    await _write_as(env, EMPLOYEE, merge.undo, merge_id)
    assert await _all_rows(env) == before


async def test_undo_of_a_merge_is_refused_after_conflicting_changes(env: Crm) -> None:
    keep, drop, third = [await _contact(env) for _ in range(3)]
    case = await env.create("queries", subject="q", contact_id=str(drop["id"]))
    merge_id = await _write_as(env, EMPLOYEE, merge.merge, CONTACTS, keep["id"], drop["id"])
    moved = await env.get("queries", case["id"])
    assert moved["contact_id"] == keep["id"]
    renamed = await env.update("queries", moved, subject="another word")
    changed = await env.update("queries", renamed, contact_id=str(third["id"]))
    before = await _all_rows(env)
    with pytest.raises(Conflict) as raised:
        await _write_as(env, EMPLOYEE, merge.undo, merge_id)
    assert f"Customer of issues (questions) {case['id']}" in raised.value.message
    assert await _all_rows(env) == before
    await env.update("queries", changed, contact_id=str(keep["id"]))
    await _write_as(env, EMPLOYEE, merge.undo, merge_id)
    restored = await env.get("queries", case["id"])
    assert (restored["contact_id"], restored["subject"]) == (drop["id"], "another word")


async def test_invalid_merges_are_refused(env: Crm) -> None:
    one, two = await _contact(env), await _contact(env)
    for choices in ({"nonsense": "keep"}, {"email": "both"}, {"version": "drop"}):
        with pytest.raises(Invalid):
            await _write_as(env, EMPLOYEE, merge.merge, CONTACTS, one["id"], two["id"], choices)
    with pytest.raises(Invalid):
        await _write_as(env, EMPLOYEE, merge.merge, CONTACTS, one["id"], one["id"])
    with pytest.raises(NotFound):
        await _write_as(env, EMPLOYEE, merge.merge, CONTACTS, one["id"], uuid4())
    with pytest.raises(NotFound):
        await _write_as(env, customer(one["id"]), merge.merge, CONTACTS, one["id"], two["id"])
    with pytest.raises(NotFound):
        await _write_as(env, EMPLOYEE, merge.undo, uuid4())


async def test_batch_is_atomic_and_names_the_conflicting_records(env: Crm) -> None:
    created = [await _contact(env) for _ in range(4)]
    items = [(row["id"], row["version"]) for row in created]
    await env.update("contacts", created[2], phone="1")
    with pytest.raises(Stale) as stale:
        await _write_as(env, EMPLOYEE, batches.apply, CONTACTS, items, {"language": "fr"})
    assert str(created[2]["id"]) in stale.value.message
    with pytest.raises(Invalid) as invalid:
        await _write_as(env, EMPLOYEE, batches.apply, CONTACTS, [*items, (uuid4(), None)], {"email": "x"})
    assert len(invalid.value.fields) == 5
    assert [(await env.get("contacts", row["id"]))["language"] for row in created] == ["en"] * 4
    assert await env.pg.sql("SELECT count(*) FROM crm.batches") == [(0,)]
    for wrong in ([], [items[0]] * 2, [(uuid4(), None)] * 1001):
        with pytest.raises(Invalid):
            await _write_as(env, EMPLOYEE, batches.apply, CONTACTS, wrong, {"language": "fr"})
    with pytest.raises(NotFound):
        await _write_as(env, customer(created[0]["id"]), batches.apply, CONTACTS, items[:1], {"language": "fr"})


async def test_undo_of_a_batch_skips_records_changed_since(env: Crm) -> None:
    contact = await _contact(env)
    created = [await env.create("queries", subject="b", contact_id=str(contact["id"])) for _ in range(3)]
    before = [await env.get("queries", row["id"]) for row in created]
    batch = await _write_as(
        env, EMPLOYEE, batches.apply, QUERIES, [(row["id"], 1) for row in created], {"status": "closed", "priority": 1}
    )
    assert (batch["records"], batch["what"]) == (3, "set")
    closed = await env.get("queries", created[1]["id"])
    assert closed["resolved_at"] is not None
    await env.update("queries", closed, subject="mine now")
    undone = await _write_as(env, EMPLOYEE, batches.undo, batch["id"])
    assert [(left["id"], "version 3" in left["why"]) for left in undone["left_over"]] == [(str(created[1]["id"]), True)]
    for old in (before[0], before[2]):
        now = await env.get("queries", old["id"])
        assert {name: now[name] for name in old if name not in WRITE_COLUMNS} == {
            name: old[name] for name in old if name not in WRITE_COLUMNS
        }
    with pytest.raises(Conflict):
        await _write_as(env, EMPLOYEE, batches.undo, batch["id"])
    async with env.database.read() as connection:
        assert not (await batches.batches(connection, 1))[0]["undoable"]


async def test_tags_and_deletions_are_batches_that_can_be_undone(env: Crm) -> None:
    tag, account = await env.create("tags", name="eu"), await env.create("accounts", name="C")
    created = [await _full_contact(env, await env.create("tags", name=name), account) for name in ("t1", "t2")]
    items = [(row["id"], None) for row in created]
    before = await _all_rows(env)
    put = await _write_as(env, EMPLOYEE, batches.tag, CONTACTS, items, tag["id"])
    again = await _write_as(env, EMPLOYEE, batches.tag, CONTACTS, items, tag["id"])
    count = "SELECT count(*) FROM crm.taggings WHERE tag_id = %s AND deleted_at IS NULL"
    assert await env.pg.sql(count, [tag["id"]]) == [(2,)]
    untagged = await _write_as(env, EMPLOYEE, batches.tag, CONTACTS, items, tag["id"], remove=True)
    assert await env.pg.sql(count, [tag["id"]]) == [(0,)]
    for batch in (untagged, again, put):
        assert (await _write_as(env, EMPLOYEE, batches.undo, batch["id"]))["left_over"] in ([], None) or batch is put
    deletion = await _write_as(env, EMPLOYEE, batches.delete, CONTACTS, items)
    with pytest.raises(NotFound):
        await env.get("contacts", created[0]["id"])
    assert (await _write_as(env, EMPLOYEE, batches.undo, deletion["id"]))["left_over"] == []
    after = await _all_rows(env)
    assert {id_: after[id_] for id_ in before} == before


async def test_attachments_are_deduplicated_and_follow_the_permissions_of_their_record(env: Crm) -> None:
    contact, other = await _contact(env), await _contact(env)
    case = await env.create("queries", subject="f", contact_id=str(contact["id"]))
    actor_customer, data = customer(contact["id"]), bytes(range(256)) * 40
    one = await _write_as(
        env,
        actor_customer,
        attachments.put,
        QUERIES,
        case["id"],
        "../../etc/pa\r\nss\u202egpj.exe",
        "text/html; x",
        data,
    )
    assert (one["name"], one["media_type"], one["size"]) == ("pa_ss_gpj.exe", "text/html", len(data))
    two = await _write_as(env, EMPLOYEE, attachments.put, CONTACTS, contact["id"], "b", "nonsense", data)
    assert two["media_type"] == "application/octet-stream"
    blobs = "SELECT count(*) FROM crm.blobs WHERE size = %s"
    assert await env.pg.sql(blobs, [len(data)]) == [(1,)]
    async with env.database.read() as connection:
        assert (await attachments.get(connection, actor_customer, one["id"])) == (one, data)
        assert await attachments.of(connection, actor_customer, QUERIES, case["id"]) == [one]
        for actor, file in ((customer(other["id"]), one), (actor_customer, two)):
            with pytest.raises(NotFound):
                await attachments.get(connection, actor, file["id"])
    for kind, actor, body, refused in (
        (QUERIES, customer(other["id"]), b"x", NotFound),
        (CONTACTS, actor_customer, b"x", NotFound),
        (QUERIES, actor_customer, b"", Invalid),
        (QUERIES, actor_customer, bytes(25 * 2**20 + 1), Invalid),
        (RECORD_TYPES["users"], SYSTEM, b"x", Invalid),
    ):
        with pytest.raises(refused):
            await _write_as(
                env, actor, attachments.put, kind, case["id"] if kind is QUERIES else contact["id"], "x", "", body
            )
    await _write_as(env, EMPLOYEE, attachments.delete, one["id"])
    async with env.database.read() as connection:
        with pytest.raises(NotFound):
            await attachments.get(connection, actor_customer, one["id"])
    await _write_as(env, EMPLOYEE, attachments.restore, one["id"])
    with pytest.raises(NotFound):
        await _write_as(env, actor_customer, attachments.delete, one["id"])


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("C:\\x\\report.pdf", "report.pdf"),
        ("", "file"),
        ("...", "file"),
        ('a"b.txt', "a_b.txt"),
        ("x" * 300 + ".pdf", "x" * 196 + ".pdf"),
        (".htaccess", "htaccess"),
    ],
)
async def test_file_name_is_sanitised(given: str, expected: str) -> None:
    assert safe_file_names.safe_name(given) == expected


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("Application/PDF; x=y", "application/pdf"),
        ("text/html", "text/html"),
        ("text/javascript", "application/octet-stream"),
        ("application/x-ecmascript", "application/octet-stream"),
        ("text/css", "application/octet-stream"),
        ("a/b\r\nX: y", "application/octet-stream"),
    ],
)
async def test_file_type_is_never_executable_in_a_browser(given: str, expected: str) -> None:
    assert safe_file_names.safe_type(given) == expected


async def test_views_are_private_or_shared(env: Crm) -> None:
    emma, otto = [Actor(UserRole.EMPLOYEE, user=uuid4(), name=name) for name in ("Emma", "Otto")]
    private_view = await _write_as(
        env, emma, views.save, QUERIES, " My  open ", "?status=open&after=x&sort=-priority", ["subject"]
    )
    assert (private_view["name"], private_view["asked"], private_view["shared"]) == (
        "My open",
        "status=open&sort=-priority",
        False,
    )
    shared_view = await _write_as(env, emma, views.save, QUERIES, "Urgent", "priority=1", shared=True)
    again = await _write_as(env, emma, views.save, QUERIES, "URGENT", "priority.le=2", shared=True)
    assert (again["id"], again["asked"]) == (shared_view["id"], "priority.le=2")
    async with env.database.read() as connection:
        assert [row["name"] for row in await views.views(connection, emma, QUERIES)] == ["My open", "URGENT"]
        assert [(row["name"], row["mine"]) for row in await views.views(connection, otto, QUERIES)] == [
            ("URGENT", False)
        ]
    with pytest.raises(Conflict):
        await _write_as(env, otto, views.save, QUERIES, "urgent", shared=True)
    with pytest.raises(Forbidden):
        await _write_as(env, otto, views.remove, shared_view["id"])
    with pytest.raises(NotFound):
        await _write_as(env, otto, views.remove, private_view["id"])
    for bad in (
        {"asked": "nonsense=1"},
        {"columns": ["nonsense"]},
        {"columns": ["subject", "subject"]},
        {"name": ""},
        {"name": "\0"},
        {"name": "x" * 81},
    ):
        with pytest.raises(Invalid):
            await _write_as(env, emma, views.save, QUERIES, **{"name": "n", **bad})
    with pytest.raises(NotFound):
        await _write_as(env, customer(uuid4()), views.save, QUERIES, "n")
    await _write_as(env, SYSTEM, views.remove, shared_view["id"])
    await _write_as(env, emma, views.remove, private_view["id"])
