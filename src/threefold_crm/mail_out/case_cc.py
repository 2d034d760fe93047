"""The Cc of a case: further addresses that get copies of answers, and whose replies join the conversation.

Each copy is a queued message of its own, so it is sent once, refused or returned apart from the customer's message.
An address is in Cc for one case and one customer. It gives no access to the portal.
"""
# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from uuid import UUID

from threefold_crm.mail_out import attempts, outreach_mail
from threefold_crm.mail_out.compose import spellings
from threefold_crm.mail_out.mail_queue import LIVE_KIND
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

MAX_COPIES: Final = 20
OPTED_OUT: Final = "this address has opted out"


async def of_case(connection: Connection, case: UUID) -> dict[str, bool]:
    """Whether each further address is in Cc. The others are suggestions, among them those of merged cases."""
    cursor = await connection.execute(_OF_CASE, {"case": case})
    return {row["address"]: row["in_cc"] for row in await cursor.fetchall()}


async def is_in_cc(connection: Connection, case: UUID, address: str) -> bool:
    return any(map((await of_case(connection, case)).get, spellings(address)))


async def has_opted_out(connection: Connection, address: str) -> bool:
    return bool((await connection.execute(_OPTED_OUT, {"spellings": spellings(address)})).rowcount)


async def add_received(tx: Tx, case: Row, addresses: dict[str, bool]) -> None:
    """Add the new addresses of a message to a locked case. A removed address stays removed.

    ``addresses``: whether each may enter Cc. If they do not all fit, they are suggestions.
    """
    known = await of_case(tx.connection, case["id"])
    new = {address: wanted for address, wanted in addresses.items() if known.keys().isdisjoint(spellings(address))}
    fits = sum(known.values()) + sum(new.values()) <= MAX_COPIES
    await _store(tx, case, {address: wanted and fits for address, wanted in new.items()})


async def change(tx: Tx, case: Row, add: Iterable[str] = (), remove: Iterable[str] = ()) -> None:
    """Change the Cc of a locked case. Raises Conflict if it gets too long."""
    known = await of_case(tx.connection, case["id"])
    changes = {_as_known(address, known): True for address in add}
    changes |= {each: False for address in remove for each in spellings(address) if each in known}
    if sum((known | changes).values()) > max(MAX_COPIES, sum(known.values())):
        raise Conflict(f"an issue can have at most {MAX_COPIES} addresses in Cc", hint="remove an address first")
    await _store(tx, case, changes)


async def send(tx: Tx, interaction: UUID, *, shown: Sequence[str] = (), added: Sequence[str] = ()) -> None:
    """Queue copies of an answer that was just queued. Notes and answers on other channels have none.

    ``shown``: the Cc that the author saw. An address that has entered or left Cc since then gets no copy.
    ``added``: addresses that enter Cc with this answer.
    """
    answer = await (await tx.connection.execute(_ANSWER, [interaction])).fetchone() if shown or added else None
    if answer is None:
        return
    await change(tx, {"id": answer["case_id"], "contact_id": answer["contact_id"]}, added)
    wanted = {each for address in (*shown, *added) for each in spellings(address)}
    wanted -= set(spellings(answer["to_address"]))
    for address, in_cc in (await of_case(tx.connection, answer["case_id"])).items():
        if in_cc and address in wanted:
            wanted -= set(spellings(address))
            error = OPTED_OUT if await has_opted_out(tx.connection, address) else ""
            await tx.connection.execute(_COPY, {"id": tx.new_id(), "to": address, "error": error, "of": answer["id"]})


async def recipient(connection: Connection, mail: UUID, customer: Row) -> Row:
    """Return the recipient of a queued copy, with the reason if the copy must not be sent.

    The result has the form of `recipients.current`. ``customer`` is that function's result for the answer.
    """
    copy = await (await connection.execute(_QUEUED, [mail])).fetchone()
    if copy is None:
        return customer | {"refusal": attempts.NO_RECIPIENT}
    address = copy["address"]
    reasons = {
        attempts.OTHER_CUSTOMER: not customer["is_same"],
        "the e-mail to the customer was cancelled": copy["answer_state"] == "cancelled",
        "this address is not in Cc": not await is_in_cc(connection, copy["case_id"], address),
        OPTED_OUT: await has_opted_out(connection, address),
    }
    refusal = next((reason for reason, applies in reasons.items() if applies), "")
    return customer | {"address": address, "name": "", "refusal": refusal}


def _as_known(address: str, known: dict[str, bool]) -> str:
    return next((each for each in spellings(address) if each in known), address.lower())


async def _store(tx: Tx, case: Row, addresses: dict[str, bool]) -> None:
    if addresses:
        await tx.connection.execute(_STORE, [case["id"], case["contact_id"], [*addresses], [*addresses.values()]])
        tx.changed.add(RecordChange(LIVE_KIND, case["id"]))


_OF_CASE: Final = """
    WITH RECURSIVE customer (id) AS (
        SELECT contact_id FROM crm.queries WHERE id = %(case)s
        UNION ALL SELECT contact_id FROM crm.requests WHERE id = %(case)s
    ), person (id) AS (
        TABLE customer UNION SELECT dropped_id FROM person p JOIN crm.merges ON kept_id = p.id WHERE undone_at IS NULL
    ), merged (id) AS (
        SELECT %(case)s::uuid
        UNION SELECT dropped_id FROM merged m JOIN crm.merges ON kept_id = m.id WHERE undone_at IS NULL)
    SELECT address, bool_or(in_cc AND case_id = %(case)s) AS in_cc FROM crm.mail_copies
    WHERE case_id = ANY(ARRAY(TABLE merged)) AND contact_id = ANY(ARRAY(TABLE person))
      AND address <> (SELECT lower(email) FROM crm.contacts WHERE id = (TABLE customer LIMIT 1))
    GROUP BY address ORDER BY address
"""
_STORE: Final = """
    INSERT INTO crm.mail_copies SELECT %s, %s, * FROM unnest(%s::text[], %s::boolean[])
    ON CONFLICT (case_id, address) DO UPDATE SET contact_id = excluded.contact_id, in_cc = excluded.in_cc
"""
# The contacts that have one of the addresses %(spellings)s as a second one: a customer may sign in with another
# address, and a merge keeps only one of two addresses.
WITH_OTHER_ADDRESS: Final = """
    WITH RECURSIVE found (id) AS (
        (SELECT contact_id FROM crm.users WHERE lower(email) = ANY(%(spellings)s) AND deleted_at IS NULL
         UNION SELECT kept_id FROM crm.merges m JOIN crm.contacts c ON c.id = m.dropped_id,
                                   unnest(%(spellings)s::text[]) address
               WHERE m.kind = 'contacts' AND m.undone_at IS NULL AND (c.email = address OR m.edits @>
                   jsonb_build_array(jsonb_build_object('old', jsonb_build_object('email', address)))))
        UNION SELECT kept_id FROM crm.merges m JOIN found f ON m.dropped_id = f.id WHERE m.undone_at IS NULL)
"""
BY_OTHER_ADDRESS: Final = f"""
    {WITH_OTHER_ADDRESS}
    SELECT id FROM crm.contacts WHERE id = ANY(ARRAY(TABLE found)) AND deleted_at IS NULL
"""
# The second part applies the rule of outreach to a contact that consists of the address alone.
_OPTED_OUT: Final = f"""
    {BY_OTHER_ADDRESS} AND do_not_contact
    UNION ALL SELECT id
    FROM (SELECT NULL::uuid, NULL, false, unnest(%(spellings)s::text[])) c (id, deleted_at, do_not_contact, email)
    WHERE {outreach_mail.LEFT_OUT} = '{attempts.OPTED_OUT}'
"""
_ANSWER: Final = """
    SELECT id, case_id, contact_id, to_address FROM crm.outgoing_mail WHERE interaction_id = %s AND purpose = 'answer'
"""
_QUEUED: Final = """
    SELECT m.to_address AS address, m.case_id, a.state AS answer_state
    FROM crm.outgoing_mail m JOIN crm.outgoing_mail a USING (interaction_id) WHERE m.id = %s AND a.purpose = 'answer'
"""
_COPY: Final = """
    INSERT INTO crm.outgoing_mail (id, purpose, to_address, to_name, link, error, state, author, subject, body,
                                   case_kind, case_id, interaction_id, contact_id, thread, expires_at)
    SELECT %(id)s, 'copy', %(to)s, '', '', %(error)s, CASE WHEN %(error)s = '' THEN 'waiting' ELSE 'cancelled' END,
           author, subject, body, case_kind, case_id, interaction_id, contact_id, thread, expires_at
    FROM crm.outgoing_mail WHERE id = %(of)s
"""
