"""The rules of the queue for outreach: e-mail that tells many customers about an incident.

All claims of outreach take one lock. Under it, `refusal` sees every earlier claim, so an address and a person get a
message once, also after a merge and with several senders.

The limit: a claim needs fewer than ``per_minute`` attempts that are in progress or ended within the last minute. An
e-mail reaches the mail server between its claim and the end of its attempt. So of the e-mails that arrive in any one
minute, the last claim has counted all others.

A customer opts out by the link in an e-mail, or by a reply. The token of the link is the id of the e-mail and 128
random bits. It is stored only in the e-mail's ``link``.
"""
# ruff: noqa: S608 - statements are built from constants of this file

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from typing import Final
from uuid import UUID

from threefold.kernel.errors import Unavailable
from threefold_crm.mail_out import attempts
from threefold_crm.model import opt_outs
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.request_context import Connection, RecordChange, Row, Tx
from threefold_crm.sql.crm_database import Database

_LOCK_KEY: Final = 0x7EF042  # arbitrary; unique among the advisory locks of this database

OPT_OUT_PATH: Final = "/unsubscribe/"
OPT_OUT_REASON: Final = "opted out by e-mail"  # for the data log
OPT_OUT_TOKEN: Final = re.compile(r"[0-9a-f]{64}")


async def lock(tx: Tx) -> None:
    """Wait for the claim in progress, and hold back further claims until the commit."""
    await tx.connection.execute("SELECT pg_advisory_xact_lock(%s)", [_LOCK_KEY])


async def person_of(connection: Connection, contact: UUID) -> Row:
    """The contact, or the one that it was merged into. ``left_out``: why it must get no outreach, or empty."""
    row = await (await connection.execute(_PERSON, {"contact": contact})).fetchone()
    return row or {"id": contact, "email": "", "full_name": "", "left_out": attempts.DELETED}


async def lock_person(tx: Tx, contact: UUID) -> Row:
    """Return the contact as `person_of` does, and lock it against an erasure and a merge."""
    locked = None
    while (person := await person_of(tx.connection, contact))["id"] != locked:
        locked = person["id"]
        await tx.connection.execute("SELECT FROM crm.contacts WHERE id = %s FOR KEY SHARE", [locked])
    return person


async def refusal(connection: Connection, message: UUID, person: Row, mail: UUID | None = None) -> str:
    """Why the person must not get the message now; empty if they may. ``mail``: the e-mail in question, if queued."""
    if person["left_out"]:
        return str(person["left_out"])
    values = {"message": message, "person": person["id"], "address": person["email"], "mail": mail}
    return str((await (await connection.execute(_REFUSAL, values)).fetchall())[0]["reason"])


async def may_go(tx: Tx, mail: UUID) -> bool:
    """Whether the message is not paused and its limit has room. If not, the lease of the e-mail ends. Needs `lock`."""
    cursor = await tx.connection.execute(
        f"UPDATE crm.outgoing_mail m SET due_at = now() WHERE id = %s AND state = 'waiting' AND NOT ({MAY_GO})", [mail]
    )
    return not cursor.rowcount


async def count_attempt(tx: Tx, mail: UUID) -> None:
    await tx.connection.execute(_COUNT_ATTEMPT, {"mail": mail})


async def end_attempt(tx: Tx, mail: UUID) -> None:
    await tx.connection.execute("UPDATE crm.outreach_attempts SET at = clock_timestamp() WHERE mail_id = %s", [mail])


async def record_sent(tx: Tx, mail: UUID) -> None:
    """Add an e-mail that the mail server took to the contact's history, once. Other purposes are ignored."""
    row = await (await tx.connection.execute(_CONTACT_OF_MAIL, [mail])).fetchone()
    if row is not None:
        person = await lock_person(tx, row["contact_id"])
        if (await tx.connection.execute(_HISTORY, {"mail": mail, "person": person["id"]})).rowcount:
            tx.changed.add(RecordChange("interactions", mail, person["id"]))
        await end_attempt(tx, mail)


# The contact ``o`` was merged into one that has no opt-out: the merge, or a later change, has ended its opt-out.
_OPT_OUT_ENDED: Final = """EXISTS (
    WITH RECURSIVE kept (id) AS (
        SELECT o.id UNION
        SELECT (SELECT kept_id FROM crm.merges WHERE dropped_id = kept.id AND undone_at IS NULL LIMIT 1) FROM kept)
    SELECT FROM kept WHERE NOT (SELECT k.do_not_contact FROM crm.contacts k WHERE k.id = kept.id))"""
# Of a customer who is gone, an emergency desk keeps only the hash of the address (emergency_desk/clearing.py).
_OPTED_OUT_AND_GONE: Final = """EXISTS (SELECT FROM crm.desk_customers WHERE is_gone) AND NOT crm.is_fed(c.id)
    AND crm.desk_hash(lower(c.email)) IN (
        SELECT address_hash FROM crm.desk_customers k WHERE is_gone AND (
            SELECT o.do_not_contact AND o.email = '' FROM crm.contacts o WHERE o.id = k.contact_id))"""
# Why the contact ``c`` must get no outreach; empty if it may. An opt-out belongs to the address, so that of a contact
# in the recycle bin counts.
LEFT_OUT: Final = f"""
    CASE WHEN EXISTS (SELECT FROM crm.erasures e WHERE e.contact_id = c.id) THEN '{attempts.ERASED}'
         WHEN c.deleted_at IS NOT NULL THEN '{attempts.DELETED}'
         WHEN c.do_not_contact THEN '{attempts.OPTED_OUT}'
         WHEN c.email = '' OR right(c.email, 16) = '@invalid.example' THEN '{attempts.NO_ADDRESS}'
         WHEN EXISTS (SELECT FROM crm.contacts o WHERE o.do_not_contact AND lower(o.email) = lower(c.email)
                      AND (o.deleted_at IS NULL OR NOT {_OPT_OUT_ENDED})) THEN '{attempts.OPTED_OUT}'
         WHEN {_OPTED_OUT_AND_GONE} THEN '{attempts.OPTED_OUT}'
         ELSE '' END
"""
# The e-mail ``m`` has reached the mail server, or may have.
TOLD: Final = "(m.state IN ('sending', 'sent') OR m.in_doubt)"
_RECENT: Final = """(a.at > now() - interval '1 minute'
    OR a.mail_id IN (SELECT id FROM crm.outgoing_mail WHERE state = 'sending'))"""
# The condition that the queued outreach ``m`` may be sent now. IS TRUE keeps the planner from making it a join, which
# with old statistics reads all e-mails that the message has sent.
MAY_GO: Final = f"""(m.outreach_id IN (
    SELECT id FROM crm.outreach_messages
    WHERE state <> 'paused' AND per_minute > (SELECT count(*) FROM crm.outreach_attempts a WHERE {_RECENT}))) IS TRUE
"""
_COUNT_ATTEMPT: Final = f"""
    WITH old AS (DELETE FROM crm.outreach_attempts a WHERE NOT {_RECENT})
    INSERT INTO crm.outreach_attempts VALUES (%(mail)s, clock_timestamp())
"""
_PERSON: Final = f"""
    WITH RECURSIVE chain (id) AS (
        SELECT %(contact)s::uuid
        UNION SELECT kept_id FROM chain JOIN crm.merges ON dropped_id = chain.id WHERE undone_at IS NULL)
    SELECT c.id, c.email, c.full_name, c.language, c.account_id, {LEFT_OUT} AS left_out
    FROM crm.contacts c WHERE c.id = ANY(ARRAY(TABLE chain))
      AND NOT EXISTS (SELECT FROM crm.merges WHERE dropped_id = c.id AND undone_at IS NULL)
"""
_REFUSAL: Final = f"""
    WITH RECURSIVE merged (id) AS (
        SELECT %(person)s::uuid
        UNION SELECT dropped_id FROM merged JOIN crm.merges ON kept_id = merged.id WHERE undone_at IS NULL
    ), of_person AS MATERIALIZED (
        SELECT id, outreach_id, state, in_doubt FROM crm.outgoing_mail WHERE contact_id = ANY(ARRAY(TABLE merged)))
    SELECT CASE
        WHEN (SELECT state FROM crm.outreach_messages WHERE id = %(message)s) = 'stopped' THEN '{attempts.STOPPED}'
        WHEN EXISTS (SELECT FROM crm.outreach_messages own JOIN crm.outreach_messages later USING (incident_id)
                     WHERE own.id = %(message)s AND later.number > own.number) THEN '{attempts.REPLACED}'
        WHEN EXISTS (SELECT FROM of_person m
                     WHERE outreach_id = %(message)s AND id IS DISTINCT FROM %(mail)s AND {TOLD})
            THEN '{attempts.MERGED}'
        WHEN EXISTS (SELECT FROM crm.outgoing_mail m
                     WHERE outreach_id = %(message)s AND lower(to_address) = lower(%(address)s)
                       AND id IS DISTINCT FROM %(mail)s AND {TOLD}) THEN '{attempts.SAME_ADDRESS}'
        ELSE '' END AS reason
"""
_CONTACT_OF_MAIL: Final = "SELECT contact_id FROM crm.outgoing_mail WHERE id = %s AND outreach_id IS NOT NULL"
# The interaction has the id of the e-mail. After an erasure the e-mail is gone, and nothing is added.
_HISTORY: Final = """
    INSERT INTO crm.interactions (id, account_id, contact_id, channel, direction, body)
    SELECT m.id, c.account_id, c.id, 'mail', 'out', m.subject || E'\\n\\n' || m.body
    FROM crm.outgoing_mail m, crm.contacts c
    WHERE m.id = %(mail)s AND c.id = %(person)s AND NOT EXISTS (SELECT FROM crm.log WHERE record_id = m.id)
    ON CONFLICT DO NOTHING
"""


def new_opt_out_link(mail: UUID) -> str:
    return f"{OPT_OUT_PATH}{mail.hex}{secrets.token_hex(16)}"


async def mail_of_link(connection: Connection, token: str) -> Row | None:
    """The ``contact_id`` and ``to_address`` of the e-mail with this token."""
    if not OPT_OUT_TOKEN.fullmatch(token):
        return None
    cursor = await connection.execute(
        "SELECT contact_id, to_address, link FROM crm.outgoing_mail WHERE id = %s AND outreach_id IS NOT NULL",
        [UUID(token[:32])],
    )
    row = await cursor.fetchone()
    return row if row and secrets.compare_digest(row["link"], OPT_OUT_PATH + token) else None


async def opt_out_by_link(database: Database, allowed: Callable[[], bool], token: str) -> bool:
    """Save the opt-out. False: the token is unknown. Raises Unavailable, also if no changes are ``allowed``."""
    async with database.read() as connection:
        mail = await mail_of_link(connection, token)
    if mail is None:
        return False
    if not allowed():
        raise Unavailable("the CRM is read-only")
    async with database.write(SYSTEM, OPT_OUT_REASON) as tx:
        await record_opt_out(tx, mail)
    return True


async def record_opt_out(tx: Tx, mail: Row) -> None:
    """Set Do not contact for the recipient of an e-mail, and for every contact with the address that it went to.

    That includes contacts that were merged into the recipient, so the opt-out stays if the merge is undone. The
    customer becomes the source also of an opt-out that is already set, so that no undo removes it.
    """
    person = await lock_person(tx, mail["contact_id"])
    values = {"person": person["id"], "contact": mail["contact_id"], "address": mail["to_address"]}
    cursor = await tx.connection.execute(_OPT_OUT, values | {"source": opt_outs.CUSTOMER})
    tx.changed.update(RecordChange("contacts", row["id"], row["id"]) for row in await cursor.fetchall())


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
