"""Clears the personal data of customers whom the application no longer has, also in the history and in sent notices.

Most applications erase a person by deleting the row, so the recycle bin is not enough. Unlike an erasure, this lets the
customer return, as an archived one may. A customer with an issue keeps the data, because that work exists only here.
"""
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

from typing import Final
from uuid import UUID

from threefold_crm.erasing.erasure import CLEARED_NAME
from threefold_crm.request_context import Connection, Tx

_ISSUES: Final = """
    SELECT contact_id, account_id FROM crm.queries UNION ALL SELECT contact_id, account_id FROM crm.requests
    UNION ALL SELECT contact_id, account_id FROM crm.interactions WHERE created_by IS NOT NULL"""
_IS_ERASED: Final = "k.contact_id IN (SELECT contact_id FROM crm.erasures)"
# An open incident needs the addresses of its notices, so that none is sent twice.
_IS_DUE: Final = f"""
    is_gone AND source_id IS NOT NULL
      AND NOT EXISTS (SELECT FROM ({_ISSUES}) i WHERE i.contact_id = k.contact_id)
      AND NOT EXISTS (
        SELECT FROM crm.outgoing_mail m JOIN crm.outreach_messages o ON o.id = m.outreach_id
        JOIN crm.incidents i ON i.id = o.incident_id WHERE m.contact_id = k.contact_id AND i.state = 'open')"""
_UNLINK: Final = "UPDATE crm.desk_customers k SET source_id = NULL, sent_hashes = NULL"
_MARK_DUE: Final = f"{_UNLINK} WHERE {_IS_DUE} RETURNING contact_id AS id"
_ERASED_WITH_ID: Final = f"source_id IS NOT NULL AND {_IS_ERASED}"
_ANY_DUE: Final = f"""
    SELECT FROM crm.desk_customers k WHERE {_IS_DUE} UNION SELECT FROM crm.desk_customers k WHERE {_ERASED_WITH_ID}"""
_OF_CONTACTS: Final = (
    f"""UPDATE crm.contacts SET full_name = '{CLEARED_NAME}', email = '', phone = '', other_phones = '{{}}', role = '',
        account_id = NULL, deleted_at = coalesce(deleted_at, now()) WHERE id = ANY(%s)""",
    """UPDATE crm.outgoing_mail SET to_address = contact_id || '@invalid.example', to_name = '', subject = '',
        body = '', error = CASE state WHEN 'cancelled' THEN error ELSE '' END WHERE contact_id = ANY(%s)""",
)
_NOTICES: Final = f"""
    UPDATE crm.interactions SET body = '{CLEARED_NAME}', account_id = NULL WHERE contact_id = ANY(%s) RETURNING id"""
_UNUSED_ACCOUNTS: Final = f"""
    UPDATE crm.accounts a SET name = '{CLEARED_NAME}', city = '', country = '', deleted_at = now()
    WHERE crm.is_fed(a.id) AND a.deleted_at IS NULL
      AND NOT EXISTS (SELECT FROM crm.contacts c WHERE c.account_id = a.id AND c.id NOT IN (
          SELECT contact_id FROM crm.erasures))
      AND NOT EXISTS (SELECT FROM crm.deals d WHERE d.account_id = a.id AND d.deleted_at IS NULL)
      AND NOT EXISTS (SELECT FROM crm.notes n WHERE n.account_id = a.id)
      AND NOT EXISTS (SELECT FROM ({_ISSUES}) i WHERE i.account_id = a.id)
    RETURNING id"""
_HISTORY: Final = "UPDATE crm.log SET changes = NULL, salt = NULL WHERE record_id = ANY(%s) AND salt IS NOT NULL"
_KEPT: Final = f"""
    SELECT count(*) FROM crm.desk_customers k
    WHERE is_gone AND NOT {_IS_ERASED} AND contact_id IN (SELECT contact_id FROM ({_ISSUES}) i)"""


async def is_due(connection: Connection) -> bool:
    """Return whether a customer's data has to be cleared although the feed is unchanged, as after an incident."""
    return bool((await connection.execute(_ANY_DUE)).rowcount)


async def clear_gone(tx: Tx) -> None:
    """Clear the customers who are due, and the unused accounts."""
    connection = tx.connection
    await connection.execute("SET LOCAL statement_timeout = '20min'; SET LOCAL jit = off")
    await connection.execute(f"{_UNLINK} WHERE {_ERASED_WITH_ID}")
    contacts = await _ids(tx, _MARK_DUE)
    for statement in _OF_CONTACTS:
        await connection.execute(statement, [contacts])
    notices = await _ids(tx, _NOTICES, contacts)
    accounts = await _ids(tx, _UNUSED_ACCOUNTS)
    await connection.execute(_HISTORY, [contacts + notices + accounts])


async def count_kept(connection: Connection) -> int:
    """Count the customers who are gone, and whose data stays because of their issues."""
    (row,) = await (await connection.execute(_KEPT)).fetchall()
    return int(row["count"])


async def _ids(tx: Tx, statement: str, *values: object) -> list[UUID]:
    return [row["id"] for row in await (await tx.connection.execute(statement.encode(), values)).fetchall()]
