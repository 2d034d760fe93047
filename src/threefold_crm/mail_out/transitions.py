"""The changes of a message's state while it is sent. Each is one conditional statement; sender.py has their order."""

from __future__ import annotations

from datetime import timedelta
from itertools import groupby
from operator import itemgetter
from typing import Any, Final
from uuid import UUID

from threefold.kernel.report import log_event
from threefold_crm.mail_out import attempts, outreach_mail, recipients
from threefold_crm.mail_out.account_limits import Limits
from threefold_crm.mail_out.compose import OutgoingFile
from threefold_crm.mail_out.mail_queue import LIVE_KIND, MAX_ERROR
from threefold_crm.mail_out.sent_journal import Accepted
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

_PIECE_BYTES: Final = 256 * 1024  # libpq keeps a buffer of the largest row for as long as the connection lives
_NOTIFICATION_RETENTION: Final = timedelta(days=30)
_MAX_WAIT_FOR_LIMIT: Final = timedelta(days=30)
_MAX_RETURNS: Final = 48  # of one message for a limit, an hour apart


async def pending_work(connection: Connection, *, outreach: bool = False) -> Row:
    """The row of crm.mail_server, whether messages are ``due`` or ``outdated``, and the ``claims`` in progress.

    Each claim is given with its last heartbeat. ``outreach``: ``due`` is about outreach, else about all other messages.
    ``paused``: the error is a refusal of the account, so a successful login does not end it.
    ``is_elsewhere``: no sender has seen this queue in this copy of the database yet.
    """
    statement = _PENDING.format(which=_WHICH[outreach]).encode()
    return (await (await connection.execute(statement, {"retention": _NOTIFICATION_RETENTION})).fetchall())[0]


async def set_server_state(tx: Tx, *, configured: bool, error: str) -> None:
    await tx.connection.execute(_SERVER_STATE, {"configured": configured, "error": error})
    tx.changed.add(RecordChange(LIVE_KIND, UUID(int=0)))


async def hold_if_repeated(tx: Tx) -> None:
    """Hold the queue of a copy or an earlier moment, if it has anything that the original may have sent since."""
    (server,) = await (await tx.connection.execute(_HOLD)).fetchall()
    tx.changed.add(RecordChange(LIVE_KIND, UUID(int=0)))
    if server["on_hold"]:
        log_event("outgoing mail is held", level="warning", reason=attempts.ON_HOLD)


async def set_limits(tx: Tx, limits: Limits) -> None:
    await tx.connection.execute("UPDATE crm.mail_server SET per_day = %s, per_minute = %s", limits)


async def pause_queue(tx: Tx, error: str) -> None:
    """Show a refusal of the account. If it may end by itself, the waiting messages do not expire meanwhile."""
    if attempts.cause_of(error) is not attempts.RefusalCause.BLOCKED:
        await tx.connection.execute(_PROLONG, [_MAX_WAIT_FOR_LIMIT])
    await set_server_state(tx, configured=True, error=error)


async def hold_returned(tx: Tx, sent: Accepted, words: str, failed: list[str]) -> bool:
    """Queue a message again that the provider took and returned for a limit. False: it must not be repeated.

    Any recipient can write such a bounce. So it never delays other answers, and outreach only for a part of the hour.
    ``failed``: the addresses that the bounce names. Another address means that the message arrived and was forwarded.
    """
    error = f"the mail server returned a message: {' '.join(words.split())}"[:MAX_ERROR]
    values = {"id": sent[0], "resends": sent[1], "error": error, "failed": failed}
    if sent[1] >= _MAX_RETURNS or not await _change(tx, _RETURNED, values):
        return False
    await pause_queue(tx, error)
    await tx.connection.execute(_PAUSE_OUTREACH, values)
    return True


async def expire(tx: Tx) -> None:
    """Give up the messages that have waited too long, and delete old notifications."""
    await _change(tx, _EXPIRE, {"unconfigured": attempts.NOT_CONFIGURED})
    await tx.connection.execute(_DELETE_NOTIFICATIONS, {"retention": _NOTIFICATION_RETENTION})


async def lease(tx: Tx, duration: timedelta, *, outreach: bool = False, paused: bool = False) -> Row | None:
    """The next due message, with its token and the company's words. Other senders pass over it for ``duration``.

    The lease only avoids double work. `claim` decides, so this commit does not wait for the stores.
    ``paused``: held messages come last, because only another message shows whether the account is refused.
    """
    await tx.connection.execute("SET LOCAL synchronous_commit = off")
    statement = _LEASE.format(which=_WHICH[outreach], first="held," if paused else "").encode()
    while (mail := await (await tx.connection.execute(statement, [duration])).fetchone()) is not None:
        if not await _revise(tx, mail):
            return mail
    return None


async def files_of(connection: Connection, mail: Row) -> list[OutgoingFile]:
    if mail["interaction_id"] is None:
        return []
    cursor = await connection.execute(_FILES, {"answer": mail["interaction_id"], "piece": _PIECE_BYTES}, binary=True)
    files = groupby(await cursor.fetchall(), itemgetter("id", "name", "media_type"))
    return [
        OutgoingFile(name, media_type, b"".join(row["piece"] for row in rows)) for (_, name, media_type), rows in files
    ]


async def claim(tx: Tx, mail: Row, claim_id: UUID, message_id: str) -> bool:
    """Take the right to send the last byte. False: the message has changed since its lease, or was withdrawn."""
    is_outreach = mail["outreach_id"] is not None
    if is_outreach:
        await outreach_mail.lock(tx)
    if await _revise(tx, mail) or (is_outreach and not await outreach_mail.may_go(tx, mail["id"])):
        return False
    values = {name: mail[name] for name in ("id", "attempts", "resends")}
    claimed = await _change(tx, _CLAIM, values | {"claim": claim_id, "message_id": message_id})
    if claimed and is_outreach:
        await outreach_mail.count_attempt(tx, mail["id"])
    return claimed


async def heartbeat(tx: Tx, claim_id: UUID) -> None:
    await tx.connection.execute("SET LOCAL synchronous_commit = off")
    await tx.connection.execute(
        "UPDATE crm.outgoing_mail SET due_at = now() WHERE state = 'sending' AND claim = %s", [claim_id]
    )


async def record_sent(tx: Tx, accepted: Accepted, reply: str = "") -> None:
    """Record that the mail server has accepted a message.

    This also applies if another sender has taken the claim over, because the mail server has the message.
    """
    await outreach_mail.record_sent(tx, accepted[0])  # first: an erasure also locks the contact before the message
    await _change(tx, _SENT, {"id": accepted[0], "resends": accepted[1], "reply": reply[:MAX_ERROR]})


async def record_failure(tx: Tx, mail: Row, claim_id: UUID, outcome: attempts.SendingOutcome, pause: timedelta) -> None:
    """Record an attempt that failed before or after its claim. It has no effect if another attempt came later."""
    values = {name: mail[name] for name in ("id", "attempts", "resends")}
    values |= {"claim": claim_id, "pause": pause, "error": attempts.printable(outcome.reason)[:MAX_ERROR]}
    values |= {
        "final": outcome.result is attempts.Result.REJECTED,
        "unknown": outcome.result is attempts.Result.UNKNOWN,
    }
    if mail["outreach_id"] is not None:
        await outreach_mail.end_attempt(tx, mail["id"])
    held = outcome.result is attempts.Result.HELD
    if await _change(tx, _FAILURE, values | {"held": held}) and held:
        await pause_queue(tx, values["error"])


async def take_over(tx: Tx, claim_with_heartbeat: str) -> None:
    """Queue a message again whose sender has stopped. ``claim_with_heartbeat``: from `pending_work`."""
    await _change(tx, _TAKE_OVER, {"seen": claim_with_heartbeat})


async def _revise(tx: Tx, mail: Row) -> bool:
    """Withdraw or readdress a message whose records have changed. Returns whether it must not be sent as it is."""
    values = {name: mail[name] for name in ("id", "resends")}
    if await _change(tx, _WITHDRAW, values):
        return True
    recipient = await recipients.current(tx.connection, mail)
    if recipient is None or recipient["refusal"]:
        error = recipient["refusal"] if recipient else attempts.NO_RECIPIENT
        await _change(tx, _STOP, values | {"state": "cancelled", "error": error})
    elif recipient["address"] == mail["to_address"]:
        return False
    elif recipient["is_same"] and recipient["address"]:
        await _change(tx, _READDRESS, values | recipient)
    else:
        state = "failed" if mail["purpose"] == "answer" else "cancelled"
        error = attempts.NO_ADDRESS if recipient["is_same"] else attempts.OTHER_CUSTOMER
        await _change(tx, _STOP, values | {"state": state, "error": error})
    return True


async def _change(tx: Tx, statement: str, values: dict[str, Any]) -> bool:
    rows = await (await tx.connection.execute(statement.encode(), values)).fetchall()
    tx.changed.update(RecordChange(LIVE_KIND, row["id"]) for row in rows)
    return bool(rows)


_PAUSE_IS_OVER: Final = "(SELECT outreach_from <= now() FROM crm.mail_server)"
_IS_RELEASED: Final = "(SELECT NOT on_hold AND crm.origin() = ANY(origins) FROM crm.mail_server)"
_WHICH: Final = {
    False: f"{_IS_RELEASED} AND m.outreach_id IS NULL",
    True: f"{_IS_RELEASED} AND {outreach_mail.MAY_GO} AND {_PAUSE_IS_OVER}",
}
_HOLD: Final = """
    UPDATE crm.mail_server SET origins = array_remove(origins, crm.origin()) || crm.origin(),
        on_hold = on_hold OR EXISTS (SELECT FROM crm.outgoing_mail WHERE state IN ('waiting', 'sending'))
                          OR EXISTS (SELECT FROM crm.outreach_messages WHERE state = 'running')
    RETURNING on_hold
"""
_SERVER_STATE: Final = """
    UPDATE crm.mail_server SET configured = %(configured)s, error = %(error)s,
        since = CASE WHEN error <> '' AND %(error)s <> '' THEN since ELSE now() END
    WHERE %(error)s <> '' OR configured <> %(configured)s OR outreach_from <= now()
"""
_PROLONG: Final = """
    UPDATE crm.outgoing_mail SET expires_at = now() + interval '1 day' WHERE id IN (
        SELECT id FROM crm.outgoing_mail
        WHERE state = 'waiting' AND expires_at < now() + interval '12 hours' AND created_at > now() - %s
        FOR UPDATE SKIP LOCKED)
"""
_RETURNED: Final = """
    UPDATE crm.outgoing_mail SET state = 'waiting', held = true, error = %(error)s, due_at = now() + interval '1 hour',
        resends = resends + 1, message_id = NULL, accepted_as = '', claim = NULL, settled_at = NULL
    WHERE id = %(id)s AND resends = %(resends)s AND state IN ('sending', 'sent') AND NOT in_doubt
      AND (cardinality(%(failed)s::text[]) = 0 OR lower(to_address) = ANY(%(failed)s::text[])) RETURNING id
"""
_PAUSE_OUTREACH: Final = """
    UPDATE crm.mail_server SET outreach_from = now() + interval '15 minutes'
    FROM crm.outgoing_mail WHERE id = %(id)s AND outreach_id IS NOT NULL
"""
_PENDING: Final = """
    SELECT configured, error, per_day, per_minute, crm.origin() <> ALL(origins) AS is_elsewhere,
        error <> '' AND (outreach_from > now() OR EXISTS (
            SELECT FROM crm.outgoing_mail m WHERE state IN ('waiting', 'sending') AND held AND m.error = s.error
        )) AS paused,
        EXISTS (SELECT FROM crm.outgoing_mail m
                WHERE state = 'waiting' AND due_at <= now() AND expires_at > now() AND {which}) AS due,
        EXISTS (SELECT FROM crm.outgoing_mail WHERE state = 'waiting' AND expires_at <= now())
            OR EXISTS (SELECT FROM crm.outgoing_mail
                       WHERE purpose = 'notification' AND created_at < now() - %(retention)s - interval '1 day'
                         AND state NOT IN ('waiting', 'sending')) AS outdated,
        ARRAY(SELECT concat(claim, due_at) FROM crm.outgoing_mail WHERE state = 'sending') AS claims
    FROM crm.mail_server s
"""
_EXPIRE: Final = """
    UPDATE crm.outgoing_mail m SET settled_at = now(),
        state = CASE WHEN purpose IN ('answer', 'copy') THEN 'failed' ELSE 'cancelled' END,
        error = coalesce(CASE WHEN NOT s.configured THEN %(unconfigured)s END, nullif(s.error, ''), nullif(m.error, ''),
                         'it waited too long')
    FROM crm.mail_server s WHERE state = 'waiting' AND expires_at <= now() RETURNING id
"""
_DELETE_NOTIFICATIONS: Final = """
    DELETE FROM crm.outgoing_mail
    WHERE purpose = 'notification' AND created_at < now() - %(retention)s AND state NOT IN ('waiting', 'sending')
"""
_LEASE: Final = """
    UPDATE crm.outgoing_mail m SET due_at = now() + %s WHERE id = (
        SELECT id FROM crm.outgoing_mail m
        WHERE state = 'waiting' AND due_at <= now() AND expires_at > now() AND {which}
        ORDER BY {first} due_at, id LIMIT 1 FOR UPDATE SKIP LOCKED)
    RETURNING m.*, (SELECT token FROM crm.mail_tokens t WHERE t.case_id = m.case_id),
        (SELECT customer_words FROM crm.settings),
        (SELECT json_agg(json_build_array(o.purpose, o.to_name, o.to_address) ORDER BY o.to_address)
         FROM crm.outgoing_mail o
         WHERE o.interaction_id = m.interaction_id AND o.state <> 'cancelled' AND o.contact_id IN (
             WITH RECURSIVE person (id) AS (
                 SELECT m.contact_id UNION SELECT unnest(ARRAY[kept_id, dropped_id])
                 FROM person p JOIN crm.merges ON p.id IN (kept_id, dropped_id) WHERE undone_at IS NULL)
             TABLE person)
        ) AS addressees
"""
_FILES: Final = """
    SELECT a.id, name, media_type, substring(bytes FROM start FOR %(piece)s) AS piece
    FROM crm.attachments a JOIN crm.blobs USING (sha256), generate_series(1, a.size, %(piece)s::integer) start
    WHERE a.interaction_id = %(answer)s AND a.deleted_at IS NULL ORDER BY a.created_at, a.id, start
"""
_WITHDRAW: Final = """
    UPDATE crm.outgoing_mail m
    SET state = 'cancelled', error = 'the answer was deleted, changed or made internal', settled_at = now()
    WHERE id = %(id)s AND state = 'waiting' AND interaction_id IS NOT NULL AND NOT EXISTS (
        SELECT FROM crm.interactions i
        WHERE i.id = m.interaction_id AND i.deleted_at IS NULL AND NOT i.internal AND i.body = m.body)
    RETURNING id
"""
_STOP: Final = """
    UPDATE crm.outgoing_mail SET state = %(state)s, error = %(error)s, settled_at = now()
    WHERE id = %(id)s AND state = 'waiting' AND resends = %(resends)s RETURNING id
"""
_READDRESS: Final = """
    UPDATE crm.outgoing_mail SET to_address = %(address)s, to_name = %(name)s, error = '', due_at = now()
    WHERE id = %(id)s AND state = 'waiting' AND resends = %(resends)s RETURNING id
"""
_CLAIM: Final = """
    UPDATE crm.outgoing_mail
    SET state = 'sending', claim = %(claim)s, message_id = %(message_id)s, attempts = attempts + 1, due_at = now()
    WHERE id = %(id)s AND state = 'waiting' AND attempts = %(attempts)s AND resends = %(resends)s RETURNING id
"""
# A failed row without a claim has bounced already. Every row is updated, so that the commit waits for the stores.
_SENT: Final = """
    UPDATE crm.outgoing_mail SET claim = NULL, settled_at = CASE WHEN state = 'sent' THEN settled_at ELSE now() END,
        state = CASE WHEN state = 'failed' AND claim IS NULL THEN state ELSE 'sent' END,
        error = CASE WHEN state = 'failed' AND claim IS NULL THEN error ELSE '' END,
        held = false, accepted_as = coalesce(nullif(%(reply)s, ''), accepted_as)
    WHERE id = %(id)s AND resends = %(resends)s RETURNING id
"""
_FAILURE: Final = """
    UPDATE crm.outgoing_mail SET state = CASE WHEN %(final)s THEN 'failed' ELSE 'waiting' END, error = %(error)s,
        attempts = %(attempts)s + 1, in_doubt = in_doubt OR %(unknown)s, due_at = now() + %(pause)s,
        settled_at = CASE WHEN %(final)s THEN now() END, held = %(held)s
    WHERE id = %(id)s AND resends = %(resends)s
      AND (state = 'sending' AND claim = %(claim)s OR state = 'waiting' AND attempts = %(attempts)s)
    RETURNING id
"""
_TAKE_OVER: Final = """
    UPDATE crm.outgoing_mail SET state = 'waiting', in_doubt = true, due_at = now(),
        error = 'the CRM stopped before the mail server had confirmed the message'
    WHERE state = 'sending' AND concat(claim, due_at) = %(seen)s RETURNING id
"""
