"""Erases a person's data in the edge's tables, as part of the CRM's erasure and in its transaction.

Stored answers (idempotency.py) may contain the person's data, even if another user made the request. Their contents are
deleted, but their keys stay, so that a late repetition still changes nothing. Audit entries stay without the address
and the details that identify the person.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import quote_plus

from threefold_crm.erasing.erasure import ErasureResult
from threefold_crm.request_context import Tx

_STATEMENTS: Final = (
    "DELETE FROM edge.sessions WHERE user_id = ANY(%(users)s)",
    "DELETE FROM edge.passkeys WHERE user_id = ANY(%(users)s)",
    "DELETE FROM edge.passwords WHERE user_id = ANY(%(users)s)",
    "DELETE FROM edge.invitations WHERE user_id = ANY(%(users)s)",
    """UPDATE edge.devices SET name = 'Erased device', revoked_at = coalesce(revoked_at, now())
       WHERE user_id = ANY(%(users)s)""",
    """UPDATE edge.audit SET address = '', detail = '{}'
       WHERE (user_id = ANY(%(users)s) OR record_id = ANY(%(ids)s)) AND (address <> '' OR detail <> '{}')""",
    """UPDATE edge.audit SET address = '', detail = '{}'
       WHERE what = 'exported' AND EXISTS (
           SELECT FROM unnest(%(words)s::text[]) word WHERE position(word IN lower(detail ->> 'query')) > 0)""",
    # The person's own deferred requests, and those of employees that were sent to their records or that name them.
    """WITH erased AS (
           UPDATE edge.intake SET title = '', link = '', sent = NULL,
               problem = CASE WHEN state = 'rejected' THEN '{}'::jsonb END
           WHERE user_id = ANY(%(users)s) OR user_id IN (SELECT id FROM crm.users WHERE role <> 'customer') AND EXISTS (
               SELECT FROM unnest(%(records)s::uuid[]::text[] || %(words)s::text[] || %(encoded_words)s::text[]) word
               WHERE position(word IN lower(concat_ws(' ', title, link, sent ->> 'target', sent ->> 'body'))) > 0)
           RETURNING id)
       DELETE FROM edge.intake_files WHERE intake_id IN (TABLE erased)""",
    """UPDATE edge.replies SET body = '{}', headers = '{}', media_type = 'application/json'
       WHERE user_id = ANY(%(users)s) OR about && %(changed)s::uuid[]""",
)


async def erase_from_edge(tx: Tx, erased: ErasureResult) -> None:
    """Erase the person's data; called by `threefold_crm.erasing.erasure`."""
    values = {
        "users": list(erased.users),
        "ids": [*erased.contacts, *erased.users],
        "records": list(erased.records),
        "changed": [*erased.records, *erased.naming],
        "words": list(erased.words),
        "encoded_words": [quote_plus(each).lower() for word in erased.words for each in (word, word.title())],
    }
    for statement in _STATEMENTS:
        await tx.connection.execute(statement.encode(), values)
