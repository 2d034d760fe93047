"""Erases all personal data of a customer permanently, and repeats the erasure after a recovery.

The records and the times of their changes remain, but without the person's data. The data is removed from the records,
from the contents of the data log (the hashes stay, so the log can still be verified), from the undo data of merges and
bulk changes, from files and e-mails, and from saved views that mention the person. The erasure ledger is written before
the database commits (erasure_ledger.py). After a recovery, `replay` runs the erasures of the ledger again.
other_records.py handles the records of others that name the person.

The person is also removed from the stored sources of other people's e-mail. A source is encoded, so a name cannot be
replaced in it. The source of a filed message is deleted; its text and files stay. A message that is set aside has no
other copy, so it only loses the person in its headers. An employee's forward that is set aside is erased only if the
person is the sole author of its messages; otherwise the erasure lists it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg.types.json import Jsonb

from threefold.kernel.errors import NotFound
from threefold_crm.erasing import other_records
from threefold_crm.erasing.erasure_ledger import ErasureEntry, ErasureLedger
from threefold_crm.mail_in import forwards, mime, parser, stored_mail
from threefold_crm.mail_out import attempts
from threefold_crm.model import permissions
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.request_context import RecordChange, Row, Tx
from threefold_crm.sql.crm_database import Database

NAME: Final = "Erased person"
CLEARED_NAME: Final = "Removed by the feed"  # of an emergency desk (emergency_desk/clearing.py)
TEXT: Final = other_records.TEXT

_ERASED: Final = b"erased@invalid.example"
# The source of a forward also has the text of the employee's note.
_DELETE: Final = """
    UPDATE crm.incoming_mail SET raw = NULL, addresses = '{}', html_digest = NULL
    WHERE outcome IN ('issue', 'answer', 'note') AND raw IS NOT NULL AND (
        addresses && %(addresses)s::text[] OR id = ANY(%(naming)s)
        OR coalesce(interaction_id, record_id) = ANY(%(naming)s)
        OR forwarded_by <> '' AND record_id IN (SELECT query_id FROM crm.interactions WHERE id = ANY(%(naming)s)))
"""
_STAFF: Final = "SELECT lower(email) AS email FROM crm.users WHERE role <> 'customer'"
_FORWARDS: Final = """
    SELECT id FROM crm.incoming_mail
    WHERE category = 'employee' AND outcome IN ('set aside', 'dismissed') AND raw IS NOT NULL AND EXISTS (
        SELECT FROM unnest(%s::text[]) word WHERE word LIKE '%%@%%' AND (
            word = sender OR word = ANY(addresses) OR position(word IN lower(preview)) > 0
            OR addresses = '{}' AND position(convert_to('<' || word || '>', 'UTF8') IN raw) > 0))
"""
_ADD_ADDRESSES: Final = (
    "UPDATE crm.incoming_mail SET addresses = ARRAY(SELECT DISTINCT unnest(addresses || %s::text[])) WHERE id = %s"
)
_SET_ASIDE: Final = """
    SELECT id FROM crm.incoming_mail
    WHERE outcome IN ('set aside', 'dismissed') AND raw IS NOT NULL AND (cc || reply_to || mailer) && %s::text[]
"""
_REPLACE: Final = """
    UPDATE crm.incoming_mail SET raw = %(raw)b,
        list_name = CASE WHEN list_name <> ALL(%(words)s) THEN list_name ELSE '' END,
        addresses = ARRAY(SELECT a FROM unnest(addresses) a WHERE a <> ALL(%(words)s) OR strpos(lower(preview), a) > 0)
    WHERE id = %(id)s
"""


@dataclass(frozen=True, slots=True)
class ErasureResult:
    """The result of an erasure: the contact, the contacts that were merged into it, and their users.

    ``records``: all erased records, including these. ``words``: the person's names, email addresses and phone numbers.
    ``messages``: the fingerprints of the person's received e-mails. ``naming``: records that lost only the name.
    """

    contacts: tuple[UUID, ...]
    users: tuple[UUID, ...]
    records: tuple[UUID, ...]
    words: tuple[str, ...]
    messages: tuple[bytes, ...] = ()
    naming: tuple[UUID, ...] = ()


# Other components use a hook to delete their data (sessions, devices, stored replies) in the same transaction.
Hook = Callable[[Tx, ErasureResult], Awaitable[None]]


async def erase(tx: Tx, contact_id: UUID, reason: str, ledger: ErasureLedger, hooks: Sequence[Hook] = ()) -> Row:
    """Erase a contact and return its row in crm.erasures.

    ``reason`` is stored permanently. It may name the request, but must not contain personal data.
    """
    permissions.check(tx.actor, permissions.Permission.ERASE)
    await tx.connection.execute(_LOCK)
    await tx.connection.execute(_END_MERGES)
    known = await tx.connection.execute("SELECT id FROM crm.contacts WHERE id = %s FOR UPDATE", [contact_id])
    if await known.fetchone() is None:
        raise NotFound("contact not found")
    merged = await tx.connection.execute(
        "SELECT kept_id FROM crm.merges WHERE dropped_id = %s AND kind = 'contacts' AND undone_at IS NULL",
        [contact_id],
    )
    if into := await merged.fetchone():
        raise Conflict(
            f"this contact was merged into {into['kept_id']}", hint="erase that contact: this one is erased with it"
        )
    erased, remaining = await _erase(tx, contact_id, hooks)
    row = await _record_erasure(tx, erased, reason[:200], remaining)
    at = tx.now.isoformat()
    merged_contacts = [ErasureEntry(contact, at) for contact in erased.contacts[1:]]
    await ledger.record(tx.connection, [ErasureEntry(contact_id, at, frozenset(erased.messages)), *merged_contacts])
    return row


async def replay(database: Database, ledger: ErasureLedger, hooks: Sequence[Hook] = ()) -> list[UUID]:
    """Repeat the erasures that are in the ledger but not in the database, after a recovery to an earlier time.

    Returns the erased contacts. Each one has its own transaction, so an interrupted replay continues where it stopped.
    """
    wanted = ledger.read()
    async with database.read() as connection:
        found = await connection.execute("SELECT contact_id FROM crm.erasures WHERE contact_id = ANY(%s)", [wanted])
        done = {row["contact_id"] for row in await found.fetchall()}
    missing = [contact for contact in wanted if contact not in done]
    for contact in missing:
        async with database.write(SYSTEM) as tx:
            await tx.connection.execute(_LOCK)
            await tx.connection.execute(_SEPARATE, {"contact": contact, "erased": wanted})
            await tx.connection.execute(_END_MERGES)
            erased, remaining = await _erase(tx, contact, hooks)
            await _record_erasure(tx, erased, "replayed after a recovery", remaining)
    return missing


async def _erase(tx: Tx, contact_id: UUID, hooks: Sequence[Hook]) -> tuple[ErasureResult, list[Row]]:
    await tx.connection.execute("SELECT set_config('crm.reason', 'erasure', true)")
    persons = await _ids(tx, _PERSONS, {"contact": contact_id})
    about: dict[str, Any] = {"persons": persons, "name": NAME, "text": TEXT}
    terms = await _personal_terms(tx, persons)
    search = await other_records.prepare(tx, persons, terms)
    words = sorted({term.lower() for term in terms if len(term) >= 5})  # a shorter one is part of too many others
    for person in persons:
        await tx.connection.execute(
            _CONTACT, {"id": person, "name": NAME, "email": f"erased-{person.hex[-12:]}@invalid.example"}
        )
    queries = await _ids(tx, _QUERIES, about)
    requests = await _ids(tx, _REQUESTS, about)
    about |= {"queries": queries, "requests": requests, "records": [*persons, *queries, *requests]}
    # Lock the tables in the order of locks.py.
    interactions = await _ids(tx, _INTERACTIONS, about)
    others = interactions + await _ids(tx, _AFFILIATIONS, about)
    users = await _ids(tx, _USERS, about)
    tasks = await _ids(tx, _TASKS, about)
    about |= {"records": [*about["records"], *tasks], "words": words, "interactions": interactions}
    others += [each for text in (_FILES, _UPLOADS, _VIEWS) for each in await _ids(tx, text, about)]
    await tx.connection.execute(_BLOBS)
    await tx.connection.execute(_IMPORT_FILES)
    await tx.connection.execute(_DAMAGE_COSTS, about)
    messages = await _erase_mail(tx, about)
    everything = [*about["records"], *users, *others]
    await _erase_history(tx, everything)
    await _erase_history(tx, naming := await other_records.replace(tx, search))
    await _erase_sources(tx, words, naming)
    erased = ErasureResult(tuple(persons), tuple(users), tuple(everything), tuple(words), messages, tuple(naming))
    for hook in hooks:
        await hook(tx, erased)
    tx.changed.update(RecordChange("contacts", person) for person in persons)
    return erased, await other_records.remaining(tx, search)


async def _erase_history(tx: Tx, records: list[UUID]) -> None:
    for text in (_LOG, _MERGES, _BATCHES):
        await tx.connection.execute(text, {"ids": records})


async def _erase_mail(tx: Tx, about: Mapping[str, Any]) -> tuple[bytes, ...]:
    """Erase sent, waiting and received e-mail. Returns the fingerprints of the received messages."""
    await tx.connection.execute(_OUTREACH, {**about, "erased": attempts.ERASED})
    await tx.connection.execute(_OUTGOING_MAIL, about)
    await tx.connection.execute(_MAIL_THREADS, about)
    await tx.connection.execute(_LISTS, about)
    forwards = await waiting_forwards(tx, about["words"])
    await erase_recipient(tx, about["words"])
    about = {**about, "forwards": await only_of_person(tx, forwards, about["words"])}
    await tx.connection.execute(_CC, about)
    cursor = await tx.connection.execute(_INCOMING_MAIL, about)
    return tuple(bytes(row["fingerprint"]) for row in await cursor.fetchall())


async def _personal_terms(tx: Tx, persons: list[UUID]) -> list[str]:
    """The person's names, email addresses and phone numbers."""
    cursor = await tx.connection.execute(_NAMES, {"persons": persons})
    found = {str(row["word"]).strip() for row in await cursor.fetchall()}
    return sorted(term for term in found - {"", NAME, CLEARED_NAME} if not term.endswith("@invalid.example"))


async def _ids(tx: Tx, statement: str, params: Mapping[str, Any]) -> list[UUID]:
    cursor = await tx.connection.execute(statement.encode(), params)
    return [row["id"] for row in await cursor.fetchall()]


async def _record_erasure(tx: Tx, erased: ErasureResult, reason: str, remaining: list[Row]) -> Row:
    """Write one row for each contact, because an earlier state of the database may contain only one of them."""
    rows = []
    for contact in erased.contacts:
        cursor = await tx.connection.execute(
            "INSERT INTO crm.erasures (contact_id, reason, records, remaining) VALUES (%s, %s, %s, %s)"
            " ON CONFLICT (contact_id) DO UPDATE SET at = now(), records = erasures.records + excluded.records,"
            " remaining = erasures.remaining || excluded.remaining"  # the name is gone, so the first list stays
            " RETURNING contact_id, at, by, reason, records, remaining",
            [contact, reason, len(erased.records + erased.naming), Jsonb(remaining)],
        )
        rows += await cursor.fetchall()
    return rows[0]


# Taken first: an undo that could bring rows of this person back holds a conflicting lock.
_LOCK: Final = "LOCK TABLE crm.erasures IN ROW EXCLUSIVE MODE"
_PERSONS: Final = """
    WITH RECURSIVE persons AS (
        SELECT %(contact)s::uuid AS id
        UNION SELECT dropped_id FROM crm.merges m JOIN persons p ON m.kept_id = p.id
              WHERE m.kind = 'contacts' AND m.undone_at IS NULL
    ) SELECT id FROM persons ORDER BY id <> %(contact)s, id
"""
_END_MERGES: Final = "SELECT crm.end_merges(NULL)"  # of contacts that were restored with SQL
# The ledger lists every contact of an erasure. One that it lacks was separated again after the recovered moment.
_SEPARATE: Final = f"""
    UPDATE crm.contacts SET deleted_at = NULL
    WHERE id IN ({_PERSONS}) AND id <> ALL(%(erased)s) AND deleted_at IS NOT NULL
"""  # noqa: S608 - constants
_CONTACT: Final = """
    UPDATE crm.contacts SET full_name = %(name)s, email = %(email)s, phone = '', role = '', language = 'en',
        other_phones = '{}', do_not_contact = true, do_not_contact_source = 'erasure', consent_mail = false,
        consent_phone = false WHERE id = %(id)s
"""
_QUERIES: Final = """
    UPDATE crm.queries SET subject = %(text)s, body = %(text)s WHERE contact_id = ANY(%(persons)s) RETURNING id
"""
_REQUESTS: Final = """
    UPDATE crm.requests SET subject = %(text)s, body = %(text)s WHERE contact_id = ANY(%(persons)s) RETURNING id
"""
_INTERACTIONS: Final = """
    UPDATE crm.interactions SET body = %(text)s WHERE contact_id = ANY(%(persons)s)
        OR query_id = ANY(%(queries)s) OR request_id = ANY(%(requests)s)
        OR id IN (SELECT interaction_id FROM crm.incoming_mail WHERE contact_id = ANY(%(persons)s)
                  AND outcome = 'answer')
    RETURNING id
"""
_NAMES: Final = """
    SELECT unnest(ARRAY[full_name, email, phone] || other_phones) AS word FROM crm.contacts WHERE id = ANY(%(persons)s)
    UNION SELECT unnest(ARRAY[full_name, email]) FROM crm.users WHERE contact_id = ANY(%(persons)s)
"""
# Recursive, because a task may belong to another task.
_TASKS: Final = """
    WITH RECURSIVE tasks AS (
        SELECT id FROM crm.tasks WHERE record_id = ANY(%(records)s)
        UNION SELECT t.id FROM crm.tasks t JOIN tasks o ON t.record_id = o.id
    ) UPDATE crm.tasks SET subject = %(text)s, body = '' WHERE id IN (SELECT id FROM tasks) RETURNING id
"""
_AFFILIATIONS: Final = """
    UPDATE crm.affiliations SET role = '' WHERE contact_id = ANY(%(persons)s) RETURNING id
"""
_USERS: Final = """
    UPDATE crm.users SET full_name = %(name)s, active = false,
        email = 'erased-' || right(replace(id::text, '-', ''), 12) || '@invalid.example'
    WHERE contact_id = ANY(%(persons)s) RETURNING id
"""
# By interaction too: the person may have written to the case of another customer.
_FILES: Final = """
    DELETE FROM crm.attachments WHERE record_id = ANY(%(records)s) OR interaction_id = ANY(%(interactions)s)
    RETURNING id
"""
_OUTGOING_MAIL: Final = """
    DELETE FROM crm.outgoing_mail m
    WHERE contact_id = ANY(%(persons)s) OR case_id = ANY(%(records)s) OR interaction_id = ANY(%(interactions)s)
       OR purpose = 'copy' AND to_address = ANY(%(words)s)
       OR purpose = 'notification' AND case_id IN (
           SELECT coalesce(query_id, request_id) FROM crm.interactions WHERE id = ANY(%(interactions)s))
       OR purpose = 'notification' AND EXISTS (
           SELECT FROM unnest(%(words)s::text[]) word WHERE position(word IN lower(m.subject || ' ' || m.body)) > 0)
"""
# The row stays, so that the number of affected customers stays the same.
_OUTREACH: Final = """
    UPDATE crm.outreach_recipients SET left_out = %(erased)s, mail_id = NULL, answered_at = NULL, case_kind = NULL,
        case_id = NULL WHERE contact_id = ANY(%(persons)s)
"""
_DAMAGE_COSTS: Final = """
    UPDATE crm.damage_costs SET label = %(text)s
    WHERE EXISTS (SELECT FROM unnest(%(words)s::text[]) word WHERE position(word IN lower(label)) > 0)
"""
# Without its token and Message-IDs, a later reply opens a new case.
_MAIL_THREADS: Final = """
    WITH tokens AS (DELETE FROM crm.mail_tokens WHERE case_id = ANY(%(records)s))
    DELETE FROM crm.mail_references WHERE case_id = ANY(%(records)s)
"""
_CC: Final = """
    WITH copies AS (DELETE FROM crm.mail_copies
                    WHERE case_id = ANY(%(records)s) OR contact_id = ANY(%(persons)s) OR address = ANY(%(words)s))
    UPDATE crm.incoming_mail SET mailer = CASE WHEN mailer = ANY(%(words)s) THEN %(text)s ELSE mailer END,
        via = CASE WHEN via = ANY(%(words)s) THEN %(text)s ELSE via END,
        cc = ARRAY(SELECT a FROM unnest(cc) a WHERE a <> ALL(%(words)s)),
        reply_to = ARRAY(SELECT a FROM unnest(reply_to) a WHERE a <> ALL(%(words)s))
    WHERE (cc || reply_to || mailer || via) && %(words)s::text[]
"""
_LISTS: Final = "DELETE FROM crm.accepted_lists WHERE name = ANY(%(words)s)"
# The row stays, because its fingerprint prevents that the message is filed again. An employee's message that was set
# aside can be the only copy of another customer's message, so `only_of_person` decides on it.
_INCOMING_MAIL: Final = """
    UPDATE crm.incoming_mail SET outcome = 'erased', category = '', reason = '', sender = '', sender_name = '',
        subject = '', preview = '', quoted = '', warning = '', raw = NULL, mailer = '', reply_to = NULL, cc = '{}',
        addresses = '{}', html_digest = NULL, forwarded_by = '', list_name = '', via = ''
    WHERE id = ANY(%(forwards)s) OR record_id = ANY(%(records)s)
       OR (contact_id = ANY(%(persons)s) OR sender = ANY(%(words)s)) AND NOT (category = 'employee' AND raw IS NOT NULL)
    RETURNING fingerprint
"""
_BLOBS: Final = """
    DELETE FROM crm.blobs b WHERE NOT EXISTS (SELECT FROM crm.attachments a WHERE a.sha256 = b.sha256)
"""
# All uploaded import files are deleted, because any of them may contain the person's data; users can upload them again.
# The header is deleted as well: in a file without column names, it is a row of data. This includes imports with the
# status 'running', which may have been interrupted. A running import has read its file already.
_UPLOADS: Final = """
    UPDATE crm.imports SET status = 'cancelled', data = NULL, header = '{}', mapping = '{}', finished_at = now()
    WHERE data IS NOT NULL RETURNING id
"""
_IMPORT_FILES: Final = "DELETE FROM crm.import_chunks"  # the uploads, and the files of rejected and skipped rows
# Saved views store a URL query, in which @ and spaces are encoded.
_VIEWS: Final = """
    DELETE FROM crm.views v USING unnest(%(words)s::text[]) word
    WHERE position(word IN lower(v.name)) > 0
       OR position(word IN replace(replace(lower(v.asked), '%%40', '@'), '+', ' ')) > 0
    RETURNING v.id
"""
_LOG: Final = """
    UPDATE crm.log SET changes = NULL, salt = NULL WHERE record_id = ANY(%(ids)s) AND salt IS NOT NULL
"""
_MERGES: Final = "UPDATE crm.merges SET edits = NULL WHERE kept_id = ANY(%(ids)s) OR dropped_id = ANY(%(ids)s)"
_BATCHES: Final = """
    UPDATE crm.batches SET items = NULL, changes = '{}' WHERE items IS NOT NULL AND EXISTS (
        SELECT FROM jsonb_array_elements(items) item WHERE (item ->> 'id')::uuid = ANY(%(ids)s))
"""


async def _erase_sources(tx: Tx, words: Sequence[str], naming: Sequence[UUID]) -> None:
    """Delete the sources that have an address of the person, and those of the records that have lost the name.

    An employee's address does not count: it is in all mail that this employee received or forwarded.
    """
    await tx.connection.execute(_DELETE, {"addresses": list(set(words) - await _staff(tx)), "naming": naming})


async def waiting_forwards(tx: Tx, words: Sequence[str]) -> list[UUID]:
    """The employees' messages that are set aside and have an address of the person."""
    return [row["id"] for row in await (await tx.connection.execute(_FORWARDS, [words])).fetchall()]


async def only_of_person(tx: Tx, ids: Sequence[UUID], words: Sequence[str]) -> list[UUID]:
    """The forwards whose sole author is the person. The others keep the address, by which the erasure lists them."""
    colleagues, found = await _staff(tx) - set(words), []
    for id_ in ids:
        mail = await asyncio.to_thread(parser.parse, await stored_mail.source_of(tx.connection, id_))
        authors = await asyncio.to_thread(forwards.authors, mail) - colleagues or {mail.sender}
        if authors <= set(words):
            found.append(id_)
        else:
            await tx.connection.execute(_ADD_ADDRESSES, [[each for each in mail.addresses if each in words], id_])
    return found


async def _staff(tx: Tx) -> set[str]:
    return {row["email"] for row in await (await tx.connection.execute(_STAFF)).fetchall()}


async def erase_recipient(tx: Tx, words: Sequence[str]) -> None:
    """Replace the person in the headers of messages that are set aside. Call it while their rows list the person."""
    addresses = b"|".join(re.escape(each.encode()) for each in words if "@" in each)
    entry = re.compile(
        rb'(?:"[^"]{0,200}"\s?|[^,:;<>"]{0,200})<(?:%b)>|(?<![\w.+-])(?:%b)(?![\w.-])' % (addresses, addresses),
        re.IGNORECASE,
    )
    for row in await (await tx.connection.execute(_SET_ASIDE, [words])).fetchall() if addresses else ():
        cursor = await tx.connection.execute(
            "SELECT raw FROM crm.incoming_mail WHERE id = %s", [row["id"]], binary=True
        )
        headers, body = mime.split((await cursor.fetchall())[0]["raw"])
        raw = entry.sub(b" " + _ERASED, headers) + b"\n" + body
        await tx.connection.execute(_REPLACE, {"id": row["id"], "raw": raw, "words": words})
