"""Finds the person who is calling, by telephone number, name, company or issue, and their open issues.

Every statement reads a limited number of rows through an index. These functions check no permissions: the caller does,
and does not call them for customers.
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

from psycopg import sql

from threefold_crm.clocks import case_states
from threefold_crm.model import phone_numbers
from threefold_crm.model.record_types import CASES, RECORD_TYPES
from threefold_crm.request_context import Connection, Row
from threefold_crm.sql import matching, repository

_CANDIDATES: Final = 50
_MAX_WORDS: Final = 4  # of a text that is tried as a name together with a company
_SHOWN: Final = """
    SELECT c.id, c.full_name, c.phone, c.other_phones, c.email, c.do_not_contact, c.no_advertising, c.no_calls,
           a.name AS account
    FROM crm.contacts c LEFT JOIN crm.accounts a ON a.id = c.account_id AND a.deleted_at IS NULL
    WHERE c.id = ANY({ids}) AND c.deleted_at IS NULL
    ORDER BY {whole} DESC, starts_with(crm.plain(c.full_name), crm.plain({text})) DESC, c.updated_at DESC, c.id
    LIMIT {limit}"""
_NUMBERED: Final = """
    SELECT 'queries' AS kind, id, number, subject, contact_id FROM crm.queries WHERE number = %s AND deleted_at IS NULL
    UNION ALL
    SELECT 'requests', id, number, subject, contact_id FROM crm.requests WHERE number = %s AND deleted_at IS NULL"""
_OF_ACCOUNTS: Final = """
    SELECT c.id FROM unnest(%(accounts)s::uuid[]) account, LATERAL (
        SELECT id, full_name FROM crm.contacts WHERE account_id = account AND deleted_at IS NULL
        ORDER BY updated_at DESC, id DESC LIMIT 1000) c
    WHERE %(name)s = '' OR crm.words(c.full_name) @@ crm.asked_words(%(name)s) LIMIT %(limit)s"""
_OPEN: Final = """
    (SELECT {kind} AS kind, id, number, subject, status, priority, updated_at FROM {table}
     WHERE contact_id = %(contact)s AND deleted_at IS NULL AND status <> ALL({ended})
     ORDER BY updated_at DESC, id DESC LIMIT %(limit)s)"""


async def find(connection: Connection, text: str, limit: int) -> list[Row]:
    """The contacts that match: by the number of an ``issue``, by their own number or name, then by their company."""
    number = phone_numbers.is_number(text)
    own = await matching.ids(connection, RECORD_TYPES["contacts"], text, _CANDIDATES, words=not number)
    rows = await _shown(connection, own, text, limit)
    if len(rows) < limit and not number:
        colleagues = [id_ for id_ in await _by_company(connection, text, limit * 2) if id_ not in own]
        rows += await _shown(connection, colleagues, text, limit - len(rows))
    if issue := await numbered_issue(connection, text):
        customer = [{**row, "issue": issue} for row in await _shown(connection, [issue["contact_id"]], text, 1)]
        rows = customer + [row for row in rows if row["id"] != issue["contact_id"]]
    return rows[:limit]


async def numbered_issue(connection: Connection, text: str) -> Row | None:
    """The issue whose number a search text names."""
    number = matching.issue_number_in(text)
    return await (await connection.execute(_NUMBERED, [number, number])).fetchone() if number else None


async def _shown(connection: Connection, ids: list[UUID], text: str, limit: int) -> list[Row]:
    whole = matching.whole_number(RECORD_TYPES["contacts"], text)
    found = matching.filled(
        _SHOWN, ids=matching.parameter(ids), whole=whole, text=matching.parameter(text), limit=limit
    )
    return await (await connection.execute(found.text, found.params)).fetchall() if ids else []


async def _by_company(connection: Connection, text: str, limit: int) -> list[UUID]:
    """The text is a company, or a name before or after a company."""
    words = text.split()
    cuts = [(" ".join(words[:at]), " ".join(words[at:])) for at in range(1, len(words)) if len(words) <= _MAX_WORDS]
    for name, company in (("", text), *cuts, *((after, before) for before, after in cuts)):
        accounts = await matching.ids(connection, RECORD_TYPES["accounts"], company, _CANDIDATES)
        params = {"accounts": accounts, "name": name, "limit": limit}
        if accounts and (rows := await (await connection.execute(_OF_ACCOUNTS, params, prepare=False)).fetchall()):
            return [row["id"] for row in rows]
    return []


async def only_match(connection: Connection, name: str, phone: str) -> UUID | None:
    """The one contact with this whole number, and with this name if one is given. None for none or several."""
    rows = await find(connection, phone, _CANDIDATES) if phone_numbers.is_number(phone) else []
    typed = set(name.casefold().split())
    found = [
        row["id"]
        for row in rows
        if phone_numbers.belongs_to(phone, row) and typed <= set(row["full_name"].casefold().split())
    ]
    return found[0] if len(found) == 1 else None


async def open_cases(connection: Connection, contact: UUID, limit: int) -> list[Row]:
    """The contact's queries and requests that have not ended, the most recently changed first."""
    parts = [
        sql.SQL(_OPEN).format(kind=name, table=repository.table(name), ended=list(case_states.ENDED[name]))
        for name in CASES
    ]
    statement = sql.SQL("{} ORDER BY updated_at DESC, id LIMIT %(limit)s").format(sql.SQL(" UNION ALL ").join(parts))
    return await (await connection.execute(statement, {"contact": contact, "limit": limit})).fetchall()


async def account_named(connection: Connection, name: str) -> UUID | None:
    """The oldest account with this name, whatever its case, accents and punctuation."""
    query = (
        "SELECT id FROM crm.accounts WHERE crm.name_key(name) = crm.name_key(%s) AND crm.bare(name) = crm.bare(%s)"
        " AND deleted_at IS NULL ORDER BY id LIMIT 1"
    )
    row = await (await connection.execute(query, [name, name])).fetchone()
    return row["id"] if row else None


async def account_of(connection: Connection, contact: UUID) -> UUID | None:
    row = await (await connection.execute("SELECT account_id FROM crm.contacts WHERE id = %s", [contact])).fetchone()
    return row["account_id"] if row else None
