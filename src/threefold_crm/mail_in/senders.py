"""Finds the contact or the employee that has an address, and keeps the contacts that wait for confirmation.

A sender who is in the recycle bin gets no second contact. The message is set aside. Only an employee restores the
contact, because a sender's address can be forged.
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

from threefold_crm.mail_out import case_cc
from threefold_crm.mail_out.compose import spellings
from threefold_crm.model import permissions
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import related
from threefold_crm.records import service as records
from threefold_crm.request_context import Connection, Row, Tx

TAG: Final = "To be confirmed"
_UNKNOWN: Final = "Unknown sender"

_CONTACTS: Final = """
    SELECT id FROM crm.contacts
    WHERE crm.email_key(email) = crm.email_key(%(address)s) AND lower(email) = %(address)s AND deleted_at IS NULL
    ORDER BY id LIMIT 100 FOR KEY SHARE
"""
_CONTACTS_BY_OTHER_ADDRESS: Final = f"{case_cc.BY_OTHER_ADDRESS} ORDER BY id FOR KEY SHARE"
_EMPLOYEE: Final = """
    SELECT full_name FROM crm.users WHERE lower(email) = %s AND role <> 'customer' AND active AND deleted_at IS NULL
"""
_STAFF_DOMAINS: Final = """
    SELECT DISTINCT lower(split_part(email, '@', 2)) AS domain FROM crm.users
    WHERE role <> 'customer' AND active AND deleted_at IS NULL
"""
_LOGIN: Final = "SELECT FROM crm.users WHERE contact_id = ANY(%s) AND deleted_at IS NULL"
_TAGGINGS: Final = """
    FROM crm.tags t JOIN crm.taggings g ON g.tag_id = t.id JOIN crm.contacts c ON c.id = g.record_id
    WHERE lower(t.name) = lower(%(tag)s) AND t.deleted_at IS NULL AND g.deleted_at IS NULL AND c.deleted_at IS NULL
      AND NOT EXISTS (SELECT FROM crm.erasures e WHERE e.contact_id = c.id)
"""

DELETED_SENDER: Final = "The customer was in the recycle bin when this message arrived. Filing it restores the contact."

# A contact that was merged into another one counts as deleted too, but must not be restored.
_DELETED: Final = f"""
    {case_cc.WITH_OTHER_ADDRESS}
    SELECT id FROM crm.contacts c
    WHERE deleted_at IS NOT NULL AND (lower(email) = ANY(%(spellings)s) OR id = ANY(ARRAY(TABLE found)))
      AND NOT EXISTS (SELECT FROM crm.merges WHERE dropped_id = c.id AND undone_at IS NULL)
      AND NOT EXISTS (SELECT FROM crm.erasures WHERE contact_id = c.id)
    ORDER BY deleted_at DESC, id LIMIT 1 FOR KEY SHARE OF c
"""  # noqa: S608 - constants


async def contacts_of(tx: Tx, address: str) -> list[UUID]:
    """The contacts with this address, oldest first. They are locked against a merge and an erasure."""
    if not address:
        return []
    for spelling in spellings(address):
        if rows := await (await tx.connection.execute(_CONTACTS, {"address": spelling})).fetchall():
            return [row["id"] for row in rows]
    cursor = await tx.connection.execute(_CONTACTS_BY_OTHER_ADDRESS, {"spellings": spellings(address)})
    return [row["id"] for row in await cursor.fetchall()]


async def employee_name(connection: Connection, address: str) -> str:
    """The name of the active employee with this address; empty if there is none."""
    row = await (await connection.execute(_EMPLOYEE, [address])).fetchone()
    return row["full_name"] if row else ""


async def staff_domains(connection: Connection) -> list[str]:
    """The domains of the active employees' addresses."""
    return [row["domain"] for row in await (await connection.execute(_STAFF_DOMAINS)).fetchall()]


async def has_login(connection: Connection, contacts: list[UUID]) -> bool:
    """Whether one of these contacts is a user of the portal."""
    return (await connection.execute(_LOGIN, [contacts])).rowcount > 0


async def create_unconfirmed(tx: Tx, address: str, name: str, phone: str = "") -> UUID:
    values = {"full_name": name or address or _UNKNOWN, "email": address, "phone": phone}
    contact: UUID = (await records.make(tx, RECORD_TYPES["contacts"], values))["id"]
    tag = await related.find_tag(tx.connection, TAG)
    tag = tag or (await records.make(tx, RECORD_TYPES["tags"], {"name": TAG}))["id"]
    await records.make(tx, RECORD_TYPES["taggings"], {"tag_id": tag, "record_kind": "contacts", "record_id": contact})
    return contact


async def unconfirmed(connection: Connection, limit: int) -> list[Row]:
    """The newest contacts with the tag. ``total``: the number of all of them."""
    cursor = await connection.execute(
        f"SELECT c.id, c.full_name, c.email, c.created_at, count(*) OVER () AS total {_TAGGINGS}"
        " ORDER BY c.id DESC LIMIT %(limit)s",
        {"tag": TAG, "limit": limit},
    )
    return await cursor.fetchall()


async def is_confirmed(connection: Connection, contact: UUID) -> bool:
    return not (await connection.execute(f"SELECT {_TAGGINGS} AND c.id = %(id)s", {"tag": TAG, "id": contact})).rowcount


async def confirm(tx: Tx, contact: UUID) -> None:
    """Remove the tag from a contact. It is no error if a colleague has already removed it."""
    permissions.check(tx.actor, permissions.Permission.CHANGE, "contacts")
    cursor = await tx.connection.execute(f"SELECT g.id {_TAGGINGS} AND c.id = %(id)s", {"tag": TAG, "id": contact})
    for row in await cursor.fetchall():
        await records.delete(tx, RECORD_TYPES["taggings"], row["id"], None)


async def deleted_contact_of(tx: Tx, address: str) -> UUID | None:
    """Find the deleted contact with this address. None if another contact or an employee has the address."""
    if not address or await contacts_of(tx, address) or await employee_name(tx.connection, address):
        return None
    row = await (await tx.connection.execute(_DELETED, {"spellings": spellings(address)})).fetchone()
    return row["id"] if row else None


async def restore_contact(tx: Tx, address: str) -> None:
    """Restore the deleted contact with this address, if there is one."""
    if contact := await deleted_contact_of(tx, address):
        await records.restore(tx, RECORD_TYPES["contacts"], contact)
