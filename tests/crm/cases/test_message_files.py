"""Files at messages: who sees them, how they are served, and what happens to them while the database is away."""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any
from urllib.parse import parse_qsl

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.deployment import CrmDeployment, crm_deployment
from tests.support.crm.edge_client import Answer
from tests.support.crm.sent_files import MULTIPART, SVG, multipart, picture
from tests.support.waiting import Polls
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import Page
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import attachments
from threefold_crm.sql.crm_database import Database

pytestmark = pytest.mark.asyncio(loop_scope="module")

LARGEST = random.Random(25).randbytes(25 * 2**20)
OCTETS = {"Content-Type": "application/octet-stream"}
QUESTION = {"about": "question", "body": "See the picture."}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[CrmDeployment]:
    async with crm_deployment() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def crm(env: CrmDeployment) -> AsyncIterator[CrmDeployment]:
    yield env
    await env.reset()


async def send(
    crm: CrmDeployment,
    person: str,
    path: str,
    fields: dict[str, str],
    files: Sequence[tuple[str, bytes]] = (),
    key: str = "",
) -> Answer:
    """Send a form as the outbox does."""
    headers = {"Content-Type": MULTIPART, "X-Outbox": "1"}
    return await crm.ask(person, "POST", path, multipart(fields, files), key=key or str(uuid.uuid4()), headers=headers)


async def report(crm: CrmDeployment, subject: str, *files: tuple[str, bytes], person: str = "customer") -> str:
    answer = await send(crm, person, "/report", {**QUESTION, "subject": subject}, files)
    assert answer.status == 200, answer.body
    return str(answer.json()["goto"].rpartition("/")[2])


async def files_of(crm: CrmDeployment, person: str, case: str) -> dict[str, Any]:
    answer = await crm.ask(person, "GET", f"/api/v1/queries/{case}/attachments")
    return {each["name"]: each for each in answer.json()["items"]}


@pytest.mark.slow
async def test_the_files_of_an_internal_note_do_not_exist_for_customers(crm: CrmDeployment) -> None:
    case = await report(crm, "Visible", ("mine.png", picture()))
    path = f"/records/queries/{case}/answer"
    for fields, name in (({"internal": "true"}, "secret.png"), ({"body": "Like this."}, "manual.png")):
        assert (await send(crm, "employee", path, fields, [(name, picture())])).status == 200
    files = await files_of(crm, "employee", case)
    assert {name: each["customer_sees"] for name, each in files.items()} == {
        "mine.png": True,
        "secret.png": False,
        "manual.png": True,
    }
    assert list(await files_of(crm, "customer", case)) == ["mine.png", "manual.png"]
    page = (await crm.ask("customer", "GET", f"/cases/queries/{case}")).body.decode()
    assert page.index("mine.png") < page.index("Like this.") < page.index("manual.png")
    assert "secret" not in page

    async def answers(person: str, id_: str) -> list[Answer]:
        paths = (f"/files/{id_}", f"/files/{id_}/preview", f"/api/v1/attachments/{id_}")
        return [await crm.ask(person, "GET", each) for each in paths]

    unknown = [(each.status, each.body) for each in await answers("customer", str(uuid.uuid4()))]
    for person, name in (("customer", "secret.png"), ("other", "manual.png")):
        assert [(each.status, each.body) for each in await answers(person, files[name]["id"])] == unknown
    for person, name in (("employee", "secret.png"), ("customer", "manual.png")):
        assert [each.status for each in await answers(person, files[name]["id"])] == [200] * 3

    await crm.sql("UPDATE crm.interactions SET internal = true WHERE id = %s", [files["manual.png"]["interaction_id"]])
    assert list(await files_of(crm, "customer", case)) == ["mine.png"], "a file follows its message"
    async with Database(crm.two.dsn(), SystemClock()) as database, database.write(SYSTEM) as tx:
        note = uuid.UUID(files["secret.png"]["interaction_id"])
        row = await attachments.put(tx, RECORD_TYPES["queries"], uuid.UUID(case), "b", "", b"b", interaction=note)
        await attachments.delete(tx, row["id"])
        assert {each.contact for each in tx.changed} == {None}, "the customer's live stream learns nothing"


async def test_a_case_that_goes_to_another_customer_shows_no_files_of_hidden_messages(crm: CrmDeployment) -> None:
    case = await report(crm, "The wrong customer")
    reply = await send(
        crm, "customer", f"/cases/queries/{case}/answer", {"body": "Mine"}, [("passport.png", picture())]
    )
    assert reply.status == 200
    (file,) = (await files_of(crm, "customer", case)).values()
    contact = crm.people["thief"].who["user"]["contact_id"]
    await crm.sql("UPDATE crm.queries SET contact_id = %s WHERE id = %s", [contact, case])
    page = (await crm.ask("thief", "GET", f"/cases/queries/{case}")).body.decode()
    assert "The wrong customer" in page
    assert "Mine" not in page
    assert "passport" not in page
    assert (await crm.ask("thief", "GET", f"/files/{file['id']}")).status == 404
    assert not (await files_of(crm, "employee", case))["passport.png"]["customer_sees"]


async def test_a_file_is_a_download_that_cannot_run(crm: CrmDeployment) -> None:
    case = await report(crm, "Scripts", ("<img src=x>ü.png", SVG))
    (file,) = (await files_of(crm, "employee", case)).values()
    answer = await crm.ask("employee", "GET", f"/files/{file['id']}")
    assert answer.body == SVG
    assert answer.headers["content-disposition"] == "attachment; filename*=UTF-8''img%20src%3Dx_%C3%BC.png"
    assert answer.headers["x-content-type-options"] == "nosniff"
    assert (await crm.ask("employee", "GET", f"/files/{file['id']}/preview")).status == 404


async def test_a_refused_file_is_named_and_nothing_of_its_message_is_saved(crm: CrmDeployment) -> None:
    await crm.sql("UPDATE crm.settings SET files_per_customer = 2")
    refused = {
        "“empty.txt” is empty": [("good.txt", b"1"), ("empty.txt", b"")],
        "“big.bin” is larger than 25 MiB": [("big.bin", LARGEST + b"1")],
        "“20” does not fit": [(str(n), b"1") for n in range(21)],
        "“2” exceeds your limit of 2 files": [(str(n), b"1") for n in range(3)],
    }
    for problem, files in refused.items():
        answer = await send(crm, "thief", "/report", {**QUESTION, "subject": "Refused"}, files)
        assert answer.status == 422
        assert answer.json()["fields"]["file"].startswith(problem)
    await crm.sql("UPDATE crm.settings SET files_per_customer = 500")
    await crm.sql("ALTER TABLE crm.attachments ADD CONSTRAINT fails CHECK (name <> 'second')")
    failed = await send(crm, "thief", "/report", {**QUESTION, "subject": "Refused"}, [("a", b"1"), ("second", b"2")])
    await crm.sql("ALTER TABLE crm.attachments DROP CONSTRAINT fails")
    assert failed.status >= 400
    assert await crm.sql("SELECT 1 FROM crm.queries WHERE subject = 'Refused'") == []


async def test_a_reply_may_be_a_file_alone_and_follows_a_merge(crm: CrmDeployment) -> None:
    kept, merged = await report(crm, "Kept"), await report(crm, "Merged", ("first.txt", b"1"))
    assert (await send(crm, "employee", f"/records/queries/{kept}/absorb", {"other": merged})).status == 200
    path = f"/cases/queries/{merged}/answer"
    assert "attach a file" in (await send(crm, "customer", path, {"body": " "})).json()["fields"]["body"]
    assert (await send(crm, "customer", path, {}, [("log.txt", b"2")])).status == 200
    assert list(await files_of(crm, "customer", kept)) == ["first.txt", "log.txt"]
    names = list("qwertyuiop")
    ordered = await report(crm, "Ordered", *((name, b"1") for name in names))
    assert list(await files_of(crm, "customer", ordered)) == names
    page = (await crm.ask("customer", "GET", f"/cases/queries/{kept}")).body.decode()
    assert "Attached: log.txt" in page
    assert "first.txt" in page


async def stored_intakes(crm: CrmDeployment, name: str = "S2") -> set[str]:
    endpoint = f"http://127.0.0.1:{crm.stores[name].port}"
    store = open_store(StoreConfig(name, "s3://crm-dr/threefold/crm", endpoint, name, f"the secret of {name}"))
    try:
        page = await store.list("intake")
    finally:
        await store.close()
    assert isinstance(page, Page), page
    return {each.key for each in page.objects}


@pytest.mark.slow
async def test_files_taken_without_the_database_are_filed_once_despite_kills(crm: CrmDeployment) -> None:
    case = await report(crm, "Before")
    await crm.lose_primary()

    async def largest() -> Answer:
        return await send(crm, "customer", "/report", {**QUESTION, "subject": "Away"}, [("all.bin", LARGEST)], "same")

    # The server dies while it stores the pieces. The client repeats the request.
    first = asyncio.create_task(largest())
    while not await stored_intakes(crm):
        assert not first.done(), first.result().body
    crm.edges[0].kill()
    with suppress(OSError):
        await first
    await crm.start()
    abandoned = await stored_intakes(crm)
    upload = f"/api/v1/queries/{case}/attachments?name=api.bin"
    taken = [
        await largest(),
        await send(crm, "customer", f"/cases/queries/{case}/answer", {}, [("reply.png", picture())]),
        await send(crm, "employee", f"/records/queries/{case}/files", {}, [("card.bin", LARGEST[:300_000])]),
        await crm.ask("employee", "POST", upload, LARGEST[: 2**21], key="upload", headers=OCTETS),
        await send(crm, "employee", "/call", {"contact_id": "new", "phone": "+49 30 123456", "subject": "Called"}),
    ]
    assert [(each.status, each.json().get("title")) for each in taken] == [
        (202, title) for title in ("Away", "reply.png", "card.bin", "api.bin", "Called")
    ]
    assert (await largest()).json()["id"] == taken[0].json()["id"]

    # It dies again inside the transaction that files the largest file, and then a store is lost.
    crm.edges[0].kill()
    await crm.two.primary.server.start()
    async with await psycopg.AsyncConnection.connect(crm.two.primary.dsn()) as blocker:
        await blocker.execute("LOCK TABLE crm.attachments IN SHARE MODE")
        await crm.start()
        await crm.two.primary.until_waiting("relation")
        crm.edges[0].kill()
    crm.stores["S1"].kill()
    await crm.start()
    filed = [await crm.until(each.json()["id"], "employee") for each in taken]
    assert [each["state"] for each in filed] == ["applied"] * 5
    assert filed[2]["link"] == f"/records/queries/{case}"
    assert (await largest()).headers["idempotency-replayed"] == "true"
    sent = {"all.bin": LARGEST, "api.bin": LARGEST[: 2**21], "card.bin": LARGEST[:300_000], "reply.png": picture()}
    rows = await crm.sql("SELECT name, id::text FROM crm.attachments WHERE name = ANY(%s) ORDER BY 1", [list(sent)])
    assert [name for name, _ in rows] == list(sent)
    for name, id_ in rows:
        assert sha256((await crm.ask("customer", "GET", f"/files/{id_}")).body).digest() == sha256(sent[name]).digest()
    assert await crm.sql("SELECT count(*) FROM crm.queries WHERE subject IN ('Away', 'Called')") == [(2,)]
    async for _ in Polls("removal of the filed requests"):
        if not await stored_intakes(crm) - abandoned:
            break
    crm.stores["S1"].start()
    await crm.stores["S1"].ready()


@pytest.mark.slow
async def test_a_rejected_message_keeps_its_text_and_files_until_an_erasure(crm: CrmDeployment) -> None:
    case = await report(crm, "Deleted later", ("erased.png", picture((33, 33))), person="other")
    (file,) = (await files_of(crm, "other", case)).values()
    await crm.lose_primary()
    data = LARGEST[:1_500_000]
    taken = [
        await send(crm, "other", f"/cases/queries/{case}/answer", {"body": "Größer"}, [("kept.bin", data)]),
        await send(crm, "employee", f"/records/queries/{case}/files", {}, [("about Dan.txt", b"1")]),
    ]
    assert (await send(crm, "customer", f"/cases/queries/{case}/answer", {}, [("a", b"1")])).status == 404
    crm.edges[0].kill()
    await crm.two.primary.server.start()
    await crm.sql("UPDATE crm.queries SET deleted_at = now() WHERE id = %s", [case])
    await crm.start()
    rejected, _ = [await crm.until(each.json()["id"], "employee") for each in taken]
    assert (rejected["state"], parse_qsl(rejected["sent"]["body"])) == ("rejected", [("body", "Größer")])
    (kept,) = rejected["sent"]["files"]
    for person in ("other", "employee"):
        assert (await crm.ask(person, "GET", kept["link"])).body == data
    assert (await crm.ask("customer", "GET", kept["link"])).status == 404
    assert kept["link"] in (await crm.ask("employee", "GET", "/intake")).body.decode()

    preview = f"/files/{file['id']}/preview"
    assert (await crm.ask("employee", "GET", preview)).status == 200
    contact = crm.people["other"].who["user"]["contact_id"]
    erased = await crm.ask("administrator", "POST", f"/api/v1/contacts/{contact}/erasure", {"reason": "asked"})
    assert erased.status == 200, crm.output()
    assert (await crm.ask("employee", "GET", preview)).status == 404
    assert await crm.sql("SELECT 1 FROM edge.intake_files") == []
