"""What people do with a message: see it filled in, test it, start it, and control it. waves.py sends it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Final
from uuid import UUID
from zoneinfo import ZoneInfo

from psycopg.types.json import Jsonb

from threefold.kernel.errors import NotFound
from threefold_crm.mail_out import attempts, mail_queue, outreach_mail, queue_overview
from threefold_crm.model.crm_errors import Conflict
from threefold_crm.readiness.incidents import incident_rows, incidents
from threefold_crm.readiness.incidents.filed_timeline import add_entry
from threefold_crm.readiness.outreach import audience, texts
from threefold_crm.readiness.outreach import audience as scopes
from threefold_crm.readiness.outreach.audience import IncidentScope
from threefold_crm.readiness.outreach.texts import Text
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

DEFAULT_PER_MINUTE: Final = 60
MAX_PER_MINUTE: Final = 6000
UNFINISHED: Final = ("running", "paused", "held")
LIVE_KIND: Final = "outreach"
_RELOAD: Final = "reload the page to see its state"
_TEST_NOTE: Final = "This is a test. In the e-mail to a customer, a link to opt out follows here."


@dataclass(frozen=True, slots=True)
class OutreachDraft:
    """A message that is not started yet: its texts, and the options for sending it.

    The first of ``texts`` is for all languages that have no text of their own.
    """

    texts: tuple[Text, ...]
    per_minute: int = DEFAULT_PER_MINUTE
    automatic: bool = True

    def uses(self, placeholder: str) -> bool:
        return any(each.uses(placeholder) for each in self.texts)


@dataclass(frozen=True, slots=True)
class Wording:
    """Everything that decides the text for a customer."""

    texts: tuple[Text, ...]
    shared: Mapping[str, str]
    scope: IncidentScope

    async def for_person(self, connection: Connection, person: Row) -> tuple[str, str]:
        """The subject and the body. ``person``: from `outreach_mail.person_of`."""
        text = texts.for_language(self.texts, person["language"])
        values = {"name": person["full_name"], "first_name": texts.first_name(person["full_name"]), **self.shared}
        if any(map(text.uses, ("company", "product", "issue"))):
            values |= await audience.values_for(connection, person, self.scope)
        return text.filled(values)


async def shared_values(connection: Connection, incident_id: UUID) -> dict[str, str]:
    """The title of the incident, and the time of its next update unless that is unset or past."""
    row = (await (await connection.execute(_SHARED, [incident_id])).fetchall())[0]
    words = await mail_queue.customer_words(connection)
    promised = {"next_update": words.time(row["at"].astimezone(ZoneInfo(row["zone"])))} if row["at"] else {}
    return {"incident": row["title"], **promised}


async def has_automatic_title(connection: Connection, incident_id: UUID) -> bool:
    """Whether the incident still has the title from the failure detection, which names internal things."""
    return await (await connection.execute(_AUTOMATIC_TITLE, [incident_id])).fetchone() is not None


async def wording_of(connection: Connection, message: Row) -> Wording:
    """The title stays as it was confirmed. The time of the next update follows the incident."""
    shared = message["shared"] | await shared_values(connection, message["incident_id"])
    shared["incident"] = message["shared"]["incident"]
    return Wording(
        tuple(Text(**each) for each in message["texts"]), shared, IncidentScope.from_record(message["scope"])
    )


async def of_incident(connection: Connection, incident_id: UUID) -> list[Row]:
    """The messages of an incident, newest first."""
    query = "SELECT * FROM crm.outreach_messages WHERE incident_id = %s ORDER BY number DESC"
    return await (await connection.execute(query, [incident_id])).fetchall()


async def get(connection: Connection, incident_id: UUID, number: int) -> Row:
    query = "SELECT * FROM crm.outreach_messages WHERE incident_id = %s AND number = %s"
    if (row := await (await connection.execute(query, [incident_id, number])).fetchone()) is None:
        raise NotFound("message not found", hint="open the incident's tab Notices")
    return row


async def obstacle(connection: Connection, incident: Row, newest: Row | None) -> Conflict | None:
    """Why no message can start now. ``newest``: the message before it."""
    if incident["exercise"]:
        return Conflict("this incident is an exercise, so customers get no e-mail", hint="send a test to yourself")
    if incident["state"] == "reviewed":
        return Conflict("the review is complete, so its figures must stay", hint="reopen the incident first")
    if incident["duplicate_of"]:
        return Conflict("this incident is a duplicate", hint="open the incident that it belongs to")
    if not (await queue_overview.server_state(connection))["configured"]:
        return Conflict("no mail server is configured", hint="the page Outgoing mail shows the settings")
    if newest is not None and newest["state"] in UNFINISHED:
        hint = "wait for its end or stop it, so that customers get the messages in order"
        return Conflict(f"message {newest['number']} is not finished", hint=hint)
    return None


async def start(
    tx: Tx, incident_id: UUID, draft: OutreachDraft, scope: IncidentScope, number: int, public_text: str = ""
) -> bool:
    """Start the message with this number. False: it has been started with these texts already. Raises Conflict.

    A ``public_text`` appears on a desk's status page, until the message is stopped.
    """
    incident, earlier = await _lock_incident(tx, incident_id)
    stored = [asdict(each) for each in draft.texts]
    if any(each["number"] == number and each["texts"] == stored for each in earlier):
        await tx.connection.execute(_CONFIRM, [incident_id, number])
        return False
    if number != len(earlier) + 1:
        raise Conflict("another message was started meanwhile", hint="reload the page, and read it first")
    if refusal := await obstacle(tx.connection, incident, earlier[0] if earlier else None):
        raise refusal
    if earlier:
        await _cancel_waiting(tx, earlier[0], attempts.REPLACED)
    values = {"id": tx.new_id(), "incident_id": incident_id, "number": number, "texts": Jsonb(stored)}
    shared = await shared_values(tx.connection, incident_id)
    if public_text:
        shared[_PUBLISHED] = public_text
        await incidents.change(tx, incident_id, {"public_text": public_text})
    values |= {"shared": Jsonb(shared), "scope": Jsonb(scope.as_record())}
    await tx.connection.execute(_INSERT, values | {"per_minute": draft.per_minute, "automatic": draft.automatic})
    whom = await scopes.describe_scope(tx.connection, scope)
    await note(tx, values, "started", f"started for {whom}, at most {draft.per_minute:,} e-mails a minute")
    return True


async def send_test(tx: Tx, subject: str, body: str, about: UUID | None) -> str:
    """Queue a text for the actor, and return the address. ``about``: the customer whose data it contains."""
    if not (await queue_overview.server_state(tx.connection))["configured"]:
        raise Conflict("no mail server is configured", hint="the page Outgoing mail shows the settings")
    cursor = await tx.connection.execute("SELECT id, email, full_name FROM crm.users WHERE id = %s", [tx.actor.user])
    user = (await cursor.fetchall())[0]
    text = f"{body.strip()}\n\n-- \n{_TEST_NOTE}"
    letter = mail_queue.Letter(
        "notification",
        user["email"],
        user["full_name"],
        f"[Test] {subject}",
        text,
        contact_id=about,
        user_id=user["id"],
    )
    await mail_queue.enqueue(tx, letter)
    return str(user["email"])


async def pause(tx: Tx, incident_id: UUID, number: int) -> None:
    """After the commit, no further e-mail is claimed. Those in the queue do not expire meanwhile."""
    if message := await _change(tx, incident_id, number, ("running",), "paused"):
        await outreach_mail.lock(tx)
        await tx.connection.execute(_EXPIRY, [attempts.lifetime(attempts.OUTREACH) * 3650, message["id"]])
        await note(tx, message, "paused", "paused")


async def resume(tx: Tx, incident_id: UUID, number: int, per_minute: int | None = None) -> None:
    if message := await _change(tx, incident_id, number, ("paused",), "running"):
        limit = per_minute or message["per_minute"]
        await tx.connection.execute(_LIMIT, [limit, message["id"]])
        await tx.connection.execute(_EXPIRY, [attempts.lifetime(attempts.OUTREACH), message["id"]])
        await note(tx, message, "continued", f"continued, at most {limit:,} e-mails a minute")


async def release(tx: Tx, incident_id: UUID, number: int, wave: int | None = None) -> None:
    """Let the next wave start. ``wave``: the one that the person saw waiting, so that a repeat releases no other."""
    message = await _change(tx, incident_id, number, ("held",), "running")
    if message is not None:
        following = await next_wave(tx.connection, message["id"])
        if wave is not None and following is not None and following != wave:
            raise Conflict(f"group {wave} is not the next group", hint=_RELOAD)
        await note(tx, message, "released", "the next group was released")


async def stop(tx: Tx, incident_id: UUID, number: int) -> None:
    """Cancel the e-mails that wait, and withdraw the message's text if the status page still has it."""
    await incident_rows.lock(tx)
    incident = await incidents.leading(tx.connection, incident_id)
    if message := await _change(tx, incident_id, number, (*UNFINISHED, "done"), "stopped"):
        if incident["public_text"] == message["shared"].get(_PUBLISHED) and incident["state"] != "reviewed":
            await incidents.change(tx, incident_id, {"public_text": ""})
        await _cancel_waiting(tx, message, attempts.STOPPED)
        ended = f" in group {message['wave']}" if message["wave"] else ""
        await tx.connection.execute("UPDATE crm.outreach_messages SET wave = NULL WHERE id = %s", [message["id"]])
        await note(tx, message, "stopped", f"stopped{ended}")


async def extend(tx: Tx, incident_id: UUID, number: int) -> None:
    """Send the newest message to the customers in the incident's current scope who have not got it."""
    incident, earlier = await _lock_incident(tx, incident_id)
    message = await _lock(tx, incident_id, number)
    if number != len(earlier):
        raise Conflict("a newer message exists", hint="send the newest message to them")
    if refusal := await obstacle(tx.connection, incident, None):
        raise refusal
    scope = await scopes.scope_of(tx.connection, incident_id)
    await tx.connection.execute(_EXTEND, [Jsonb(scope.as_record()), message["id"]])
    if message["state"] not in UNFINISHED or scope.as_record() != message["scope"]:
        whom = await scopes.describe_scope(tx.connection, scope)
        await note(tx, message, "extended", f"it now goes to those not yet told among {whom}")


async def next_wave(connection: Connection, message: UUID) -> int | None:
    """The first wave that has recipients without an e-mail."""
    row = await (await connection.execute(_NEXT_WAVE, [message])).fetchone()
    return row["wave"] if row else None


async def note(tx: Tx, message: Row, event: str, text: str, **data: int) -> None:
    """Write an entry of the incident's timeline."""
    about = {"message": message["number"], "event": event, **data}
    await add_entry(tx, message["incident_id"], "outreach", f"Message {message['number']}: {text}.", about)
    tx.changed.add(RecordChange(LIVE_KIND, message["incident_id"]))


async def _lock_incident(tx: Tx, incident_id: UUID) -> tuple[Row, list[Row]]:
    await tx.connection.execute("SELECT FROM crm.incidents WHERE id = %s FOR NO KEY UPDATE", [incident_id])
    return await incidents.get(tx.connection, incident_id), await of_incident(tx.connection, incident_id)


async def _lock(tx: Tx, incident_id: UUID, number: int) -> Row:
    await tx.connection.execute(_CONFIRM, [incident_id, number])
    return await get(tx.connection, incident_id, number)


async def _change(tx: Tx, incident_id: UUID, number: int, allowed: tuple[str, ...], state: str) -> Row | None:
    """Set the state, and return the message as it was. None: it has this state already."""
    message = await _lock(tx, incident_id, number)
    if message["state"] == state:
        return None
    if message["state"] not in allowed:
        raise Conflict(f"message {number} has changed its state", hint=_RELOAD)
    await tx.connection.execute("UPDATE crm.outreach_messages SET state = %s WHERE id = %s", [state, message["id"]])
    return message


async def _cancel_waiting(tx: Tx, message: Row, reason: str) -> None:
    await outreach_mail.lock(tx)
    await tx.connection.execute(_CANCEL, [reason, message["id"]])
    tx.changed.add(RecordChange(mail_queue.LIVE_KIND, UUID(int=0)))


_PUBLISHED: Final = "public_text"  # among the shared values of a message; no placeholder has this name
_SHARED: Final = """
    SELECT title, CASE WHEN next_update_at > now() THEN next_update_at END AS at, zone
    FROM crm.incidents i, crm.office WHERE i.id = %s
"""
_AUTOMATIC_TITLE: Final = """
    SELECT i.id FROM crm.incidents i JOIN crm.incident_entries e ON e.incident_id = i.id
    WHERE i.id = %s AND NOT by_hand AND kind = 'opened' AND title = data ->> 'title' LIMIT 1
"""
_INSERT: Final = """
    INSERT INTO crm.outreach_messages (id, incident_id, number, texts, shared, scope, per_minute, automatic, state)
    VALUES (%(id)s, %(incident_id)s, %(number)s, %(texts)s, %(shared)s, %(scope)s, %(per_minute)s, %(automatic)s,
            'running')
"""
# It locks the row. It also writes, so the commit of a repeated request waits until the first one is durable.
_CONFIRM: Final = "UPDATE crm.outreach_messages SET state = state WHERE incident_id = %s AND number = %s"
_LIMIT: Final = "UPDATE crm.outreach_messages SET per_minute = %s, next_at = now() WHERE id = %s"
_EXPIRY: Final = """
    UPDATE crm.outgoing_mail SET expires_at = now() + %s WHERE outreach_id = %s AND state IN ('waiting', 'sending')
"""
_CANCEL: Final = """
    UPDATE crm.outgoing_mail SET state = 'cancelled', error = %s, settled_at = now()
    WHERE outreach_id = %s AND state = 'waiting'
"""
_EXTEND: Final = """
    UPDATE crm.outreach_messages
    SET scope = %s, listed = false, state = CASE WHEN state IN ('paused', 'held') THEN state ELSE 'running' END
    WHERE id = %s
"""
_NEXT_WAVE: Final = """
    SELECT wave FROM crm.outreach_recipients WHERE message_id = %s AND mail_id IS NULL AND left_out = ''
    ORDER BY wave LIMIT 1
"""
