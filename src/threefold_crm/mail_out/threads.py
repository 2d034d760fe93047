"""Connects e-mail to cases: by the Message-IDs of both directions, and by a token of the case."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from typing import Final
from uuid import UUID

from threefold_crm.mail_out import identifiers
from threefold_crm.request_context import Connection, Tx

CaseKey = tuple[str, UUID]  # the record type and the id

_MAX_REFERENCES: Final = 10  # in a message that is sent
_MAX_SEARCHED: Final = 200  # of a message that is received


async def remember(tx: Tx, message_id: str, kind: str, case_id: UUID) -> None:
    """Record that a received message belongs to a case. An invalid Message-ID is ignored."""
    if (clean := identifiers.normalized(message_id)) is not None:
        await tx.connection.execute(
            "INSERT INTO crm.mail_references (message_id, case_kind, case_id) VALUES (%s, %s, %s)"
            " ON CONFLICT DO NOTHING",
            [clean, kind, case_id],
        )


async def case_of_messages(connection: Connection, message_ids: Iterable[str]) -> CaseKey | None:
    """The case of the first of these messages that the CRM has sent or received."""
    clean = [each for each in map(identifiers.normalized, message_ids) if each is not None][:_MAX_SEARCHED]
    own = [parsed[0] if (parsed := identifiers.parse_own(each)) else None for each in clean]
    row = await (await connection.execute(_CASE_OF_MESSAGES, [clean, own])).fetchone()
    return (row["case_kind"], row["case_id"]) if row else None


async def case_of_token(connection: Connection, texts: Iterable[str]) -> CaseKey | None:
    """The case of the first known token in these addresses and subjects."""
    cursor = await connection.execute(
        "SELECT case_kind, case_id FROM unnest(%s::text[]) WITH ORDINALITY AS given (token, place)"
        " JOIN crm.mail_tokens USING (token) ORDER BY place LIMIT 1",
        [identifiers.tokens_in(texts)],
    )
    row = await cursor.fetchone()
    return (row["case_kind"], row["case_id"]) if row else None


async def is_own(connection: Connection, message_id: str) -> bool:
    """Whether this CRM has sent the message. Another installation's Message-IDs have the same form."""
    parsed = identifiers.parse_own(message_id)
    if parsed is None:
        return False
    return (await connection.execute("SELECT FROM crm.outgoing_mail WHERE id = %s", [parsed[0]])).rowcount > 0


async def ensure_token(tx: Tx, case: CaseKey) -> None:
    await tx.connection.execute(
        "INSERT INTO crm.mail_tokens (case_kind, case_id, token) VALUES (%s, %s, %s) ON CONFLICT (case_id) DO NOTHING",
        [*case, identifiers.token_from(secrets.randbits(50))],
    )


async def references_of(connection: Connection, case_id: UUID) -> list[str]:
    """The newest Message-IDs of the conversation with the customer, oldest first."""
    cursor = await connection.execute(_REFERENCES, {"case": case_id, "limit": _MAX_REFERENCES})
    return [row["message_id"] for row in reversed(await cursor.fetchall())]


_CASE_OF_MESSAGES: Final = """
    SELECT found.case_kind, found.case_id
    FROM unnest(%s::text[], %s::uuid[]) WITH ORDINALITY AS given (message_id, own, place), LATERAL (
        SELECT case_kind, case_id, created_at AS at FROM crm.outgoing_mail WHERE id = given.own AND case_id IS NOT NULL
        UNION ALL SELECT case_kind, case_id, at FROM crm.mail_references WHERE message_id = given.message_id
    ) found ORDER BY place, found.at DESC LIMIT 1
"""
_REFERENCES: Final = """
    SELECT message_id, at FROM crm.mail_references WHERE case_id = %(case)s
    UNION ALL SELECT message_id, settled_at FROM crm.outgoing_mail
              WHERE case_id = %(case)s AND state = 'sent' AND purpose IN ('answer', 'receipt')
    ORDER BY at DESC LIMIT %(limit)s
"""
