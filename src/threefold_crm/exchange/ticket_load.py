"""Writes the issues and messages that ticket_plan.py has planned.

Plain statements write them, so they cause no e-mail and no notification. The issues get no deadlines, because the
service levels of this CRM did not apply to them. The statements contain no data of the file.
"""

# ruff: noqa: S608 - see above

from __future__ import annotations

from typing import Final

from threefold_crm.exchange.import_load import ImportLoader
from threefold_crm.exchange.import_plan import REPLAN, Progress
from threefold_crm.exchange.ticket_plan import NEW_CONTACTS

_BATCH: Final = 5_000
_WITH_MESSAGES: Final = """
    LATERAL (
        SELECT min(text) FILTER (WHERE is_body) AS body, max(at) AS last_at,
               min(at) FILTER (WHERE NOT incoming AND NOT internal AND is_dated
                               AND (at > s._created OR NOT s.is_ticket)) AS answered_at
        FROM messages WHERE place = s.place) m
"""
# The fields of a new issue. Without the time of creation, the other times would give false durations.
_NEW_ISSUE: Final = {
    "contact_id": "_contact",
    "account_id": "coalesce(_account, (SELECT account_id FROM crm.contacts WHERE id = _contact))",
    "subject": "coalesce(subject, nullif(left(split_part(m.body, E'\\n', 1), 80), ''), '(No subject)')",
    "body": "coalesce(m.body, '')",
    "status": "coalesce(status, CASE WHEN resolved_at IS NULL THEN 'open' ELSE 'closed' END)",
    "priority": "coalesce(priority, 3)",
    "assignee_id": "_owner",
    "first_responded_at": "CASE WHEN _created IS NOT NULL THEN coalesce(s.answered_at, m.answered_at) END",
    "resolved_at": (
        "CASE WHEN _created IS NOT NULL AND (status IN ('answered', 'closed')) IS NOT FALSE THEN resolved_at END"
    ),
    "created_at": "coalesce(_created, now())",
    "updated_at": "greatest(coalesce(_created, now()), resolved_at, updated_at, last_at)",
}
_CREATE: Final = f"""
    INSERT INTO crm.queries AS t (id, created_by, created_on, {", ".join(_NEW_ISSUE)})
    SELECT _query, NULL, NULL, {", ".join(_NEW_ISSUE.values())}
    FROM tickets s, {_WITH_MESSAGES} WHERE verdict = 'create'
"""
_UPDATED: Final = """(
    coalesce(s.status, t.status), coalesce(s.priority, t.priority), coalesce(s._owner, t.assignee_id),
    coalesce(t.first_responded_at, CASE WHEN s.answered_at >= t.created_at THEN s.answered_at
                                        WHEN s.reply_at > t.created_at THEN s.reply_at END),
    CASE WHEN coalesce(s.status, t.status) NOT IN ('answered', 'closed') THEN NULL
         WHEN s.resolved_at >= t.created_at THEN s.resolved_at ELSE t.resolved_at END,
    CASE coalesce(s.status, t.status) WHEN 'waiting' THEN t.paused_at END)
"""
_UPDATE: Final = f"""
    UPDATE crm.queries t SET (status, priority, assignee_id, first_responded_at, resolved_at, paused_at) = {_UPDATED}
    FROM (SELECT s.*, m.answered_at AS reply_at FROM tickets s, {_WITH_MESSAGES} WHERE verdict = 'update') s
    WHERE t.id = s._id AND t.deleted_at IS NULL AND {_UPDATED}
        IS DISTINCT FROM (t.status, t.priority, t.assignee_id, t.first_responded_at, t.resolved_at, t.paused_at)
"""
_PLANNED_RECORDS: Final = f"""
    SELECT r.*, concat_ws(', ', coalesce(c.full_name, n.full_name),
        nullif(nullif(coalesce(c.email, n.email), ''), coalesce(c.full_name, n.full_name))) AS customer
    FROM (
        SELECT s.row, s.verdict, {", ".join(f"{value} AS {name}" for name, value in _NEW_ISSUE.items())}
        FROM shown s, {_WITH_MESSAGES} WHERE s.verdict = 'create'
        UNION ALL
        SELECT s.row, s.verdict, t.contact_id, t.account_id, t.subject, t.body, u.status, u.priority, u.assignee,
               u.answered, u.resolved, t.created_at, now()
        FROM (SELECT s.*, m.answered_at AS reply_at FROM shown s, {_WITH_MESSAGES} WHERE verdict = 'update') s
            JOIN crm.queries t ON t.id = s._id,
            LATERAL (VALUES {_UPDATED}) u (status, priority, assignee, answered, resolved, paused)
    ) r LEFT JOIN crm.contacts c ON c.id = r.contact_id
        LEFT JOIN ({NEW_CONTACTS}) n (id, full_name, email) ON n.id = r.contact_id
"""
# The queue's filters read whether an issue is open, and whether the customer wrote last, from crm.case_activity.
NOTE_ACTIVITY: Final = """
    UPDATE crm.case_activity a SET is_open = q.status NOT IN ('answered', 'closed'), replied = coalesce((
        SELECT direction = 'in' FROM crm.interactions WHERE query_id = q.id AND NOT internal AND deleted_at IS NULL
        ORDER BY created_at DESC, id DESC LIMIT 1), false)
    FROM crm.queries q WHERE q.id = a.case_id AND q.id IN ({issues});
    CALL crm.find_customer_replies()
"""


class TicketLoader(ImportLoader):
    async def write(self, progress: Progress) -> None:
        plan, updated = self._plan, "SELECT _id FROM tickets WHERE verdict = 'update'"
        await self._lock("accounts", "SELECT _account FROM tickets", "KEY SHARE")
        await self._lock("contacts", "SELECT _found FROM tickets", "KEY SHARE")
        await self._lock("queries", updated, "NO KEY UPDATE")
        await self._noted("accounts", f"INSERT INTO crm.accounts AS t (id, name) {plan.new_accounts()}", created=True)
        contacts = f"INSERT INTO crm.contacts AS t (id, full_name, email, phone, account_id) {NEW_CONTACTS}"
        await self._noted("contacts", contacts, created=True)
        await plan.run("CREATE INDEX ON tickets (place); CREATE INDEX ON messages (place)")
        many = (await plan.run("SELECT count(*) n FROM tickets"))[0]["n"]
        for start in range(0, many, _BATCH):
            progress("writing", start * plan.last_row // many)
            batch = f"s.place > {start} AND s.place <= {start + _BATCH}"
            await self._noted("queries", f"{_CREATE} AND {batch} ORDER BY s.place", created=True)
            await plan.run(f"{REPLAN}; {self._messages(batch, 'create')}")  # an undo deletes them with their issue
            await self._noted("queries", f"{_UPDATE} AND {batch}", created=False)
            await self._noted("interactions", self._messages(batch, "update"), created=True)
            await self._merge_search_index()
        await plan.run(
            "INSERT INTO crm.imported_tickets SELECT _query, number, CASE WHEN number IS NULL THEN ticket"
            " ELSE record END FROM tickets WHERE verdict = 'create'"
        )
        if plan.last_row > _BATCH:
            await plan.run("ANALYZE (SKIP_LOCKED) crm.queries, crm.interactions, crm.imported_tickets")
        await plan.run(NOTE_ACTIVITY.format(issues=updated))

    def planned_records(self) -> str:
        return _PLANNED_RECORDS

    def _messages(self, batch: str, verdict: str) -> str:
        return f"""
            INSERT INTO crm.interactions AS t (id, query_id, contact_id, account_id, channel, direction, internal, body,
                                               created_at, created_by, created_on)
            SELECT {self._plan.new_id("row_number() OVER (ORDER BY part, row, piece)")}, q.id, q.contact_id,
                   q.account_id, CASE WHEN internal THEN 'note' ELSE 'mail' END,
                   CASE WHEN incoming THEN 'in' ELSE 'out' END, internal, text, at, employee, NULL
            FROM messages s, LATERAL (SELECT * FROM crm.queries WHERE id = s._query OFFSET 0) q
            WHERE {batch} AND verdict = '{verdict}' AND NOT is_body"""
