"""The API beyond single records: cases, merges, batches, files, views, changes, imports, exports and permissions."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio

from tests.support.crm.api_world import Api, api
from tests.support.crm.edge_server import recorded_proofs, until_admitted
from tests.support.waiting import Polls, until

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Api]:
    async with api() as running:
        yield running


async def test_case_from_report_to_rating(env: Api) -> None:
    case = await env.make("requests", {"subject": "It hums", "kind": "repair"}, by="customer")
    path = f"/requests/{case['id']}"
    assert case["first_response_due_at"] is not None
    employee_id = env.who("employee")["id"]
    assigned = await env.ask("POST", f"{path}/assign", {"assignee_id": employee_id})
    assert (assigned.status, assigned.json()["assignee_id"], assigned.json()["status"]) == (
        200,
        employee_id,
        "assigned",
    )
    assert (await env.ask("POST", f"{path}/assign", {})).status == 422
    assert (await env.ask("POST", f"{path}/watch", {})).json()["watchers"] == [employee_id]
    assert (await env.ask("POST", f"{path}/watch", {"watching": False})).json()["watchers"] == []

    mine = (await env.ask("GET", "/queue", mine="true")).json()["items"]
    assert [one["id"] for one in mine] == [case["id"]]
    note = await env.ask("POST", f"{path}/answers", {"body": "odd one", "internal": True})
    assert (note.status, note.json()["internal"]) == (201, True)
    answer = await env.ask("POST", f"{path}/answers", {"body": "We come on Monday.", "status": "done"})
    assert answer.headers["location"] == f"/api/v1/interactions/{answer.json()['id']}"
    seen = (await env.ask("GET", "/interactions", request_id=case["id"], by="customer")).json()["items"]
    assert [one["body"] for one in seen] == ["We come on Monday."]
    assert (await env.ask("GET", f"/interactions/{note.json()['id']}", by="customer")).status == 404

    assert (await env.ask("POST", f"{path}/rating", {"satisfaction": 6}, by="customer")).status == 422
    rated = await env.ask("POST", f"{path}/rating", {"satisfaction": 5}, by="customer")
    assert (rated.status, rated.json()["satisfaction"], rated.json()["status"]) == (200, 5, "done")
    reopened = await env.ask("POST", f"{path}/answers", {"body": "It hums again."}, by="customer")
    assert (reopened.json()["direction"], reopened.json()["channel"]) == ("in", "chat")
    assert (await env.ask("GET", path)).json()["status"] == "in progress"
    forbidden = await env.ask("POST", f"{path}/answers", {"body": "x", "internal": True}, by="customer")
    assert forbidden.status == 403
    assert (await env.ask("POST", f"{path}/answers", {"body": "mine now"}, by="other")).status == 404
    assert (await env.ask("POST", f"{path}/rating", {"satisfaction": 1}, by="other")).status == 404
    assigned_again = await env.ask("POST", f"{path}/status", {"status": "assigned"})
    assert assigned_again.status == 200
    again = await env.ask("POST", f"{path}/status", {"status": "new"})
    assert (again.status, again.json()["type"]) == (409, "urn:threefold:problem:conflict")


async def test_an_answer_sets_its_status_without_a_mail_server(env: Api) -> None:
    contact = await env.make("contacts", {"full_name": "Nils Nomail", "email": "nils@example.com"})
    path = f"/queries/{(await env.make('queries', {'subject': 'x', 'contact_id': contact['id']}))['id']}"
    assert (await env.ask("POST", f"{path}/answers", {"body": "Done.", "status": "closed"})).status == 201
    case = (await env.ask("GET", path)).json()
    assert (case["status"], case["first_responded_at"]) == ("closed", None)


async def test_merges_of_cases_and_contacts_can_be_undone(env: Api) -> None:
    one, two = [await env.make("queries", {"subject": name}, by="customer") for name in ("One", "Two")]
    merged = await env.ask("POST", f"/queries/{one['id']}/merge", {"other": two["id"]})
    assert merged.status == 200
    listed = (await env.ask("GET", "/queries/merges")).json()["items"]
    assert (await env.ask("GET", f"/queries/{two['id']}")).json()["merged_into_id"] == one["id"]
    assert (await env.ask("POST", f"/merges/{listed[0]['id']}/undo")).status == 200
    assert (await env.ask("GET", f"/queries/{two['id']}")).json()["merged_into_id"] is None

    contacts = [
        await env.make("contacts", {"full_name": "Eve", "email": "eve@example.com", "phone": phone})
        for phone in ("", "123")
    ]
    found = (await env.ask("GET", "/contacts/duplicates")).json()["items"]
    assert [{row["id"] for row in group["rows"]} for group in found] == [{person["id"] for person in contacts}]
    both = {"keep": contacts[0]["id"], "drop": contacts[1]["id"], "choices": {"phone": "drop"}}
    created = await env.ask("POST", "/contacts/merge", both)
    assert created.status == 201
    assert (await env.ask("GET", f"/contacts/{contacts[0]['id']}")).json()["phone"] == "123"
    assert (await env.ask("GET", f"/contacts/{contacts[1]['id']}")).status == 404
    assert (await env.ask("POST", f"/merges/{created.json()['id']}/undo")).status == 200
    assert (await env.ask("GET", f"/contacts/{contacts[1]['id']}")).json()["phone"] == "123"
    assert (await env.ask("POST", f"/merges/{created.json()['id']}/undo")).status == 409
    assert (await env.ask("POST", "/contacts/merge", {**both, "drop": contacts[0]["id"]})).status == 422


async def test_batch_can_be_undone(env: Api) -> None:
    account = await env.make("accounts", {"name": "Acme"})
    deals = [await env.make("deals", {"name": name, "account_id": account["id"]}) for name in ("a", "b")]
    items = [{"id": deal["id"], "version": 1} for deal in deals]
    done = await env.ask("POST", "/deals/batches", {"what": "set", "items": items, "changes": {"stage": "won"}})
    assert (done.status, done.json()["records"]) == (201, 2)
    assert {one["stage"] for one in (await env.ask("GET", "/deals")).json()["items"]} == {"won"}
    stale = await env.ask("POST", "/deals/batches", {"what": "delete", "items": items})
    assert stale.status == 412
    tag = await env.make("tags", {"name": "big"})
    tagged = {"what": "tag", "items": [{"id": deal["id"]} for deal in deals], "tag_id": tag["id"]}
    assert (await env.ask("POST", "/deals/batches", tagged)).status == 201
    undone = await env.ask("POST", f"/batches/{done.json()['id']}/undo")
    assert (undone.status, undone.json()["left_over"]) == (200, [])
    assert {one["stage"] for one in (await env.ask("GET", "/deals")).json()["items"]} == {"lead"}
    assert len((await env.ask("GET", "/batches")).json()["items"]) == 2


async def test_files_are_returned_unchanged_and_as_attachments(env: Api) -> None:
    case = await env.make("queries", {"subject": "With a picture"}, by="customer")
    path = f"/queries/{case['id']}/attachments"
    page = b"<script>alert(1)</script>"
    octets = {"Content-Type": "application/octet-stream"}
    created = await env.ask("POST", path, raw=page, headers=octets, name='../../a"b\u202egnp.html')
    assert created.status == 201
    form = (
        b'--x\r\nContent-Disposition: form-data; name="file"; filename="p.svg"\r\nContent-Type: image/svg+xml\r\n\r\n'
        b"<svg/>\r\n--x--\r\n"
    )
    as_form = {"Content-Type": "multipart/form-data; boundary=x"}
    second = await env.ask("POST", path, raw=form, headers=as_form, by="customer")
    assert (second.status, second.json()["name"], second.json()["media_type"]) == (201, "p.svg", "image/svg+xml")
    downloaded = await env.ask("GET", f"/attachments/{created.json()['id']}", by="customer")
    assert downloaded.body == page
    assert downloaded.headers["x-content-type-options"] == "nosniff"
    assert downloaded.headers["content-disposition"].startswith("attachment; filename=")
    assert ".." not in downloaded.headers["content-disposition"]
    assert downloaded.headers["etag"] == f'"{hashlib.sha256(page).hexdigest()}"'
    same = await env.ask(
        "GET", f"/attachments/{created.json()['id']}", headers={"If-None-Match": downloaded.headers["etag"]}
    )
    assert (same.status, same.body) == (304, b"")
    assert (await env.ask("GET", f"/attachments/{created.json()['id']}", by="other")).status == 404
    assert (await env.ask("GET", path, by="other")).status == 404
    assert (await env.ask("DELETE", f"/attachments/{created.json()['id']}", by="customer")).status == 404
    assert (await env.ask("DELETE", f"/attachments/{created.json()['id']}")).status == 204
    assert len((await env.ask("GET", path)).json()["items"]) == 1
    assert (await env.ask("POST", f"/attachments/{created.json()['id']}/restore")).status == 204
    for raw, headers, status in (
        (b"", octets, 422),
        (b"x", {"Content-Type": "text/plain"}, 415),
        (b"--x--\r\n", as_form, 422),
        (b"nonsense", as_form, 400),
        (b"x", {"Content-Type": "multipart/form-data"}, 400),
        (bytes(25 * 2**20 + 1), octets, 413),
        (form.replace(b'"file"', b'"fiel"'), as_form, 422),
    ):
        assert (await env.ask("POST", path, raw=raw, headers=headers)).status == status, (raw[:20], headers)
    assert len((await env.ask("GET", path)).json()["items"]) == 2


async def test_views_are_private_or_shared(env: Api) -> None:
    view = {"kind": "deals", "name": "Won", "asked": "stage=won&sort=-value_cents", "columns": ["name"]}
    own = await env.ask("POST", "/views", view)
    assert (own.status, own.json()["mine"]) == (200, True)
    assert (await env.ask("POST", "/views", {**view, "asked": "stage=wno"})).status == 422
    assert (await env.ask("GET", "/views", kind="deals", by="administrator")).json()["items"] == []
    shared = await env.ask("POST", "/views", {**view, "shared": True})
    seen = (await env.ask("GET", "/views", kind="deals", by="administrator")).json()["items"]
    assert [one["id"] for one in seen] == [shared.json()["id"]]
    assert (await env.ask("GET", "/views")).status == 422
    assert (await env.ask("DELETE", f"/views/{own.json()['id']}")).status == 204
    assert (await env.ask("GET", "/views", kind="deals", by="customer")).status == 404


async def test_search_returns_only_permitted_records(env: Api) -> None:
    await env.make("queries", {"subject": "Zebra crossing"}, by="customer")
    await env.make("queries", {"subject": "Zebra stripes"}, by="other")
    found = (await env.ask("GET", "/search", q="zebr")).json()["items"]
    assert {one["title"] for one in found} == {"Zebra crossing", "Zebra stripes"}
    assert [one["title"] for one in (await env.ask("GET", "/search", q="zebra", by="customer")).json()["items"]] == [
        "Zebra crossing"
    ]
    for odd in ("'", "%", "a & | ! ( ) :*", "\u200b", "\U0001f600"):
        assert (await env.ask("GET", "/search", q=odd)).status == 200, odd
    assert (await env.ask("GET", "/search")).status == 422


async def test_changes_are_returned_once_and_wake_waiting_readers(env: Api) -> None:
    start = (await env.ask("GET", "/changes", after="now")).json()["next"]
    assert (await env.ask("GET", "/changes", after=start)).json() == {"items": [], "next": start}
    before = await recorded_proofs(env.pg)
    waiting = asyncio.ensure_future(env.ask("GET", "/changes", after=start, wait=20))
    await until_admitted(env.pg, before)
    created = await env.make("tags", {"name": "heard"})
    changes = (await waiting).json()
    assert [(one["kind"], one["record_id"], one["op"]) for one in changes["items"]] == [
        ("tags", created["id"], "create")
    ]
    await env.ask("PATCH", f"/tags/{created['id']}", {"colour": "red"}, match='"1"')
    more = (await env.ask("GET", "/changes", after=changes["next"], wait=20)).json()["items"]
    assert [(one["version"], one["changes"]["colour"]) for one in more] == [(2, ["", "red"])]
    seen: list[tuple[str, int]] = []
    cursor: dict[str, str] = {}
    while True:
        page = (await env.ask("GET", "/changes", limit=7, **cursor)).json()
        seen += [(one["record_id"], one["version"]) for one in page["items"]]
        cursor = {"after": page["next"]}
        if not page["items"]:
            break
    assert len(seen) == len(set(seen)) == (await env.pg.sql("SELECT count(*) FROM crm.log"))[0][0]
    assert (await env.ask("GET", "/changes", after="nonsense")).status == 400
    assert (await env.ask("GET", "/changes", by="customer")).status == 404


async def test_me_returns_role_and_permissions(env: Api) -> None:
    profile = (await env.ask("GET", "/me", by="customer")).json()
    assert profile["role"] == "customer"
    assert profile["may"]["create"] == ["queries", "requests", "interactions"]
    assert "change" not in profile["may"]
    assert "erase" not in (await env.ask("GET", "/me")).json()["may"]
    assert "erase" in (await env.ask("GET", "/me", by="administrator")).json()["may"]


async def test_webhooks_are_managed_by_administrators_and_their_secret_is_shown_once(env: Api) -> None:
    hook = {"url": "https://example.com/hook", "kinds": ["queries"], "description": "Ours"}
    assert (await env.ask("POST", "/webhooks", hook)).status == 403
    assert (await env.ask("GET", "/webhooks", by="customer")).status == 404
    created = await env.ask("POST", "/webhooks", hook, by="administrator")
    assert (created.status, created.json()["secret"][:6]) == (201, "whsec_")
    path = f"/webhooks/{created.json()['id']}"
    read = await env.ask("GET", path, by="administrator")
    assert "secret" not in read.json()
    assert "secret" not in (await env.ask("GET", "/webhooks", by="administrator")).json()["items"][0]
    changed = await env.ask("PATCH", path, {"active": False}, match='"1"', by="administrator")
    assert (changed.json()["active"], changed.json()["url"]) == (False, hook["url"])
    assert (await env.ask("PATCH", path, {"active": True}, match='"1"', by="administrator")).status == 412
    again = await env.ask("POST", f"{path}/secret", by="administrator")
    assert again.json()["secret"] != created.json()["secret"]
    for url in (
        "http://example.com/", "ftp://example.com/", "https:///x", "https://a:b@c/", "https://x:99999/", "https://x\n",
        "https://-x/", "//example.com", "",
    ):  # fmt: skip
        refused = await env.ask("POST", "/webhooks", {"url": url}, by="administrator")
        assert (refused.status, set(refused.json().get("fields", ()))) == (422, {"url"}), (url, refused.body)
    assert (await env.ask("GET", f"{path}/deliveries", by="administrator")).json() == {
        "items": [],
        "next": None,
        "prev": None,
    }
    assert (await env.ask("POST", f"{path}/deliveries/{created.json()['id']}/resend", by="administrator")).status == 404
    assert (await env.ask("DELETE", path, match=again.headers["etag"], by="administrator")).status == 204


async def test_only_administrators_erase_a_person(env: Api) -> None:
    person = await env.make("contacts", {"full_name": "Zoe Zander", "email": "zoe@example.com"})
    case = await env.make("queries", {"subject": "About Zoe", "contact_id": person["id"]})
    contact_path = f"/contacts/{person['id']}"
    assert (await env.ask("POST", f"{contact_path}/erasure", {})).status == 403
    assert (await env.ask("POST", f"{contact_path}/erasure", {}, by="customer")).status == 404
    erased = await env.ask("POST", f"{contact_path}/erasure", {"reason": "letter"}, by="administrator")
    assert erased.status == 200, erased.body
    responses = b"".join(
        [
            (await env.ask("GET", path)).body
            for path in (
                contact_path,
                f"{contact_path}/timeline",
                f"/queries/{case['id']}",
                f"/queries/{case['id']}/timeline",
                "/contacts",
            )
        ]
    )
    assert b"Zoe" not in responses
    assert b"zoe@" not in responses
    assert person["id"] in env.ledger.read_text()


async def test_stored_responses_and_audit_entries_about_an_erased_person_are_deleted(env: Api) -> None:
    """Responses are stored for repeated Idempotency-Keys, and the audit log records the filters of each export."""

    async def post(path: str, content: Any = None, **more: Any) -> Any:
        answer = await env.ask("POST", path, content, key=uuid4().hex, **more)
        assert answer.status in (200, 201), answer.body
        return answer.json()

    octets = {"Content-Type": "application/octet-stream"}
    person = await post("/contacts", {"full_name": "Quentin Quist", "email": "quentin@example.com"})
    case = await post("/queries", {"subject": "Quentin", "contact_id": person["id"]})
    task = await post("/tasks", {"subject": "Call Quentin", "record_kind": "queries", "record_id": case["id"]})
    await post(f"/tasks/{task['id']}/attachments?name=Quentin.txt", raw=b"Quentin's", headers=octets)
    await post("/queries/batches", {"what": "set", "items": [{"id": case["id"]}], "changes": {"body": "Quentin's"}})
    await post("/views", {"kind": "contacts", "name": "Mine", "asked": "email=quentin%40example.com"})
    await post("/imports/contacts?dry_run=true", raw=b"full_name,email,Quentin\n", headers={"Content-Type": "text/csv"})
    other = await post("/tasks", {"subject": "Call another person"})
    await env.ask("GET", "/exports/contacts.csv?email=quentin@example.com")
    await env.ask("GET", "/exports/contacts.csv?email=another@example.com")
    exported = (
        "SELECT detail ->> 'query' FROM edge.audit WHERE what = 'exported' AND detail::text ~ '@example' ORDER BY 1"
    )
    await until(lambda: env.pg.sql(f"{exported} OFFSET 1"), "two audit entries")
    erased = await env.ask("POST", f"/contacts/{person['id']}/erasure", {}, by="administrator", key=uuid4().hex)
    assert erased.status == 200, erased.body
    left = "SELECT encode(body, 'escape') FROM edge.replies WHERE encode(body, 'escape') ~* 'quentin'"
    assert await env.pg.sql(left) == []
    assert await env.pg.sql(left.replace("quentin", "another person")) != [], other
    assert await env.pg.sql(exported) == [("email=another@example.com",)]


async def test_import_is_checked_first_and_runs_completely_or_not_at_all(env: Api) -> None:
    csv = {"Content-Type": "text/csv"}
    good = "name;city\r\nÄpfel AG;Köln\r\n=cmd();Bonn\r\n".encode()
    before = (await env.pg.sql("SELECT count(*) FROM crm.accounts"))[0][0]
    checked = await env.ask("POST", "/imports/accounts", raw=b"\xef\xbb\xbf" + good, headers=csv, dry_run="true")
    assert (checked.status, checked.json()["status"], checked.json()["created"]) == (201, "checked", 2), checked.body
    bad = await env.ask("POST", "/imports/accounts", raw=good + b";Rom\r\n", headers=csv)
    assert (bad.status, list(bad.json()["fields"])) == (422, ["row 4, name"])
    assert (await env.pg.sql("SELECT count(*) FROM crm.accounts"))[0][0] == before
    begun = await env.ask("POST", f"/imports/{checked.json()['id']}/run")
    assert begun.status == 202
    async for _ in Polls("end of the import"):
        progress = (await env.ask("GET", f"/imports/{checked.json()['id']}")).json()
        if progress["status"] == "done":
            break
    assert (progress["status"], progress["done"], progress["created"]) == ("done", 2, 2)
    assert (await env.ask("GET", "/accounts", name="=cmd()")).json()["items"][0]["city"] == "Bonn"
    assert (await env.ask("POST", f"/imports/{checked.json()['id']}/check")).status == 409
    form = (
        b'--x\r\nContent-Disposition: form-data; name="file"; filename="a.csv"\r\n\r\nname\r\nUtf\xff\r\n\r\n--x--\r\n'
    )
    odd = await env.ask(
        "POST", "/imports/accounts", raw=form, headers={"Content-Type": "multipart/form-data; boundary=x"}
    )
    assert odd.status == 422, odd.body
    assert (await env.ask("POST", "/imports/accounts", raw=good, headers=csv, by="customer")).status == 404
    assert (await env.ask("POST", "/imports/users", raw=good, headers=csv)).status == 405


async def test_export_has_the_requested_rows_and_columns(env: Api) -> None:
    for name in ("=1+1", 'Quoted "Ltd", Bonn', "Zürich AG"):
        await env.make("accounts", {"name": name, "city": "Exportstadt"})
    file = await env.ask(
        "GET", "/exports/accounts.csv", city="Exportstadt", sort="name", columns="name,city", bom="true"
    )
    assert file.status == 200, file.body
    assert file.headers["content-type"] == "text/csv; charset=utf-8"
    assert file.headers["content-disposition"] == 'attachment; filename="accounts.csv"'
    lines = file.body.decode("utf-8-sig").splitlines()
    assert lines[0] == "name,city"
    assert sorted(lines[1:]) == sorted(
        ["'=1+1,Exportstadt", '"Quoted ""Ltd"", Bonn",Exportstadt', "Zürich AG,Exportstadt"]
    )
    for odd in (
        {"columns": "nmae"},
        {"columns": "name,name"},
        {"columns": ""},
        {"limit": "5"},
        {"nmae": "x"},
        {"bom": "1"},
    ):
        assert (await env.ask("GET", "/exports/accounts.csv", **odd)).status == 422, odd
    assert (await env.ask("GET", "/exports/accounts.csv", by="customer")).status == 404


async def test_read_only_database_serves_reads_and_refuses_writes_with_503(env: Api) -> None:
    tag = await env.make("tags", {"name": "before"})
    await env.pg.set(default_transaction_read_only="on")
    try:
        assert (await env.ask("GET", f"/tags/{tag['id']}")).status == 200
        for method, path, content in (
            ("POST", "/tags", {"name": "during"}),
            ("PATCH", f"/tags/{tag['id']}", {"name": "during"}),
            ("DELETE", f"/tags/{tag['id']}", None),
            ("POST", "/tags/bulk", {"items": [{"do": "create", "record": {"name": "during"}}]}),
        ):
            refused = await env.ask(method, path, content, match='"1"', key="the-same-later")
            assert refused.status == 503, refused.body
            assert int(refused.headers["retry-after"]) > 0
    finally:
        await env.pg.set(default_transaction_read_only="off")

    async def accepted() -> bool:
        status = (await env.ask("POST", "/tags", {"name": "during"}, key="the-same-later")).status
        assert status in {201, 503}
        return status == 201

    await until(accepted, "accepted change")  # the CRM notices the new setting at its next check
    assert (await env.ask("GET", f"/tags/{tag['id']}")).json()["name"] == "before"
