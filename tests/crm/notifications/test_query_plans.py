"""Marks of cases and notifications read far fewer pages than a check of each open case would."""

from __future__ import annotations

from typing import Final

import psycopg
import pytest

from tests.support.crm.database import Crm, crm
from tests.support.crm.statements import recorded, world
from threefold_crm.model.permissions import Actor, UserRole

_MAX_BUFFERS: Final = 8_000  # for one statement and 30,000 cases; checking each open case takes more than 15,000
_TARGETS: Final = (
    *(
        f"/queue?show={show}&only={only}"
        for show in ("all", "mine", "unassigned")
        for only in ("", "unread", "replied")
    ),
    *("/records/queries", "/board?kind=queries", "/notifications", "/notifications/bell"),
)
# A third of the cases is open. The user has read half of the cases, and every tenth is assigned to the user.
_FILL: Final = """
    SET session_replication_role = replica;
    INSERT INTO crm.contacts (id, full_name, email)
    SELECT lpad(to_hex(n), 32, '0')::uuid, 'N' || n, n || '@x.example' FROM generate_series(1, {contacts}) n;
    INSERT INTO crm.queries (id, subject, contact_id, status, assignee_id, resolution_due_at, updated_at)
    SELECT lpad(to_hex(n), 32, 'a')::uuid, 'Q' || n, lpad(to_hex(n % {contacts} + 1), 32, '0')::uuid,
           (ARRAY['open', 'closed', 'closed'])[n % 3 + 1],
           CASE n % 10 WHEN 0 THEN '{user}'::uuid WHEN 1 THEN NULL ELSE gen_random_uuid() END,
           now() + n * interval '1s', now() - n * interval '1s'
    FROM generate_series(268435456, 268435456 + {cases}) n;
    INSERT INTO crm.interactions (id, query_id, contact_id, direction, body)
    SELECT id, id, contact_id, (ARRAY['in', 'out'])[(hashtext(subject) & 1) + 1], 'Hello' FROM crm.queries;
    INSERT INTO crm.case_activity (case_id, kind, messages, replied, is_open, at)
    SELECT id, 'queries', 2, direction = 'in', status = 'open', q.updated_at
    FROM crm.queries q JOIN crm.interactions USING (id);
    INSERT INTO crm.case_reads SELECT id, '{user}', 2 FROM crm.queries WHERE hashtext(subject) & 2 = 0;
    INSERT INTO crm.notifications (id, user_id, event, record_kind, record_id, interaction_id, on_page, by_mail, at)
    SELECT id, coalesce(assignee_id, '{user}'), 'customer', 'queries', id, id, true, false, updated_at FROM crm.queries;
    ANALYZE
"""


async def _filled(env: Crm, contacts: int, cases: int) -> Actor:
    user = (await env.create("users", full_name="Emil", email="emil@example.com", role="employee"))["id"]
    async with await psycopg.AsyncConnection.connect(env.pg.dsn(), autocommit=True) as connection:
        await connection.execute(_FILL.format(contacts=contacts, cases=cases, user=user).encode())
    return Actor(UserRole.EMPLOYEE, user=user, name="Emil")


@pytest.mark.parametrize(
    ("contacts", "cases"),
    [pytest.param(1_000, 30_000, marks=pytest.mark.slow), pytest.param(1_000_000, 150_000, marks=pytest.mark.slow)],
)
@pytest.mark.asyncio
async def test_marks_and_notifications_read_few_pages(contacts: int, cases: int) -> None:
    async with crm() as env, world(env.database, await _filled(env, contacts, cases)) as pages:
        for target in _TARGETS:
            with recorded() as sent:
                await pages.ask("GET", target)
            mine = [one for one in sent if "crm.case_activity" in one.text or "crm.notifications" in one.text]
            assert mine, target
            async with env.database.read() as connection:
                for one in mine:
                    explain = b"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) " + one.text.encode()
                    plan = (await (await connection.execute(explain, one.params)).fetchall())[0]["QUERY PLAN"][0][
                        "Plan"
                    ]
                    buffers = plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]
                    assert buffers < _MAX_BUFFERS * cases / 30_000, (target, plan)
