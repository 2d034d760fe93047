"""The loop that moves messages on: it lists their recipients, starts and ends waves, and fills the queue.

Each step is one transaction that locks the message's row, and a recipient gets its e-mail in the transaction that marks
it. So any number of processes may run the loop, and a crash or a fail-over repeats nothing.

`due_share` decides how many e-mails of a message enter the queue now. They enter at even intervals, and the queue holds
only those of a few seconds. So an outage of the mail server builds no backlog. The limit itself is enforced when an
e-mail is claimed (mail_out/outreach_mail.py).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold_crm.mail_out import attempts, mail_queue, outreach_mail
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.outreach import audience, outreach_messages, results
from threefold_crm.request_context import RecordChange, Row, Tx
from threefold_crm.sql.crm_database import Database

_CATCH_UP: Final = timedelta(seconds=2)  # the loop runs about once a second
_QUEUED_SECONDS: Final = 5
_MAX_QUEUED: Final = 100


def due_share(per_minute: int, next_at: datetime, now: datetime, queued: int) -> tuple[int, datetime]:
    """The number of e-mails, and the next ``next_at``. ``queued``: those that wait for their first attempt."""
    interval = timedelta(minutes=1) / per_minute
    since = max(next_at, now - _CATCH_UP)
    room = min(per_minute * _QUEUED_SECONDS // 60 + 1, _MAX_QUEUED) - queued
    count = max(0, min((now - since) // interval + 1, room))
    return count, since + count * interval


async def run(database: Database, clock: Clock, allowed: Callable[[], bool], poll_s: float = 1.0) -> None:
    """Run until cancelled. ``allowed``: False in read-only mode."""
    while True:
        if allowed() and database.watch.writable:
            with suppress(Unavailable):
                await step(database)
        await clock.sleep(poll_s)


async def step(database: Database) -> None:
    async with database.read() as connection:
        due = await (await connection.execute(f"SELECT id {_DUE} ORDER BY id")).fetchall()
    for each in due:
        async with database.write(SYSTEM) as tx:
            cursor = await tx.connection.execute(f"SELECT * {_DUE} AND id = %s FOR UPDATE SKIP LOCKED", [each["id"]])
            if message := await cursor.fetchone():
                await _advance(tx, message)


async def _advance(tx: Tx, message: Row) -> None:
    if not message["listed"]:
        await audience.write_recipients(tx, message)
        await tx.connection.execute("UPDATE crm.outreach_messages SET listed = true WHERE id = %s", [message["id"]])
        tx.changed.add(RecordChange(outreach_messages.LIVE_KIND, message["incident_id"]))
        return
    queued, held = (await (await tx.connection.execute(_UNTRIED, [message["id"]])).fetchall())[0].values()
    following = await outreach_messages.next_wave(tx.connection, message["id"])
    if message["wave"] is not None:
        if following is not None and following <= message["wave"]:  # a wider scope can add to an earlier wave
            await _fill_queue(tx, message, queued)
            return
        if queued or (held and following is None):  # not finished while the account is refused
            return
        await _end_wave(tx, message)
        if following is not None and not message["automatic"]:
            await _set(tx, message, "held", None)
            return
    if following is not None:
        await _start_wave(tx, message, following)
        await _fill_queue(tx, message | {"wave": following}, queued)
    elif await audience.replace_lost_recipients(tx, message["id"]):
        await _set(tx, message, "running", None)
    else:
        await _set(tx, message, "done", None)


async def _start_wave(tx: Tx, message: Row, wave: int) -> None:
    await _set(tx, message, "running", wave)
    waiting = (await results.of_message(tx.connection, message, wave)).total["waiting"]
    text = f"group {wave} started: {waiting:,} to tell among {audience.WAVES[wave]}"
    await outreach_messages.note(tx, message, "wave-started", text, wave=wave, waiting=waiting)


async def _end_wave(tx: Tx, message: Row) -> None:
    """Every e-mail of the wave has had an attempt. A deferred one does not hold back the next wave."""
    wave = message["wave"]
    counts = (await results.of_message(tx.connection, message, wave)).total
    text = (
        f"group {wave} ended: {counts['reached']:,} sent, {counts['failed']:,} failed, {counts['left_out']:,} left out"
    )
    text += f", {counts['waiting']:,} to be tried again" if counts["waiting"] else ""
    await outreach_messages.note(
        tx, message, "wave-ended", text, wave=wave, sent=counts["reached"], failed=counts["failed"]
    )


async def _set(tx: Tx, message: Row, state: str, wave: int | None) -> None:
    await tx.connection.execute(
        "UPDATE crm.outreach_messages SET state = %s, wave = %s WHERE id = %s", [state, wave, message["id"]]
    )
    tx.changed.add(RecordChange(outreach_messages.LIVE_KIND, message["incident_id"]))


async def _fill_queue(tx: Tx, message: Row, queued: int) -> None:
    count, next_at = due_share(message["per_minute"], message["next_at"], tx.now, queued)
    if not count:
        return
    await tx.connection.execute("UPDATE crm.outreach_messages SET next_at = %s WHERE id = %s", [next_at, message["id"]])
    cursor = await tx.connection.execute(_PENDING, [message["id"], message["wave"], count])
    contacts = sorted(row["contact_id"] for row in await cursor.fetchall())
    people = {contact: await outreach_mail.lock_person(tx, contact) for contact in contacts}  # before other locks
    wording = await outreach_messages.wording_of(tx.connection, message)
    for contact, person in people.items():
        left_out = await outreach_mail.refusal(tx.connection, message["id"], person)
        mail = None if left_out else await _enqueue(tx, message["id"], contact, person, wording)
        await tx.connection.execute(_MARK, [left_out, mail, message["id"], contact])


async def _enqueue(tx: Tx, message: UUID, contact: UUID, person: Row, wording: outreach_messages.Wording) -> UUID:
    subject, body = await wording.for_person(tx.connection, person)
    address, name = person["email"], person["full_name"]
    letter = mail_queue.Letter(attempts.OUTREACH, address, name, subject, body, contact_id=contact, outreach_id=message)
    return await mail_queue.enqueue(tx, letter)


_DUE: Final = "FROM crm.outreach_messages WHERE (state = 'running' OR state IN ('paused', 'held') AND NOT listed)"
_UNTRIED: Final = """
    WITH open AS MATERIALIZED (
        SELECT outreach_id, state, attempts, held FROM crm.outgoing_mail WHERE state IN ('waiting', 'sending'))
    SELECT count(*) FILTER (WHERE state = 'sending' OR attempts = 0), bool_or(held) FROM open WHERE outreach_id = %s
"""
_PENDING: Final = """
    SELECT contact_id FROM crm.outreach_recipients
    WHERE message_id = %s AND wave <= %s AND mail_id IS NULL AND left_out = '' ORDER BY wave, contact_id LIMIT %s
"""
_MARK: Final = """
    UPDATE crm.outreach_recipients SET left_out = %s, mail_id = %s WHERE message_id = %s AND contact_id = %s
"""
