"""The rules of the queue for outreach: e-mail that tells many customers about an incident.

All claims of outreach take one lock. Under it, `refusal` sees every earlier claim, so an address and a person get a
message once, also after a merge and with several senders.

The limit: a claim needs fewer than ``per_minute`` attempts that are in progress or ended within the last minute. An
e-mail reaches the mail server between its claim and the end of its attempt. So of the e-mails that arrive in any one
minute, the last claim has counted all others.
"""
# ruff: noqa: S608 - statements are built from constants of this file

from __future__ import annotations

from typing import Final
from uuid import UUID

from threefold_crm.mail_out import rules
from threefold_crm.request_context import Change, Connection, Row, Tx

_LOCK_KEY: Final = 0x7EF042  # arbitrary; unique among the advisory locks of this database


async def lock(tx: Tx) -> None:
    """Wait for the claim in progress, and hold back further claims until the commit."""
    await tx.connection.execute("SELECT pg_advisory_xact_lock(%s)", [_LOCK_KEY])


async def person_of(connection: Connection, contact: UUID) -> Row:
    """The contact, or the one that it was merged into. ``left_out``: why it must get no outreach, or empty."""
    row = await (await connection.execute(_PERSON, {"contact": contact})).fetchone()
    return row or {"id": contact, "email": "", "full_name": "", "left_out": rules.DELETED}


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
            tx.changed.add(Change("interactions", mail, person["id"]))
        await end_attempt(tx, mail)


# The contact ``o`` was merged into one that has no opt-out: the merge, or a later change, has ended its opt-out.
_OPT_OUT_ENDED: Final = """EXISTS (
    WITH RECURSIVE kept (id) AS (
        SELECT o.id UNION
        SELECT (SELECT kept_id FROM crm.merges WHERE dropped_id = kept.id AND undone_at IS NULL LIMIT 1) FROM kept)
    SELECT FROM kept WHERE NOT (SELECT k.do_not_contact FROM crm.contacts k WHERE k.id = kept.id))"""
# Of a customer who is gone, an emergency desk keeps only the hash of the address (desk/clearing.py).
_OPTED_OUT_AND_GONE: Final = """EXISTS (SELECT FROM crm.desk_customers WHERE is_gone) AND NOT crm.is_fed(c.id)
    AND crm.desk_hash(lower(c.email)) IN (
        SELECT address_hash FROM crm.desk_customers k WHERE is_gone AND (
            SELECT o.do_not_contact AND o.email = '' FROM crm.contacts o WHERE o.id = k.contact_id))"""
# Why the contact ``c`` must get no outreach; empty if it may. An opt-out belongs to the address, so that of a contact
# in the recycle bin counts.
LEFT_OUT: Final = f"""
    CASE WHEN EXISTS (SELECT FROM crm.erasures e WHERE e.contact_id = c.id) THEN '{rules.ERASED}'
         WHEN c.deleted_at IS NOT NULL THEN '{rules.DELETED}'
         WHEN c.do_not_contact THEN '{rules.OPTED_OUT}'
         WHEN c.email = '' OR right(c.email, 16) = '@invalid.example' THEN '{rules.NO_ADDRESS}'
         WHEN EXISTS (SELECT FROM crm.contacts o WHERE o.do_not_contact AND lower(o.email) = lower(c.email)
                      AND (o.deleted_at IS NULL OR NOT {_OPT_OUT_ENDED})) THEN '{rules.OPTED_OUT}'
         WHEN {_OPTED_OUT_AND_GONE} THEN '{rules.OPTED_OUT}'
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
        WHEN (SELECT state FROM crm.outreach_messages WHERE id = %(message)s) = 'stopped' THEN '{rules.STOPPED}'
        WHEN EXISTS (SELECT FROM crm.outreach_messages own JOIN crm.outreach_messages later USING (incident_id)
                     WHERE own.id = %(message)s AND later.number > own.number) THEN '{rules.REPLACED}'
        WHEN EXISTS (SELECT FROM of_person m
                     WHERE outreach_id = %(message)s AND id IS DISTINCT FROM %(mail)s AND {TOLD})
            THEN '{rules.MERGED}'
        WHEN EXISTS (SELECT FROM crm.outgoing_mail m
                     WHERE outreach_id = %(message)s AND lower(to_address) = lower(%(address)s)
                       AND id IS DISTINCT FROM %(mail)s AND {TOLD}) THEN '{rules.SAME_ADDRESS}'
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
