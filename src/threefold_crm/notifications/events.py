"""Decides which changes of records are events, and whom they concern.

records/service.py calls these functions after each write, so they cover the pages, the API and incoming e-mail alike. A
case concerns its assignee and its watchers. Without an assignee, a customer's message also concerns the last employee
who answered.

A text mentions a colleague with @Name. Case, accents and the amount of white space do not matter. The longest full name
wins. A first name alone counts if only one colleague has it. The @ of an e-mail address or a URL is no mention.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping
from typing import Final
from uuid import UUID

from psycopg import sql

from threefold_crm.model.record_types import CASES
from threefold_crm.notifications import event_types, inbox, unread
from threefold_crm.notifications.inbox import Notice, notify
from threefold_crm.request_context import RecordChange, Row, Tx

_AT: Final = re.compile(r"(?<![\w@/])@(?=\w)")
_GOES_ON: Final = re.compile(r"\w|[-.@]\w")  # the text has a longer name, a domain or an address
# Letters without a decomposition in Unicode, and the typographic apostrophe.
_PLAIN: Final = str.maketrans("\u0142\u00f8\u0111\u00f0\u0131\u2019", "loddi'")

_ACTIVITY: Final = "activity"  # the live event for a new message, which may leave its case unchanged


def has_mention(text: str) -> bool:
    """Whether the text may mention someone. Most texts do not, and then need no list of names."""
    return _AT.search(text) is not None


def mentioned(text: str, people: Mapping[UUID, str]) -> set[UUID]:
    """The ids of the mentioned people. ``people``: the full name for each id."""
    ids_by_name = _ids_by_name(people)
    lengths = sorted({len(name) for name in ids_by_name}, reverse=True)
    plain = _plain(text)
    found: set[UUID] = set()
    for at in _AT.finditer(plain):
        names = (plain[at.end() : at.end() + n] for n in lengths if not _GOES_ON.match(plain, at.end() + n))
        found.update(next((ids_by_name[name] for name in names if name in ids_by_name), ()))
    return found


def _ids_by_name(people: Mapping[UUID, str]) -> dict[str, list[UUID]]:
    full: dict[str, list[UUID]] = {}
    first: dict[str, list[UUID]] = {}
    for id_, name in people.items():
        if plain := _plain(name):
            full.setdefault(plain, []).append(id_)
            first.setdefault(plain.partition(" ")[0], []).append(id_)
    return {name: ids for name, ids in first.items() if len(ids) == 1} | full


def _plain(text: str) -> str:
    letters = unicodedata.normalize("NFKD", text.casefold())
    return " ".join("".join(each for each in letters if not unicodedata.combining(each)).translate(_PLAIN).split())


async def after_create(tx: Tx, kind: str, row: Row) -> None:
    """Handle a new record of any type."""
    if kind in CASES:
        await _case_opened(tx, kind, row)
    elif kind == "interactions":
        await _message_added(tx, row)
    elif kind == "notes":
        await mention(tx, *_record_of(row), row["body"], interaction=row["id"])


async def after_update(tx: Tx, kind: str, old: Row, new: Row) -> None:
    """Handle a changed record of any type. A case is locked."""
    if kind in CASES:
        await _case_changed(tx, kind, old, new)
    elif kind in ("interactions", "notes") and new["body"] != old["body"]:
        await mention(tx, *_record_of(new), new["body"], interaction=new["id"], before=old["body"])


async def mention(
    tx: Tx, kind: str, record: UUID, text: str, *, interaction: UUID | None = None, before: str = ""
) -> None:
    """Notify the colleagues that an employee's text mentions. ``before``: the text before an edit."""
    if tx.actor.is_customer or tx.actor.user is None or not has_mention(text):
        return
    people = await inbox.colleagues(tx.connection)
    added = mentioned(text, people) - mentioned(before, people)
    await notify(tx, Notice(event_types.MENTION, kind, record, interaction), added)


async def escalated(tx: Tx, kind: str, case: Row) -> None:
    """An escalation also concerns the team of the case; without an assignee and a team, the administrators."""
    params = {"team": case["team_id"], "unowned": case["team_id"] is None and case["assignee_id"] is None}
    rows = await (await tx.connection.execute(_RESPONSIBLE, params)).fetchall()
    users = [*_followers(case), *(row["id"] for row in rows)]
    await notify(tx, Notice(event_types.ESCALATED, kind, case["id"]), users)


async def _case_opened(tx: Tx, kind: str, case: Row) -> None:
    await unread.count_message(tx, kind, case["id"], replied=False)
    await mention(tx, kind, case["id"], case["body"])
    if case["assignee_id"] is not None:
        await notify(tx, Notice(event_types.ASSIGNED, kind, case["id"]), [case["assignee_id"]])
    elif case["status"] not in unread.ENDED:
        rows = await (await tx.connection.execute(_SUBSCRIBERS, [event_types.UNASSIGNED.name])).fetchall()
        await notify(tx, Notice(event_types.UNASSIGNED, kind, case["id"]), [row["user_id"] for row in rows])


async def _case_changed(tx: Tx, kind: str, old: Row, new: Row) -> None:
    assignee = new["assignee_id"] if new["assignee_id"] != old["assignee_id"] else None
    await notify(tx, Notice(event_types.ASSIGNED, kind, new["id"]), [assignee])
    if new["status"] != old["status"]:
        await unread.note_status(tx, kind, new["id"], old["status"], new["status"])
        others = [user for user in _followers(new) if user != assignee]
        await notify(tx, Notice(event_types.STATUS, kind, new["id"], status=new["status"]), others)


async def _message_added(tx: Tx, message: Row) -> None:
    kind, record = _record_of(message)
    await mention(tx, kind, record, message["body"], interaction=message["id"])
    if kind not in CASES:
        return
    from_customer = message["direction"] == "in"
    case = await unread.count_message(tx, kind, record, replied=None if message["internal"] else from_customer)
    tx.changed.add(RecordChange(_ACTIVITY, record))
    event = event_types.NOTE if message["internal"] else event_types.CUSTOMER if from_customer else event_types.ANSWER
    users = _followers(case)
    if from_customer and case["assignee_id"] is None:
        users.append(await _last_answerer(tx, kind, record))
    await notify(tx, Notice(event, kind, record, message["id"]), users)


async def _last_answerer(tx: Tx, kind: str, case: UUID) -> UUID | None:
    statement = sql.SQL(_LAST_ANSWERER).format(sql.Identifier(unread.CASE_COLUMN[kind]))
    row = await (await tx.connection.execute(statement, [case])).fetchone()
    return row["created_by"] if row else None


def _record_of(message: Row) -> tuple[str, UUID]:
    """The record whose page shows an interaction or a note."""
    for kind, column in (*unread.CASE_COLUMN.items(), ("contacts", "contact_id")):
        if message.get(column) is not None:
            return kind, message[column]
    return "accounts", message["account_id"]


def _followers(case: Row) -> list[UUID | None]:
    return [case["assignee_id"], *case["watchers"]]


_LAST_ANSWERER: Final = """
    SELECT created_by FROM crm.interactions WHERE {} = %s AND direction = 'out' AND NOT internal AND deleted_at IS NULL
    ORDER BY created_at DESC, id DESC LIMIT 1
"""
_SUBSCRIBERS: Final = "SELECT user_id FROM crm.notification_choices WHERE event = %s AND (on_page OR by_mail)"
_RESPONSIBLE: Final = """
    SELECT id FROM crm.users WHERE role <> 'customer' AND deleted_at IS NULL
    AND (team_id = %(team)s OR %(unowned)s AND role = 'administrator')
"""
