"""The page of numbers and its export, against values that were computed by hand."""

from __future__ import annotations

import csv
import html
import io
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any
from uuid import UUID, uuid4

import pytest
import pytest_asyncio
from psycopg import sql

from tests.support.crm.database import Crm, crm
from tests.support.crm.statements import World, recorded, world
from threefold_crm.cases import numbers
from threefold_crm.cases.numbers import Figures
from threefold_crm.model.permissions import SYSTEM, Actor, UserRole

pytestmark = pytest.mark.asyncio(loop_scope="module")

ZONE = "Europe/Berlin"
WEEK = date(
    2025, 3, 24
)  # daylight saving time begins on its Sunday: it lasts from 23 March 23:00 to 30 March 22:00 UTC
ANN, FORMULA = UUID(int=11), UUID(int=12)
HOUR = 3600


@dataclass
class Desk:
    crm: Crm
    pages: World
    contact: UUID
    empty_page: str

    async def text(self, target: str) -> str:
        answer = await self.pages.ask("GET", target)
        assert answer.status == 200
        return answer.body.decode("utf-8-sig")

    async def case(self, kind: str, created: str, answered: str = "", ended: str = "", **values: Any) -> UUID:
        """Insert a case. Its times are ``month-day hour:minute`` of 2025 in UTC."""
        times = {"created_at": created, "first_responded_at": answered, "resolved_at": ended}
        row = {"id": uuid4(), "subject": "S", "contact_id": self.contact, **values}
        row |= {name: datetime.fromisoformat(f"2025-{text}Z") for name, text in times.items() if text}
        row |= {"kind": "repair"} if kind == "requests" else {}
        statement = sql.SQL("INSERT INTO {} ({}) VALUES ({})").format(
            sql.Identifier("crm", kind), sql.SQL(", ").join(map(sql.Identifier, row)), sql.SQL(", ").join(row.values())
        )
        async with self.crm.database.write(SYSTEM) as tx:
            await tx.connection.execute(statement)
        return UUID(str(row["id"]))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk() -> AsyncIterator[Desk]:
    async with crm() as env, world(env.database, Actor(UserRole.EMPLOYEE, user=ANN, name="Ann")) as pages:
        await env.create("users", id=ANN, full_name="Ann", email="ann@x.example", role="employee")
        await env.create("users", id=FORMULA, full_name='=SUM(1,"2")<b>', email="f@x.example", role="employee")
        await env.pg.sql(f"UPDATE crm.office SET zone = '{ZONE}'")
        made = Desk(env, pages, (await env.contact())["id"], (await pages.ask("GET", "/numbers")).body.decode())
        await _fill(made)
        yield made


async def _fill(desk: Desk) -> None:
    past, future = datetime(2025, 1, 1, tzinfo=UTC), datetime(2200, 1, 1, tzinfo=UTC)
    # The last minute of the week before; answered after 10 hours, solved after 48.
    await desk.case("queries", "03-23 22:59", "03-24 08:59", "03-25 22:59", status="closed", assignee_id=ANN)
    # The first minute of the week; answered after 1 hour, solved after 2.
    kept = await desk.case("queries", "03-23 23:00", "03-24 00:00", "03-24 01:00", status="answered", assignee_id=ANN)
    # Answered after 30 minutes, solved after 5 hours.
    await desk.case("requests", "03-26 10:00", "03-26 10:30", "03-26 15:00", status="done", assignee_id=FORMULA)
    # Answered after 3 hours, and never solved.
    await desk.case("requests", "03-27 10:00", "03-27 13:00", "03-27 14:00", status="cancelled", assignee_id=FORMULA)
    # The last minute of the week, and the first minute of the next one.
    await desk.case("queries", "03-30 21:59", first_response_due_at=past, resolution_due_at=future)
    await desk.case("requests", "03-30 22:00", status="assigned", assignee_id=ANN, resolution_due_at=past)
    await desk.case("queries", "04-01 10:00", "04-01 10:10", status="waiting", resolution_due_at=past)
    # These count nowhere.
    await desk.case("queries", "03-25 10:00", "03-25 10:01", "03-25 10:02", status="closed", merged_into_id=kept)
    await desk.case("requests", "03-25 10:00", "03-25 10:01", "03-25 10:02", status="done", deleted_at=past)
    await desk.case("queries", "03-25 10:00", deleted_at=past)


def _words(page: str, section: str) -> str:
    part = page.partition(f'id="{section}"')[2].partition(">")[2].partition("</section>")[0]
    return " ".join(html.unescape(re.sub(r"<[^>]+>", " ", part)).split())


async def test_weeks_begin_on_monday_in_the_time_zone_of_the_office(desk: Desk) -> None:
    async with desk.crm.database.read() as connection:
        weeks = await numbers.by_week(connection, date(2025, 3, 17), 4, ZONE)
    assert weeks == {
        date(2025, 3, 17): Figures(new=1),
        WEEK: Figures(new=4, answered=4, solved=3, answer_seconds=2 * HOUR, solve_seconds=5 * HOUR),
        date(2025, 3, 31): Figures(new=2, answered=1, answer_seconds=600),
        date(2025, 4, 7): Figures(),
    }


async def test_the_page_shows_the_week_of_any_day_in_total_and_by_person(desk: Desk) -> None:
    page = await desk.text("/numbers?week=2025-03-30")
    assert _words(page, "chosen-week") == (
        "24 Mar to 30 Mar 2025 New 4 issues Solved 3 issues "
        "Time to first answer 2 h median of 4 issues Time to solve 5 h median of 3 issues"
    )
    assert _words(page, "by-person").endswith(
        '=SUM(1,"2")<b> 2 1 1 h 45 min 5 h Ann 1 2 5 h 30 min 1 d 1 h Unassigned 1 0 \N{EN DASH} \N{EN DASH}'
    )
    assert "24 Mar to 30 Mar 2025 4 3 2 h 5 h" in _words(page, "by-week")


async def test_the_export_has_the_same_numbers_and_keeps_names_as_text(desk: Desk) -> None:
    weeks = list(csv.reader(io.StringIO(await desk.text(f"/numbers.csv?week={WEEK}"))))
    assert len(weeks) == 13
    assert ["2025-03-24", "4", "3", "4", "120", "300"] in weeks
    people = list(csv.reader(io.StringIO(await desk.text(f"/numbers.csv?week={WEEK}&by=person"))))
    assert [row[1:] for row in people if row[0] == str(WEEK)] == [
        ['\'=SUM(1,"2")<b>', "2", "1", "2", "105", "300"],
        ["Ann", "1", "2", "2", "330", "1500"],
        ["Unassigned", "1", "0", "0", "", ""],
    ]


async def test_each_number_of_waiting_cases_links_to_a_list_of_that_length(desk: Desk) -> None:
    section = (await desk.text("/numbers")).partition('id="open-now"')[2].partition("</section>")[0]
    links = re.findall(r'<a href="([^"]+)">(\d+) [\w ()]+<span class="hear">: ([^<]+)', section)
    counts: dict[str, list[int]] = {}
    for href, count, label in links:
        counts.setdefault(label, []).append(int(count))
        listed = await desk.text(html.unescape(href))
        assert "Invalid filter" not in listed
        assert listed.count('id="row-') == int(count), label
    assert counts == {
        "Waiting for us": [1, 1],
        "Unassigned": [1, 0],
        "No answer yet": [1, 1],
        "First answer overdue": [1, 0],
        "Resolution overdue": [0, 1],
        "Waiting for the customer": [1, 0],
    }


async def test_a_new_crm_explains_why_it_has_no_numbers(desk: Desk) -> None:
    assert "The numbers appear with the first issue." in desk.empty_page


@pytest.mark.parametrize("week", ["", "x", "1970-01-01", "8999-12-31", "2025-02-30"])
async def test_any_week_in_the_address_gives_a_page(desk: Desk, week: str) -> None:
    assert "Waiting now" in await desk.text(f"/numbers?week={week}")
    assert "Week from" in await desk.text(f"/numbers.csv?week={week}")


async def test_the_weeks_are_read_from_their_indexes_only(desk: Desk) -> None:
    await desk.crm.pg.sql("VACUUM ANALYZE crm.queries, crm.requests")
    async with desk.crm.database.read() as connection:
        with recorded() as sent:
            await numbers.by_person(connection, WEEK, 12, ZONE)
        async with connection.transaction():
            await connection.execute("SET LOCAL enable_seqscan = off")
            cursor = await connection.execute(b"EXPLAIN " + sent[0].text.encode(), sent[0].params)
            plan = "\n".join(row["QUERY PLAN"] for row in await cursor.fetchall())
    assert plan.count("Index Only Scan") == 6, plan
