"""A small sample company for a first look at the CRM, with dates up to the current time.

It consists of the data of generator.py, plus users, teams, service levels, running clocks, deals, tasks and tags, and a
plan. It can be loaded only into an empty CRM, in one transaction.

The plan for the day of a disaster is complete and approved, and has three locked extra seats. Its ids are hashes of the
seed. It takes no random numbers, so it does not change the seed's other rows.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from itertools import count
from typing import Any, Final, LiteralString
from uuid import UUID

import psycopg
from psycopg import sql

from threefold.kernel.errors import Refused
from threefold_crm.clocks import case_states
from threefold_crm.clocks.policies import DEFAULTS
from threefold_crm.model.record_types import STAGES
from threefold_crm.model.uuid7 import uuid7
from threefold_crm.readiness.plan import starter
from threefold_crm.readiness.plan.part_types import (
    AGREEMENTS,
    BOARD,
    PARTS,
    PRIORITIES,
    SCENARIOS,
    SCRIPTS,
    STEPS,
    PlanPart,
)
from threefold_crm.readiness.plan.plan_contents import Plan, values_of
from threefold_crm.readiness.plan.plan_rows import insert_statement
from threefold_crm.readiness.plan.plan_versions import next_version
from threefold_crm.readiness.plan.seats import MAILED_EVENTS, NO_MAIL, TABLE, login_of
from threefold_crm.sample.generator import SampleSizes, SampleTable, load

SMALL: Final = SampleSizes(accounts=120, contacts=400, products=40, queries=420, requests=280, interactions=1_500)
ADMINISTRATOR: Final = ("Ada Okafor", "ada@threefold.example")
_EMPLOYEES: Final = (
    ("Bilal Siddiqui", "bilal@threefold.example", "Support"),
    ("Carla Moreno", "carla@threefold.example", "Support"),
    ("Dilnoza Karimova", "dilnoza@threefold.example", "Field service"),
    ("Emil Lindqvist", "emil@threefold.example", "Sales"),
)
_TEAMS: Final = ("Support", "Field service", "Sales")
_TAGS: Final = (("key account", "violet"), ("renewal", "blue"), ("at risk", "red"), ("partner", "green"))
_TASKS: Final = ("Call back about the offer", "Send the contract", "Ask for a reference", "Check the delivery date")
_TEAM_OF: Final = {"queries": "Support", "requests": "Field service"}
_ENDED: Final = frozenset({*case_states.ENDED["queries"], *case_states.ENDED["requests"]})
_CLOCK: Final[tuple[LiteralString, ...]] = (
    *("first_response_due_at", "first_responded_at", "resolution_due_at", "resolved_at", "paused_at"),
    *("assignee_id", "team_id"),
)

# The telephone numbers are reserved for films by the German regulator, and belong to no subscriber.
_BOARD: Final = (
    ("Ada Okafor", starter.LEAD, "+49 30 23125 101", "+49 171 39200 01", "Emil Lindqvist", "+49 30 23125 105"),
    ("Dilnoza Karimova", starter.IT, "+49 30 23125 104", "+49 171 39200 04", "Jonas Weber", "+49 30 23125 106"),
    ("Bilal Siddiqui", starter.SERVICE, "+49 30 23125 102", "", "Carla Moreno", "+49 30 23125 103"),
    ("Emil Lindqvist", starter.COMMUNICATIONS, "+49 30 23125 105", "", "Ada Okafor", "+49 30 23125 101"),
)
_PRIORITIES: Final = (
    ("Telephone", starter.SERVICE, 600, None, False, "Calls go to the second site."),
    ("CRM and its database", starter.IT, 900, 0, True, "No save may be lost."),
    ("Customer e-mail", starter.IT, 3_600, 0, False, ""),
    ("Orders and deliveries", starter.SERVICE, 4 * 3_600, 3_600, False, ""),
)
# The second value is the number of days until the agreement ends.
_AGREEMENTS: Final = (
    (
        *("Harbour Contact Services", 400, "Three agents take our calls within two hours, for up to ten days."),
        *("Nora Jansen", "+49 40 66969 200", "duty@harbour.example", 3),
    ),
    (
        *("Mainfeld Data Centre", 240, "Runs our second site. An engineer is on site within one hour, day and night."),
        *("Operations desk", "+49 69 90009 300", "operations@mainfeld.example", 0),
    ),
)


@dataclass(frozen=True, slots=True)
class SampleCompany:
    """The loaded company. ``customer``: a contact with several cases.

    The administrator and the customer have no access until they are invited.
    """

    rows: dict[str, int]
    administrator: str
    administrator_email: str
    customer: UUID


def load_company(connection: psycopg.Connection[Any], seed: int, now: datetime) -> SampleCompany:
    """Load the sample company. Raises Refused if the CRM already has accounts."""
    with connection.transaction(), connection.cursor() as cursor:
        if cursor.execute("SELECT 1 FROM crm.accounts LIMIT 1").fetchone():
            raise Refused("this CRM is not empty", hint="load the sample company into a new CRM")
        made = _TeamData(cursor, seed, now)
        rows = load(connection, seed, SMALL, now, made.adjust)
        rows |= {"teams": made.teams(), "users": made.users(), "policies": made.policies()}
        rows |= {"deals": made.deals(), "tasks": made.tasks(), "taggings": made.tags()}
        rows["users"] += load_plan(cursor, seed, now, ADMINISTRATOR)
        return SampleCompany(rows, *ADMINISTRATOR, made.customer())


class _TeamData:
    """Generates the data of the team: users, service levels, deals, tasks and tags."""

    def __init__(self, cursor: psycopg.Cursor[Any], seed: int, now: datetime) -> None:
        self._cursor = cursor
        self._chance = random.Random(seed)
        self._now = now
        self._teams = {name: self._key() for name in _TEAMS}
        self._people = [(self._key(), team) for _, _, team in _EMPLOYEES]
        self._cases: dict[UUID, tuple[datetime, datetime]] = {}  # when each case was created and last updated

    def adjust(self, table: SampleTable) -> SampleTable:
        """Adjust the rows of generator.py: open cases are recent, most have an assignee, and a few are overdue.

        Interactions get a time between the creation and the last update of their case.
        """
        made = [dict(zip(table.columns, row, strict=True)) for row in table.rows]
        if table.name in _TEAM_OF:
            made = [case | self._clock(case, _TEAM_OF[table.name]) for case in made]
            self._cases |= {case["id"]: (case["created_at"], case["updated_at"]) for case in made}
        elif table.name == "interactions":
            for message in made:
                began, until = self._cases[message["query_id"] or message["request_id"]]
                message["created_at"] = message["updated_at"] = began + (until - began) * self._chance.random()
        columns = (*table.columns, *(name for name in _CLOCK if table.name in _TEAM_OF))
        return SampleTable(table.name, columns, [tuple(row[name] for name in columns) for row in made])

    def teams(self) -> int:
        return self._insert("teams", "id, name", [(key, name) for name, key in self._teams.items()])

    def users(self) -> int:
        rows: list[tuple[Any, ...]] = [(self._key(), *ADMINISTRATOR, "administrator", None)]
        for (key, team), (name, email, _) in zip(self._people, _EMPLOYEES, strict=True):
            rows.append((key, name, email, "employee", self._teams[team]))
        return self._insert("users", "id, full_name, email, role, team_id", rows)

    def policies(self) -> int:
        rows = [
            (
                self._key(),
                f"{kind.capitalize()}, priority {priority}",
                kind,
                priority,
                first,
                whole,
                self._teams["Support"],
            )
            for kind in ("queries", "requests")
            for priority, (first, whole) in DEFAULTS.items()
        ]
        columns = "id, name, record_kind, priority, first_response_minutes, resolution_minutes, escalate_to_id"
        return self._insert("policies", columns, rows)

    def _clock(self, case: Mapping[str, Any], team: str) -> dict[str, Any]:
        first, whole = (timedelta(minutes=minutes) for minutes in DEFAULTS[case["priority"]])
        status, ended = case["status"], case["status"] in _ENDED
        created, updated = case["created_at"], case["updated_at"]
        if not ended:
            age = (first if status == "new" else whole) * (self._chance.random() ** 0.8 * 1.15)
            created, updated = self._now - age, self._now - age / 3
        else:  # most cases were solved in time
            created = max(created, updated - whole * (0.1 + self._chance.random()))
        staff = [key for key, of in self._people if of == team]
        return {
            "created_at": created,
            "updated_at": updated,
            "first_response_due_at": created + first,
            "first_responded_at": None
            if status == "new"
            else created + min(first, updated - created) * self._chance.random(),
            "resolution_due_at": created + whole,
            "resolved_at": updated if ended else None,
            "paused_at": updated if status == "waiting" else None,
            "assignee_id": None if status == "new" else self._chance.choice(staff),
            "team_id": self._teams[team],
        }

    def deals(self) -> int:
        accounts = self._ids("SELECT id, name FROM crm.accounts ORDER BY id LIMIT 60")
        sales = [key for key, team in self._people if team == "Sales"]
        rows = []
        for id_, name in self._chance.sample(accounts, 36):
            stage = self._chance.choice(STAGES)
            value = int(self._chance.lognormvariate(13.5, 0.9)) // 10_000 * 10_000
            what = f"{name}: {self._chance.choice(('renewal', 'new branch', 'upgrade', 'pilot'))}"
            rows.append((self._key(), what, id_, stage, value, self._day(stage), self._chance.choice(sales)))
        return self._insert("deals", "id, name, account_id, stage, value_cents, close_on, owner_id", rows)

    def _day(self, stage: str) -> date:
        days = self._chance.randrange(3, 120)
        return (self._now + timedelta(days=-days if stage in {"won", "lost"} else days)).date()

    def tasks(self) -> int:
        accounts = self._ids("SELECT id, name FROM crm.accounts ORDER BY id LIMIT 60")
        rows = []
        for id_, _ in self._chance.sample(accounts, 18):
            due = self._now + timedelta(hours=self._chance.randrange(-20, 200))
            who = self._chance.choice(self._people)[0]
            rows.append((self._key(), self._chance.choice(_TASKS), due, who, "accounts", id_))
        return self._insert("tasks", "id, subject, due_at, assignee_id, record_kind, record_id", rows)

    def tags(self) -> int:
        tags = [(self._key(), name, colour) for name, colour in _TAGS]
        self._insert("tags", "id, name, colour", tags)
        accounts = self._ids("SELECT id, name FROM crm.accounts ORDER BY id LIMIT 60")
        rows = [(self._key(), self._chance.choice(tags)[0], "accounts", id_) for id_, _ in accounts[:30]]
        return self._insert("taggings", "id, tag_id, record_kind, record_id", rows)

    def customer(self) -> UUID:
        """The contact with the most queries, including an open one."""
        self._cursor.execute(
            "SELECT contact_id FROM crm.queries GROUP BY contact_id"
            " HAVING bool_or(status IN ('new', 'open', 'waiting')) ORDER BY count(*) DESC, contact_id LIMIT 1"
        )
        row = self._cursor.fetchone()
        if row is None:
            raise Refused("this seed creates no customer with an open issue", hint="use another seed")
        return UUID(str(row[0]))

    def _ids(self, query: str) -> list[tuple[UUID, str]]:
        return list(self._cursor.execute(query.encode()).fetchall())

    def _insert(self, table: str, columns: str, rows: list[tuple[Any, ...]]) -> int:
        places = ", ".join(["%s"] * len(rows[0]))
        statement = f"INSERT INTO crm.{table} ({columns}) VALUES ({places})"  # noqa: S608 - words of this file
        self._cursor.executemany(statement.encode(), rows)
        return len(rows)

    def _key(self) -> UUID:
        return uuid7(int(self._now.timestamp() * 1000), self._chance.getrandbits(74))


def load_plan(cursor: psycopg.Cursor[Any], seed: int, now: datetime, administrator: tuple[str, str]) -> int:
    """Load the plan, unless the CRM has one. Returns the number of new users. ``administrator``: name and address."""
    tables = (sql.SQL("SELECT 1 FROM {}").format(sql.Identifier("crm", part.table)) for part in PARTS.values())
    if cursor.execute(sql.SQL(" UNION ALL ").join(tables)).fetchone():
        return 0
    writer = _Writer(cursor, seed, now)
    name, email = administrator
    domain = email.partition("@")[2]
    members = ((*row[:4], f"{row[0].split()[0].lower()}@{domain}", *row[4:]) for row in _BOARD)
    ends = ((partner, now.date() + timedelta(days=days), *rest) for partner, days, *rest in _AGREEMENTS)
    drafts = writer.entries(SCRIPTS, [each for key in SCENARIOS for each in starter.scripts_of(key)])
    plan = Plan(
        now.date(),
        board=writer.entries(BOARD, _named(BOARD, members)),
        priorities=writer.entries(PRIORITIES, _named(PRIORITIES, _PRIORITIES)),
        steps=writer.entries(STEPS, [step for key in SCENARIOS for step in starter.steps_of(key)]),
        agreements=writer.entries(AGREEMENTS, _named(AGREEMENTS, ends)),
        drafts=drafts,
        scripts=[script | {"version": 1} for script in drafts],
    )
    for script in drafts:
        approval = {"script_id": script["id"], "number": 1, "approved_by": name, "created_at": now}
        writer.insert("plan_script_versions", values_of(SCRIPTS, script) | approval)
    writer.insert("plan_versions", next_version(plan, name, now, "First version"))
    return writer.seats(plan.agreements[0])


def _named(part: PlanPart, rows: Iterable[Sequence[Any]]) -> list[dict[str, Any]]:
    return [dict(zip((field.name for field in part.fields), row, strict=True)) for row in rows]


class _Writer:
    def __init__(self, cursor: psycopg.Cursor[Any], seed: int, now: datetime) -> None:
        self._cursor = cursor
        self._hashes = (hashlib.sha256(f"plan {seed} {number}".encode()).digest() for number in count())
        self._milliseconds = int(now.timestamp() * 1000)

    def entries(self, part: PlanPart, rows: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
        return [
            self.insert(part.table, {**row, "position": position} if part.ordered else row)
            for position, row in enumerate(rows, 1)
        ]

    def seats(self, agreement: Mapping[str, Any]) -> int:
        seats: int = agreement["seats"]
        for number in range(1, seats + 1):
            user = self._key()
            name, email = login_of(number, user)
            self.insert("users", {"id": user, "full_name": name, "email": email, "role": "employee", "active": False})
            self._cursor.execute(NO_MAIL, [MAILED_EVENTS, user])
            self.insert(TABLE, {"agreement_id": agreement["id"], "number": number, "user_id": user})
        return seats

    def insert(self, table: str, values: Mapping[str, Any]) -> dict[str, Any]:
        row = {"id": self._key(), **values}
        self._cursor.execute(insert_statement(table, row), row)
        return row

    def _key(self) -> UUID:
        return uuid7(self._milliseconds, int.from_bytes(next(self._hashes)[:9]))
