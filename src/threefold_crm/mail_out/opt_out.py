"""Opting out of outreach, by the link in an e-mail or by a reply.

The token of the link is the id of the e-mail and 128 random bits. It is stored only in the e-mail's ``link``.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from typing import Final
from uuid import UUID

from threefold.kernel.errors import Unavailable
from threefold_crm.mail_out import outreach_mail
from threefold_crm.model import opt_outs
from threefold_crm.model.actor import SYSTEM
from threefold_crm.request_context import Change, Connection, Row, Tx
from threefold_crm.sql.database import Database

PATH: Final = "/unsubscribe/"
REASON: Final = "opted out by e-mail"  # for the data log
TOKEN: Final = re.compile(r"[0-9a-f]{64}")


def new_link(mail: UUID) -> str:
    return f"{PATH}{mail.hex}{secrets.token_hex(16)}"


async def mail_of(connection: Connection, token: str) -> Row | None:
    """The ``contact_id`` and ``to_address`` of the e-mail with this token."""
    if not TOKEN.fullmatch(token):
        return None
    cursor = await connection.execute(
        "SELECT contact_id, to_address, link FROM crm.outgoing_mail WHERE id = %s AND outreach_id IS NOT NULL",
        [UUID(token[:32])],
    )
    row = await cursor.fetchone()
    return row if row and secrets.compare_digest(row["link"], PATH + token) else None


async def by_link(database: Database, allowed: Callable[[], bool], token: str) -> bool:
    """Save the opt-out. False: the token is unknown. Raises Unavailable, also if no changes are ``allowed``."""
    async with database.read() as connection:
        mail = await mail_of(connection, token)
    if mail is None:
        return False
    if not allowed():
        raise Unavailable("the CRM is read-only")
    async with database.write(SYSTEM, REASON) as tx:
        await record(tx, mail)
    return True


async def record(tx: Tx, mail: Row) -> None:
    """Set Do not contact for the recipient of an e-mail, and for every contact with the address that it went to.

    That includes contacts that were merged into the recipient, so the opt-out stays if the merge is undone. The
    customer becomes the source also of an opt-out that is already set, so that no undo removes it.
    """
    person = await outreach_mail.lock_person(tx, mail["contact_id"])
    values = {"person": person["id"], "contact": mail["contact_id"], "address": mail["to_address"]}
    cursor = await tx.connection.execute(_OPT_OUT, values | {"source": opt_outs.CUSTOMER})
    tx.changed.update(Change("contacts", row["id"], row["id"]) for row in await cursor.fetchall())


_OPT_OUT: Final = """
    WITH RECURSIVE merged (id) AS (
        SELECT %(person)s::uuid
        UNION SELECT dropped_id FROM merged JOIN crm.merges ON kept_id = merged.id WHERE undone_at IS NULL)
    UPDATE crm.contacts SET do_not_contact = true, do_not_contact_source = %(source)s
    WHERE coalesce(do_not_contact_source, '') NOT IN (%(source)s, 'erasure') AND (
      id IN (%(person)s, %(contact)s) OR lower(email) = lower(%(address)s) AND (
        id = ANY(ARRAY(TABLE merged)) OR deleted_at IS NULL AND crm.email_key(email) = crm.email_key(%(address)s)))
    RETURNING id
"""
