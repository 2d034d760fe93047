"""Stores notifications and queues their e-mails, in the transaction of the change. So each one exists exactly once.

It only inserts rows and locks no record, so it cannot take part in a deadlock. The actor, customers and inactive users
are never notified.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from threefold_crm.datalog.change_hub import NOTIFICATIONS
from threefold_crm.mail_out import queue
from threefold_crm.model.record_types import CASES
from threefold_crm.notifications import inbox
from threefold_crm.notifications.event_types import EventType
from threefold_crm.request_context import Change, Row, Tx

_FOOTER: Final = "You can choose which e-mails you receive on the page Notification settings."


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
    """Notify the users, each as they have chosen. Within `together`, this happens at the end of the block."""
    wanted = frozenset(user for user in users if user is not None and user != tx.actor.user)
    if not wanted:
        return
    collected = _collected.get()
    if collected is None:
        await _deliver(tx, notice, 1, wanted)
    else:
        collected.append((notice, wanted))


@asynccontextmanager
async def together(tx: Tx) -> AsyncIterator[None]:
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
            tx.changed.add(Change(NOTIFICATIONS, row["user_id"]))
        if row["by_mail"]:
            await queue.enqueue(tx, _letter(await inbox.for_mail(tx.connection, row["id"])))


def _letter(row: Row) -> queue.Letter:
    subject = f"{row['headline']}: {row['title']}" if row["title"] else row["headline"]
    text = "\n\n".join(filter(None, (subject, row["body"], _FOOTER)))
    is_case = row["record_kind"] in CASES and row["record_id"] is not None
    return queue.Letter(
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
