"""The sample company's plan for the day of a disaster: complete, approved, and with three locked extra seats.

Its ids are hashes of the seed. It takes no random numbers, so it does not change the seed's other rows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import count
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import sql

from threefold_crm.model.uuid7 import uuid7
from threefold_crm.readiness.plan import logins, starter
from threefold_crm.readiness.plan.contents import Plan, values_of
from threefold_crm.readiness.plan.parts import AGREEMENTS, BOARD, PARTS, PRIORITIES, SCRIPTS, STEPS, Part
from threefold_crm.readiness.plan.scenarios import SCENARIOS
from threefold_crm.readiness.plan.tables import insert_statement
from threefold_crm.readiness.plan.versions import next_version

# The telephone numbers are reserved for films by the German regulator, and belong to no subscriber.
_BOARD: Final = (
    ("Ada Okafor", starter.LEAD, "+49 30 23125 101", "+49 171 39200 01", "Emil Lindqvist", "+49 30 23125 105"),
    ("Dilnoza Karimova", starter.IT, "+49 30 23125 104", "+49 171 39200 04", "Jonas Weber", "+49 30 23125 106"),
    ("Bilal Siddiqui", starter.SERVICE, "+49 30 23125 102", "", "Carla Moreno", "+49 30 23125 103"),
    ("Emil Lindqvist", starter.COMMUNICATIONS, "+49 30 23125 105", "", "Ada Okafor", "+49 30 23125 101"),
)
_PRIORITIES: Final = (
    ("Telephone", starter.SERVICE, 600, None, False, "Calls go to the second site."),
    ("CRM and its database", starter.IT, 900, 0, True, "No confirmed change may be lost."),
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


def _named(part: Part, rows: Iterable[Sequence[Any]]) -> list[dict[str, Any]]:
    return [dict(zip((field.name for field in part.fields), row, strict=True)) for row in rows]


class _Writer:
    def __init__(self, cursor: psycopg.Cursor[Any], seed: int, now: datetime) -> None:
        self._cursor = cursor
        self._hashes = (hashlib.sha256(f"plan {seed} {number}".encode()).digest() for number in count())
        self._milliseconds = int(now.timestamp() * 1000)

    def entries(self, part: Part, rows: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
        return [
            self.insert(part.table, {**row, "position": position} if part.ordered else row)
            for position, row in enumerate(rows, 1)
        ]

    def seats(self, agreement: Mapping[str, Any]) -> int:
        seats: int = agreement["seats"]
        for number in range(1, seats + 1):
            user = self._key()
            name, email = logins.login_of(number, user)
            self.insert("users", {"id": user, "full_name": name, "email": email, "role": "employee", "active": False})
            self._cursor.execute(logins.NO_MAIL, [logins.MAILED_EVENTS, user])
            self.insert(logins.TABLE, {"agreement_id": agreement["id"], "number": number, "user_id": user})
        return seats

    def insert(self, table: str, values: Mapping[str, Any]) -> dict[str, Any]:
        row = {"id": self._key(), **values}
        self._cursor.execute(insert_statement(table, row), row)
        return row

    def _key(self) -> UUID:
        return uuid7(self._milliseconds, int.from_bytes(next(self._hashes)[:9]))
