"""The notifications of users, and their choices: store them, list them, mark them as read, and expire them.

`notify` stores notifications and queues their e-mails in the transaction of the change, so each one exists exactly
once. It only inserts rows and locks no record, so it cannot take part in a deadlock. The actor, customers and inactive
users are never notified.

A notification holds ids. Its text is read from the records when it is shown, so it follows merges and erasures.
Statements that change several notifications skip locked rows, so two of them cannot deadlock.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from uuid import UUID

from threefold_crm.datalog.change_hub import NOTIFICATIONS
from threefold_crm.mail_out import mail_queue
from threefold_crm.model.permissions import Actor
from threefold_crm.model.record_types import CASES
from threefold_crm.notifications.event_types import EVENT_TYPES, Channels, EventType, headline, link
from threefold_crm.request_context import Connection, RecordChange, Row, Tx

_FOOTER: Final = "You can choose which e-mails you receive on the page Notification settings."

LIFETIME: Final = timedelta(days=90)
MAX_COUNT: Final = 100  # unread notifications are counted up to this number
_EXPIRED_AT_ONCE: Final = 2_000


@dataclass(frozen=True, slots=True)
class Notice:
    """One event of one record. ``interaction``: its interaction or note. ``status``: the new status of a case."""

    event: EventType
    kind: str
    record: UUID
    interaction: UUID | None = None
    status: str = ""


_Collected = list[tuple[Notice, frozenset[UUID]]]
_collected: ContextVar[_Collected | None] = ContextVar("collected_notices", default=None)


async def notify(tx: Tx, notice: Notice, users: Iterable[UUID | None]) -> None:
    """Notify the users, each as they have chosen. Within `notify_together`, this happens at the end of the block."""
    wanted = frozenset(user for user in users if user is not None and user != tx.actor.user)
    if not wanted:
        return
    collected = _collected.get()
    if collected is None:
        await _deliver(tx, notice, 1, wanted)
    else:
        collected.append((notice, wanted))


@asynccontextmanager
async def notify_together(tx: Tx) -> AsyncIterator[None]:
    """A bulk change: each user gets one notification for each type of event, with the number of records.

    If the block raises an exception, no user is notified.
    """
    collected: _Collected = []
    token = _collected.set(collected)
    try:
        yield
    finally:
        _collected.reset(token)
    groups: dict[tuple[UUID, EventType, str], dict[UUID, Notice]] = {}
    for notice, users in collected:
        for user in users:
            groups.setdefault((user, notice.event, notice.kind), {})[notice.record] = notice
    for (user, _, _), notices in groups.items():
        await _deliver(tx, next(iter(notices.values())), len(notices), [user])


async def _deliver(tx: Tx, notice: Notice, count: int, users: Iterable[UUID]) -> None:
    recipients = sorted(users)
    params = {
        "users": recipients,
        "ids": [tx.new_id() for _ in recipients],
        "event": notice.event.name,
        "kind": notice.kind,
        "record": notice.record if count == 1 else None,
        "count": count,
        "interaction": notice.interaction if count == 1 else None,
        "status": notice.status,
        "actor": tx.actor.user,
        "on_page": notice.event.default.on_page,
        "by_mail": notice.event.default.by_mail,
        "secondary": notice.event.secondary,
    }
    for row in await (await tx.connection.execute(_INSERT, params)).fetchall():
        if row["on_page"]:
            tx.changed.add(RecordChange(NOTIFICATIONS, row["user_id"]))
        if row["by_mail"]:
            await mail_queue.enqueue(tx, _letter(await for_mail(tx.connection, row["id"])))


def _letter(row: Row) -> mail_queue.Letter:
    subject = f"{row['headline']}: {row['title']}" if row["title"] else row["headline"]
    text = "\n\n".join(filter(None, (subject, row["body"], _FOOTER)))
    is_case = row["record_kind"] in CASES and row["record_id"] is not None
    return mail_queue.Letter(
        "notification",
        row["to_address"],
        row["to_name"],
        subject,
        text,
        link=row["link"],
        case=(row["record_kind"], row["record_id"]) if is_case else None,
        contact_id=row["contact_id"],
        user_id=row["user_id"],
    )


# now() is the same during a transaction, so `earlier` has its notifications. It never repeats an event.
_INSERT: Final = """
    INSERT INTO crm.notifications
        (id, user_id, event, record_kind, record_id, records, interaction_id, status, actor_id, on_page, by_mail)
    SELECT id, user_id, %(event)s, %(kind)s, %(record)s, %(count)s, %(interaction)s, %(status)s, %(actor)s,
           on_page, by_mail
    FROM (
        SELECT w.id, w.user_id, coalesce(c.on_page, %(on_page)s) AND earlier.on_page IS NOT TRUE AS on_page,
               coalesce(c.by_mail, %(by_mail)s) AND earlier.by_mail IS NOT TRUE AS by_mail
        FROM unnest(%(ids)s::uuid[], %(users)s::uuid[]) w (id, user_id)
        JOIN crm.users u ON u.id = w.user_id AND u.role <> 'customer' AND u.active AND u.deleted_at IS NULL
        LEFT JOIN crm.notification_choices c ON c.event = %(event)s AND c.user_id = w.user_id,
        LATERAL (SELECT bool_or(n.on_page) AS on_page, bool_or(n.by_mail) AS by_mail FROM crm.notifications n
                 WHERE n.user_id = w.user_id AND n.at = now() AND n.record_id = %(record)s
                 AND (%(secondary)s OR n.event = %(event)s)) earlier
    ) chosen WHERE on_page OR by_mail
    RETURNING id, user_id, on_page, by_mail
"""


async def count_unread(connection: Connection, actor: Actor) -> int:
    """The number of unread notifications, at most `MAX_COUNT`."""
    cursor = await connection.execute(_COUNT, [actor.user, MAX_COUNT])
    return int((await cursor.fetchall())[0]["count"])


async def newest(connection: Connection, actor: Actor, limit: int, before: UUID | None = None) -> list[Row]:
    """The actor's notifications, newest first. ``before``: the last notification of the previous page."""
    statement = _DESCRIBED.format(which=_NEWEST.format(before=_BEFORE if before else ""), body="left(m.body, 160)")
    cursor = await connection.execute(statement, {"user": actor.user, "before": before, "limit": limit})
    return [_with_texts(row) for row in await cursor.fetchall()]


async def for_mail(connection: Connection, id_: UUID) -> Row:
    """One notification, with the whole message and the address of its user."""
    statement = _DESCRIBED.format(which="SELECT * FROM crm.notifications WHERE id = %s", body="m.body")
    return _with_texts((await (await connection.execute(statement, [id_])).fetchall())[0])


def _with_texts(row: Row) -> Row:
    event = EVENT_TYPES[row["event"]]
    text = headline(event, row["records"], who=row["who"], customer=row["customer"], status=row["status"])
    return row | {"headline": text, "link": link(event, row["record_kind"], row["record_id"], row["user_id"])}


async def mark_read(tx: Tx, ids: Sequence[UUID]) -> None:
    """Mark some of the actor's notifications as read. Other ids are ignored."""
    if ids:
        await _mark(tx, _MARK.format(which="id = ANY(%(which)s)"), list(ids))


async def mark_all_read(tx: Tx, newest_shown: UUID) -> None:
    """Mark the actor's notifications as read, except those that are newer than the page."""
    which = "at <= (SELECT at FROM crm.notifications WHERE id = %(which)s)"
    await _mark(tx, _MARK.format(which=which), newest_shown)


async def _mark(tx: Tx, statement: str, which: object) -> None:
    cursor = await tx.connection.execute(statement.encode(), {"user": tx.actor.user, "which": which})
    if cursor.rowcount and tx.actor.user is not None:
        tx.changed.add(RecordChange(NOTIFICATIONS, tx.actor.user))


async def expire(tx: Tx) -> None:
    """Delete a limited number of notifications that are older than `LIFETIME`."""
    await tx.connection.execute(_EXPIRE, [LIFETIME, _EXPIRED_AT_ONCE])


async def choices(connection: Connection, actor: Actor) -> dict[str, Channels]:
    """The actor's channels for each type of event."""
    cursor = await connection.execute(
        "SELECT * FROM crm.notification_choices WHERE event = ANY(%s) AND user_id = %s", [list(EVENT_TYPES), actor.user]
    )
    chosen = {row["event"]: Channels(row["on_page"], row["by_mail"]) for row in await cursor.fetchall()}
    return {name: chosen.get(name, event.default) for name, event in EVENT_TYPES.items()}


async def choose(tx: Tx, chosen: Mapping[str, Channels]) -> None:
    """Set the actor's channels for some types of events."""
    for name, channels in sorted(chosen.items()):
        await tx.connection.execute(_CHOOSE, [name, tx.actor.user, channels.on_page, channels.by_mail])


async def colleagues(connection: Connection) -> dict[UUID, str]:
    """The names of the users who can be mentioned."""
    cursor = await connection.execute(
        "SELECT id, full_name FROM crm.users WHERE role <> 'customer' AND deleted_at IS NULL AND active"
        " ORDER BY full_name, id LIMIT 1000"
    )
    return {row["id"]: row["full_name"] for row in await cursor.fetchall()}


async def administrators(connection: Connection) -> list[UUID]:
    """Return the active administrators, also those who have not enrolled a device yet."""
    query = "SELECT id FROM crm.users WHERE role = 'administrator' AND active AND deleted_at IS NULL"
    return [row["id"] for row in await (await connection.execute(query)).fetchall()]


_COUNT: Final = """
    SELECT count(*) FROM (SELECT FROM crm.notifications WHERE user_id = %s AND on_page AND read_at IS NULL LIMIT %s) n
"""
_NEWEST: Final = """
    SELECT * FROM crm.notifications WHERE user_id = %(user)s AND on_page {before}
    ORDER BY at DESC, id DESC LIMIT %(limit)s
"""
_BEFORE: Final = "AND (at, id) < ((SELECT at FROM crm.notifications WHERE id = %(before)s), %(before)s)"
_DESCRIBED: Final = """
    SELECT n.*, coalesce('#' || q.number || ' ' || q.subject, '#' || r.number || ' ' || r.subject, a.name, c.full_name,
                         p.partner) AS title, {body} AS body,
           coalesce((SELECT nullif(sender, '') FROM crm.incoming_mail i WHERE i.interaction_id = n.interaction_id
                     AND i.outcome = 'answer' AND i.contact_id <> c.id LIMIT 1), c.full_name) AS customer,
           c.id AS contact_id, actor.full_name AS who, u.full_name AS to_name,
           u.email AS to_address
    FROM ({which}) n
    LEFT JOIN crm.queries q ON n.record_kind = 'queries' AND q.id = n.record_id
    LEFT JOIN crm.requests r ON n.record_kind = 'requests' AND r.id = n.record_id
    LEFT JOIN crm.accounts a ON n.record_kind = 'accounts' AND a.id = n.record_id
    LEFT JOIN crm.plan_agreements p ON n.record_kind = 'plan_agreements' AND p.id = n.record_id
    LEFT JOIN crm.contacts c ON c.id = coalesce(q.contact_id, r.contact_id, n.record_id)
    LEFT JOIN LATERAL (SELECT body FROM crm.interactions WHERE id = n.interaction_id AND deleted_at IS NULL
                       UNION ALL SELECT body FROM crm.notes WHERE id = n.interaction_id AND deleted_at IS NULL
                       LIMIT 1) m ON true
    LEFT JOIN crm.users actor ON actor.id = n.actor_id
    LEFT JOIN crm.users u ON u.id = n.user_id
    ORDER BY n.at DESC, n.id DESC
"""
_MARK: Final = """
    UPDATE crm.notifications SET read_at = now() WHERE id IN (
        SELECT id FROM crm.notifications WHERE user_id = %(user)s AND on_page AND read_at IS NULL AND {which}
        FOR UPDATE SKIP LOCKED)
"""
_EXPIRE: Final = """
    DELETE FROM crm.notifications WHERE id = ANY(ARRAY(
        SELECT id FROM crm.notifications WHERE at < now() - %s ORDER BY at LIMIT %s FOR UPDATE SKIP LOCKED))
"""
_CHOOSE: Final = """
    INSERT INTO crm.notification_choices (event, user_id, on_page, by_mail) VALUES (%s, %s, %s, %s)
    ON CONFLICT (event, user_id) DO UPDATE SET on_page = excluded.on_page, by_mail = excluded.by_mail
"""
