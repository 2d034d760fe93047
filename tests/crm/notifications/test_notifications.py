"""Unread cases and notifications on a real PostgreSQL, through the services, the API and the pages."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from uuid import UUID, uuid4

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import EMPLOYEE, Crm, crm, customer
from tests.support.crm.statements import World, world
from tests.support.postgres.cluster import cluster
from tests.support.waiting import HANG_S, next_poll, until
from threefold.kernel.clock import SystemClock
from threefold_crm.cases import cases
from threefold_crm.clocks.escalation import escalation
from threefold_crm.datalog.change_hub import NOTIFICATIONS, CaseVisit, ChangeHub
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.notifications import inbox, unread
from threefold_crm.notifications.event_types import EVENT_TYPES, Channels
from threefold_crm.records import batches
from threefold_crm.request_context import RecordChange, Row
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import crm_set, migrate

pytestmark = pytest.mark.asyncio(loop_scope="module")
QUERIES = RECORD_TYPES["queries"]
FORM = {"content-type": "application/x-www-form-urlencoded"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm() as running:
        yield running


@dataclass
class Desk:
    """Two employees and a customer that no other test knows, and the pages of the first employee."""

    env: Crm
    emil: Actor
    zoe: Actor
    carla: Actor
    pages: World

    async def do(self, actor: Actor, operation: Any, *args: Any, **more: Any) -> Any:
        async with self.env.database.write(actor) as tx:
            return await operation(tx, *args, **more)

    async def case(self, subject: str = "Red light", assignee: Actor | None = None) -> UUID:
        id_: UUID = (await self.do(self.carla, cases.open_case, QUERIES, {"subject": subject}))["id"]
        if assignee is not None:
            await self.do(assignee, cases.take, QUERIES, id_)
        return id_

    async def say(self, actor: Actor, case: UUID, text: str = "Hello", **more: Any) -> None:
        await self.do(actor, cases.answer, QUERIES, case, text, **more)

    async def marks(self, actor: Actor, case: UUID) -> set[str]:
        async with self.env.database.read() as connection:
            found = await unread.marks(connection, actor, ["queries"], [case])
        return {name for name in ("unread", "replied") if case in getattr(found, name)}

    async def headlines(self, actor: Actor) -> list[str]:
        """The user's notifications, oldest first."""
        async with self.env.database.read() as connection:
            return [row["headline"] for row in reversed(await inbox.newest(connection, actor, 100))]

    async def count(self, actor: Actor) -> int:
        async with self.env.database.read() as connection:
            return await inbox.count_unread(connection, actor)

    async def mails(self, actor: Actor) -> list[Row]:
        async with self.env.database.read() as connection:
            statement = "SELECT * FROM crm.outgoing_mail WHERE user_id = %s ORDER BY id"
            return await (await connection.execute(statement, [actor.user])).fetchall()

    async def get(self, target: str) -> str:
        return (await self.pages.ask("GET", target)).body.decode()

    async def post(self, target: str, **fields: Any) -> int:
        return (await self.pages.ask("POST", target, urlencode(fields, doseq=True).encode(), headers=FORM)).status

    async def render(self, case: UUID) -> dict[str, str]:
        """Open the page of a case, and return what its script would report as read."""
        page = await self.get(f"/records/queries/{case}")
        return dict(re.findall(r'data-(seen|notifications)="([^"]*)"', page))

    async def read(self, case: UUID) -> None:
        assert await self.post(f"/records/queries/{case}/read", **await self.render(case)) == 204


async def _employee(env: Crm, name: str, role: str = "employee", **more: Any) -> Actor:
    user = await env.create("users", full_name=name, email=f"{uuid4().hex}@x.example", role=role, **more)
    return Actor(UserRole(role), user=user["id"], name=name)


@pytest_asyncio.fixture(loop_scope="module")
async def desk(env: Crm) -> AsyncIterator[Desk]:
    await env.pg.sql("UPDATE crm.users SET active = false WHERE active")
    emil, zoe = await _employee(env, "Emil Ek"), await _employee(env, "Zoë Müller")
    async with world(env.database, emil) as pages:
        yield Desk(env, emil, zoe, customer((await env.contact())["id"]), pages)


async def test_a_case_is_unread_for_each_employee_and_reading_leaves_no_history(desk: Desk) -> None:
    case = await desk.case()
    assert await desk.marks(desk.emil, case) == {"unread"}
    history = "SELECT count(*), (SELECT sum(version) FROM crm.queries) FROM crm.log"
    before = await desk.env.pg.sql(history)
    await desk.render(case)
    assert await desk.marks(desk.emil, case) == {"unread"}
    await desk.read(case)
    assert (await desk.marks(desk.emil, case), await desk.marks(desk.zoe, case)) == (set(), {"unread"})
    assert await desk.render(case) == {}
    await desk.post(f"/records/queries/{case}/unread", status="new")
    assert await desk.marks(desk.emil, case) == {"unread"}
    await desk.read(case)
    assert await desk.marks(desk.emil, case) == set()
    assert await desk.env.pg.sql(history) == before
    with pytest.raises(Invalid):
        await desk.post(f"/records/queries/{case}/read", seen="9" * 30)


async def test_a_message_after_the_rendering_stays_unread(desk: Desk) -> None:
    case = await desk.case(assignee=desk.emil)
    await desk.say(desk.carla, case)
    shown = await desk.render(case)
    await desk.say(desk.carla, case, "One more thing")
    await desk.post(f"/records/queries/{case}/read", **shown)
    assert (await desk.marks(desk.emil, case), await desk.count(desk.emil)) == ({"unread", "replied"}, 1)
    await desk.say(desk.emil, case)
    assert await desk.marks(desk.emil, case) == {"unread"}, "an answer does not prove that the message was read"
    await desk.read(case)
    await desk.say(desk.emil, case)
    await desk.say(desk.emil, case)
    assert (await desk.marks(desk.emil, case), await desk.count(desk.emil)) == (set(), 0)


async def test_customer_replied_lasts_until_an_answer_and_shows_in_every_list(desk: Desk) -> None:
    case, other = await desk.case(assignee=desk.emil), await desk.case("Quiet", assignee=desk.emil)
    await desk.read(other)
    await desk.say(desk.carla, case)
    await desk.say(desk.zoe, case, internal=True)
    mine = f"/records/queries?assignee_id={desk.emil.user}"
    for target in ("/queue?show=mine", "/board?kind=queries&mine=true", mine):
        page = await desk.get(target)
        assert (page.count(">Unread</span>"), page.count(">Customer replied</span>")) == (1, 1), target
    for only in ("unread", "replied"):
        page = await desk.get(f"/queue?show=mine&only={only}")
        assert (str(case) in page, str(other) in page) == (True, False)
        assert str(case) not in await desk.get(f"/queue?show=unassigned&only={only}")
    await desk.read(case)
    assert "No unread issues" in await desk.get("/queue?show=mine&only=unread")
    closing = await desk.do(desk.emil, batches.apply, QUERIES, [(case, None)], {"status": "closed"})
    assert await desk.marks(desk.emil, case) == set()
    await desk.do(desk.emil, batches.undo, closing["id"])
    assert str(case) in await desk.get("/queue?show=mine&only=replied")
    await desk.say(desk.zoe, case)
    assert await desk.marks(desk.emil, case) == {"unread"}


async def test_a_merge_carries_unread_messages_along(desk: Desk) -> None:
    kept, merged = await desk.case(), await desk.case()
    await desk.read(kept)
    await desk.say(desk.carla, merged)
    await desk.do(desk.zoe, cases.merge_cases, QUERIES, kept, merged)
    assert await desk.marks(desk.emil, kept) == {"unread", "replied"}


async def test_the_assignee_and_watchers_are_notified_but_never_the_actor(desk: Desk) -> None:
    case = await desk.case(assignee=desk.emil)
    former = await _employee(desk.env, "Former Colleague")
    for watcher in (desk.zoe, desk.emil, former):
        await desk.do(watcher, cases.watch, QUERIES, case)
    await desk.env.pg.sql(f"UPDATE crm.users SET active = false WHERE id = '{former.user}'")
    await desk.say(desk.carla, case)
    await desk.env.create("interactions", query_id=case, contact_id=desk.carla.contact, direction="in", body="Mail")
    await desk.say(desk.zoe, case, internal=True)
    await desk.say(desk.emil, case, status="waiting")
    await desk.do(desk.zoe, cases.set_status, QUERIES, case, "closed")
    replies = ["Ada replied"] * 2
    by_zoe = ["Zoë Müller added an internal note", "Zoë Müller set the status to closed"]
    assert await desk.headlines(desk.emil) == [*replies, *by_zoe]
    assert await desk.headlines(desk.zoe) == [*replies, "Emil Ek answered the customer"]
    assert await desk.headlines(former) == await desk.headlines(desk.carla) == []


async def test_a_reply_to_an_unassigned_case_notifies_the_last_employee_who_answered(desk: Desk) -> None:
    case = await desk.case()
    for author in (desk.zoe, desk.emil, desk.carla):
        await desk.say(author, case)
    assert (await desk.headlines(desk.emil), await desk.headlines(desk.zoe)) == (["Ada replied"], [])


async def test_assignments_notify_by_every_route_and_once_for_a_bulk_change(desk: Desk) -> None:
    ids = [await desk.case() for _ in range(9)]
    to_zoe = {"assignee_id": str(desk.zoe.user)}
    await desk.post(f"/records/queries/{ids[0]}/assign", **to_zoe)
    await desk.pages.ask("PATCH", f"/api/v1/queries/{ids[1]}", to_zoe, headers={"if-match": '"1"'})
    chosen = {"do": "set:assignee_id", "set:assignee_id": desk.zoe.user, "item": [f"{id_}:1" for id_ in ids[2:6]]}
    await desk.post("/records/queries/bulk", **chosen)
    items = [{"do": "change", "id": str(id_), "version": 1, "changes": to_zoe} for id_ in ids[6:]]
    await desk.pages.ask("POST", "/api/v1/queries/bulk", {"items": items})
    await desk.env.create("queries", desk.emil, subject="By phone", contact_id=desk.carla.contact, **to_zoe)
    what = ("an issue", "an issue", "4 issues", "3 issues", "an issue")
    assert await desk.headlines(desk.zoe) == [f"Emil Ek assigned {each} to you" for each in what]
    mails = await desk.mails(desk.zoe)
    assert [mail["case_id"] for mail in mails[:4]] == [ids[0], ids[1], None, None]
    assert mails[2]["link"] == f"/records/queries?assignee_id={desk.zoe.user}"


async def test_a_change_that_is_rolled_back_notifies_no_one(desk: Desk) -> None:
    case = await desk.case()

    async def assign_and_fail(tx: Any) -> None:
        await cases.assign(tx, QUERIES, case, desk.zoe.user)
        raise Conflict("refused")

    with pytest.raises(Conflict):
        await desk.do(desk.emil, assign_and_fail)
    assert await desk.headlines(desk.zoe) == await desk.mails(desk.zoe) == []


async def test_mentions_in_notes_answers_and_account_notes(desk: Desk) -> None:
    case, account = await desk.case(assignee=desk.zoe), await desk.env.create("accounts", name="Old Mill")
    await desk.say(desk.emil, case, "@zoe muller and @Emil Ek: look", internal=True)
    await desk.say(desk.emil, case, "My colleague @Zoë Müller will call")
    note = await desk.env.create("notes", desk.emil, account_id=account["id"], body="Renewal, @Zoë")
    await desk.env.update("notes", note, desk.emil, body="Renewal in May, @Zoë")
    await desk.say(desk.carla, case, "@Emil Ek")
    assert await desk.headlines(desk.zoe) == [*["Emil Ek mentioned you"] * 3, "Ada replied"]
    assert await desk.headlines(desk.emil) == []
    mail = (await desk.mails(desk.zoe))[-1]
    assert (mail["subject"], mail["link"]) == ("Emil Ek mentioned you: Old Mill", f"/records/accounts/{account['id']}")
    assert "Renewal, @Zoë" in mail["body"]


async def test_a_mention_in_the_form_of_an_account_notifies_once(desk: Desk) -> None:
    account = await desk.env.create("accounts", name="Old Mill")
    await desk.post(f"/records/accounts/{account['id']}/notes", body="@Zoë Müller, @zoe")
    assert await desk.headlines(desk.zoe) == ["Emil Ek mentioned you"]


async def test_an_erasure_leaves_nothing_of_the_customer(desk: Desk, tmp_path: Path) -> None:
    await desk.post("/notifications/settings", page="customer", mail="customer")
    await desk.say(desk.carla, await desk.case("Secret subject", desk.emil), "Secret text")
    assert "Secret text" in await desk.get("/notifications")
    await desk.do(SYSTEM, erasure.erase, desk.carla.contact, "request", ErasureLedger(tmp_path / "ledger"))
    assert not re.search("Secret|Ada", await desk.get("/notifications") + str(await desk.mails(desk.emil)))


async def test_a_refused_bulk_change_names_the_records(desk: Desk) -> None:
    case = await desk.case("Changed meanwhile", assignee=desk.zoe)
    form = urlencode({"do": "set:priority", "set:priority": 1, "item": f"{case}:1"}).encode()
    answer = await desk.pages.ask("POST", "/records/queries/bulk", form, headers=FORM)
    assert "Changed meanwhile: the issue has changed" in answer.body.decode()


@pytest.mark.parametrize("channels", [("page", "mail"), ("page",), ("mail",), ()])
async def test_each_user_chooses_the_channels(desk: Desk, channels: tuple[str, ...]) -> None:
    await desk.post("/notifications/settings", **dict.fromkeys(channels, ("customer", "unassigned")))
    case = await desk.case("<b>Red</b> light", assignee=desk.emil)
    await desk.say(desk.carla, case, "Still <i>red</i>")
    await desk.say(desk.zoe, case)
    both = ["New issue from Ada", "Ada replied"]
    assert await desk.headlines(desk.emil) == (both if "page" in channels else [])
    assert await desk.headlines(desk.zoe) == []
    mails = await desk.mails(desk.emil)
    subjects = [re.sub(r"#\d+", "#1", mail["subject"]) for mail in mails]
    assert subjects == [f"{each}: #1 <b>Red</b> light" for each in both if "mail" in channels]
    for mail in mails:
        assert (mail["purpose"], mail["contact_id"], mail["case_id"]) == ("notification", desk.carla.contact, case)
    assert not re.search("<[bi]>(Red|red)", await desk.get("/notifications") + await desk.get("/notifications/bell"))
    assert (await desk.get("/notifications/settings")).count(" checked") == 2 * len(channels)


async def test_escalation_notifies_and_old_notifications_expire(desk: Desk) -> None:
    administrator = await _employee(desk.env, "Ada Admin", "administrator")
    late = [await desk.case(assignee=desk.emil), await desk.case(), await desk.case()]
    await desk.say(desk.carla, late[0])
    await desk.env.pg.sql(f"UPDATE crm.notifications SET at = at - interval '91d' WHERE user_id = '{desk.emil.user}'")
    for case in late:
        await desk.env.pg.sql(f"UPDATE crm.queries SET first_response_due_at = now() WHERE id = '{case}'")
    loop = asyncio.create_task(escalation(desk.env.database, SystemClock(), every=0.05))
    await until(lambda: desk.headlines(administrator), "escalation")
    loop.cancel()
    await asyncio.wait([loop])
    assert await desk.headlines(desk.emil) == ["An overdue issue was escalated"]
    assert await desk.headlines(administrator) == ["2 overdue issues were escalated"]


async def test_the_page_has_an_empty_state_pages_and_marks_only_what_it_showed(desk: Desk) -> None:
    assert "No notifications yet" in await desk.get("/notifications")
    case = await desk.case(assignee=desk.emil)
    await desk.do(desk.zoe, cases.watch, QUERIES, case)
    for _ in range(52):
        await desk.say(desk.carla, case)
    page = await desk.get("/notifications")
    older = await desk.get(re.findall(r'href="([^"]+)" rel="next"', page)[0])
    assert (page.count("Ada replied"), older.count("Ada replied")) == (50, 2)
    await desk.say(desk.carla, case)
    await desk.post("/notifications/read", newest=re.findall(r'data-read-all="([^"]+)"', page)[0])
    assert (await desk.count(desk.emil), await desk.count(desk.zoe)) == (1, 53)


async def test_only_its_user_receives_the_live_event_of_a_notification(desk: Desk) -> None:
    hub = ChangeHub(Database(desk.env.pg.dsn(), SystemClock()), SystemClock())
    emil, zoe = hub.subscribe(desk.emil), hub.subscribe(desk.zoe)
    assert desk.zoe.user is not None
    hub.publish([RecordChange(NOTIFICATIONS, desk.zoe.user), RecordChange("queries", UUID(int=1))])
    assert ((await anext(emil))[0], (await anext(zoe))[0]) == ("queries", NOTIFICATIONS)


async def test_presence_and_read_marks_do_not_wait_for_the_stores(desk: Desk) -> None:
    case, pg = await desk.case(), desk.env.pg
    other_process = ChangeHub(Database(pg.dsn(), SystemClock()), SystemClock())
    await other_process.open()
    await pg.set(synchronous_standby_names="absent")
    try:
        async with asyncio.timeout(HANG_S):
            assert desk.emil.user is not None
            other_process.announce(CaseVisit(case, desk.emil.user, "Emil Ek", "page"), present=True)
            while other_process.others(case, desk.zoe) != [("Emil Ek", True)]:
                await desk.post(f"/records/queries/{case}/writing", writing="true")
                await next_poll(0.1)
            await desk.read(case)
        assert await pg.sql("SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'") == []
    finally:
        await pg.sql("ALTER SYSTEM RESET synchronous_standby_names")
        await pg.sql("SELECT pg_reload_conf()")
        await other_process.close()
    assert await desk.marks(desk.emil, case) == set()


async def test_concurrent_messages_bulk_changes_and_readers_do_not_deadlock(desk: Desk) -> None:
    ids = [await desk.case(assignee=desk.emil) for _ in range(3)]
    await desk.do(desk.emil, inbox.choose, dict.fromkeys(EVENT_TYPES, Channels(by_mail=True)))

    async def write(case: UUID) -> None:
        for _ in range(8):
            await desk.say(desk.carla, case)

    async def read(case: UUID) -> None:
        for _ in range(4):
            await desk.post(f"/records/queries/{case}/unread")
            await desk.read(case)

    async def change_all() -> None:
        for status in ("closed", "open") * 3:
            await desk.do(desk.zoe, batches.apply, QUERIES, [(id_, None) for id_ in ids], {"status": status})

    await asyncio.gather(*map(write, ids), *map(read, ids), change_all())
    assert (await desk.headlines(desk.emil)).count("Ada replied") == 24


async def test_cases_from_before_the_migration_are_read() -> None:
    case = uuid4()
    async with cluster(15) as pg:
        with psycopg.connect(pg.dsn()) as connection:
            migrate(connection, [each for each in crm_set() if each.number < 30])
        await pg.sql(f"INSERT INTO crm.queries (id, contact_id, subject) VALUES ('{case}', '{case}', 'Old')")
        await pg.sql(
            "INSERT INTO crm.interactions (id, contact_id, query_id, direction, body)"
            f" VALUES (gen_random_uuid(), '{case}', '{case}', 'in', 'Any news?')"
        )
        with psycopg.connect(pg.dsn()) as connection:
            migrate(connection)
        async with Database(pg.dsn(), SystemClock()) as database, database.read() as reader:
            assert await unread.marks(reader, EMPLOYEE, ["queries"], [case]) == unread.CaseMarks(
                replied=frozenset({case})
            )
