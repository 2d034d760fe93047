"""Imports the tickets of a file, as import_plan.py and import_load.py do for other records.

`TicketPlan` decides what happens to each ticket. The result is three temporary tables: ``tickets``, ``messages``, and
``planned`` with the verdict of each row. A ticket is imported with all its rows or with none. The statements contain no
data of the file.

`TicketLoader` writes the planned issues and messages. Plain statements write them, so they cause no e-mail and no
notification. The issues get no deadlines, because the service levels of this CRM did not apply to them.
"""
# ruff: noqa: S608 - see above

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from dataclasses import astuple
from typing import IO, Any, Final

from threefold.kernel.output.words import plural
from threefold_crm.exchange import column_names, csv_reading, import_rules
from threefold_crm.exchange.csv_reading import CsvSheet
from threefold_crm.exchange.import_load import ImportLoader
from threefold_crm.exchange.import_plan import (
    LISTED,
    REPLAN,
    ImportPlan,
    Progress,
    _next_batch,
    as_uuid,
    lookup,
    same_name,
)
from threefold_crm.exchange.import_rules import RowError
from threefold_crm.exchange.import_values import RowFormat, Values
from threefold_crm.exchange.ticket_values import NO_CUSTOMER, TicketReader
from threefold_crm.model import written_dates
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Row, Tx

_PIECE: Final = 19_700  # characters of a long text for each message, which leaves room for the author's name
_STAGED: Final = (
    "ticket text, is_ticket boolean, number text, record text, subject text, body text, status text, priority smallint,"
    " created_at timestamptz, answered_at timestamptz, resolved_at timestamptz, updated_at timestamptz, email text,"
    " full_name text, contact_id text, phone text, account text, account_id text, owner uuid, note text, message text,"
    " message_at timestamptz, author text, author_key text, employee uuid, private boolean, incoming boolean"
)
_PROBLEMS: Final = {
    "faults": ("another row of this ticket is bad", ""),
    "unknown": ("has no subject, and no single imported ticket has its ID", "import the tickets first"),
    "two": ("rows with this ID have different subjects and customers", "give each ticket its own ID"),
    "exists": ("the issue already exists", "choose to skip or update existing issues"),
}
INCOMPLETE: Final = "incomplete"  # the option that accepts losses, and the column of their faults
_NO_CUSTOMER: Final = "full_name IS NULL AND _known IS NULL"
_NO_DATE: Final = "_created IS NULL"
_LOSSES: Final = {  # the words for each loss, and the fields that show that the file should have the value
    _NO_CUSTOMER: ("have no customer", {"email", "full_name", "contact", "contact_id", "last_name", "author"}),
    _NO_DATE: ("have no time of creation, and be dated today", {"created_at", "resolved_at", "updated_at"}),
}
_LOSS_HINT: Final = "map the columns that have these values, or add incomplete=import"
_REMARKS: Final = {  # about new issues
    "the customer has no email address and is found by name": "_by_name",
    f"the customer is missing and is the contact “{NO_CUSTOMER}”": _NO_CUSTOMER,
    "the time of creation is missing and is the time of the import": _NO_DATE,
    "the time of resolution is missing, so the numbers do not count it as solved": (
        "status IN ('answered', 'closed') AND resolved_at IS NULL"
    ),
    "the assignee is locked and is left out": "owner IS NOT NULL AND _owner IS NULL",
}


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


class TicketPlan(ImportPlan):
    def __init__(self, tx: Tx, reading: RowFormat) -> None:
        super().__init__(tx, RowFormat(RECORD_TYPES["contacts"], (), ()))  # companies are found as for contacts
        self.reading, self.kind = reading, reading.kind.name
        self._tickets = TicketReader(reading, reading.options["dates"])

    async def copy(self, file: IO[bytes], sheet: CsvSheet, progress: Progress) -> None:
        if self.reading.options["dates"] == "detect":
            columns = [at for at, target in enumerate(self.reading.columns) if target.endswith("_at")]
            rows = (row for row in csv_reading.rows(file, sheet) if not row.passed and not row.error)
            order = await asyncio.to_thread(written_dates.day_order, (row.cells[at] for row in rows for at in columns))
            self._tickets = TicketReader(self.reading, order)
        tables = (f"pg_temp.{name}" for name in ("staged", "named", "tickets", "messages", "planned"))
        await self.run(f"DROP TABLE IF EXISTS {', '.join(tables)}")
        await self.run(f"CREATE TEMP TABLE staged (row integer, faults text, {_STAGED}) ON COMMIT DROP")
        staged = self._staged_rows(file, sheet)
        async with self.tx.connection.cursor() as cursor, cursor.copy("COPY staged FROM STDIN (FORMAT csv)") as copy:
            while batch := await asyncio.to_thread(_next_batch, staged):
                await copy.write(batch[1])
                progress("checking", self.last_row)
        await self.run("ANALYZE staged")

    def _staged_rows(self, file: IO[bytes], sheet: CsvSheet) -> Iterator[tuple[Any, ...]]:
        names = [column.split()[0] for column in _STAGED.split(",")]
        for number, cells, passed, error in csv_reading.rows(file, sheet):
            values: Values = {}
            faults = [RowError(number, "", error, csv_reading.QUOTE_HINT)]
            if error:
                values["ticket"] = self._tickets.previous = f"\t{number}"  # no ID has a tab
            elif not passed:
                values, faults = self._tickets.read(number, cells)
            if passed or values.get("deleted") or values.get("status") == "deleted":
                if len(self.passed) < LISTED:
                    self.passed.append((number, passed or "is marked as deleted or as spam"))
                continue
            self.last_row = number
            yield number, json.dumps([astuple(each) for each in faults]) if faults else None, *map(values.get, names)

    async def decide(self) -> None:
        await self.run("SET LOCAL jit = off; SELECT pg_advisory_xact_lock(hashtextextended('import of tickets', 7))")
        await self._name_accounts()
        for name, rows in (("tickets", self._judged()), ("messages", _MESSAGES), ("planned", _PLANNED)):
            await self.run(
                f"CREATE TEMP TABLE {name} ON COMMIT DROP AS {rows}; CREATE INDEX ON {name} (row); ANALYZE {name}"
            )

    def _judged(self) -> str:
        """SQL: the tickets with their customer, their issue and a verdict. ``place``: the position by age."""
        policy = f"'{self.reading.duplicates}'"
        person = f"coalesce(email, concat({same_name('full_name')}, '|', crm.digits(phone), '|', _account))"
        return f"""
            SELECT *, CASE verdict WHEN 'create' THEN {self.new_id("place")} ELSE _id END AS _query FROM (
                SELECT *, row_number() OVER (ORDER BY _created, row) AS place,
                    coalesce(_found, {self.new_id(f"min(row) OVER (PARTITION BY {person})")}) AS _contact,
                    CASE WHEN problem IS NOT NULL THEN 'bad'
                         WHEN _id IS NULL OR is_ticket AND {policy} = 'create' THEN 'create'
                         WHEN _changeable AND (NOT is_ticket OR {policy} = 'update') THEN 'update'
                         ELSE 'skip' END AS verdict
                FROM (
                    SELECT s.*, q.*,
                        CASE WHEN _faulty THEN 'faults' WHEN _two THEN 'two'
                             WHEN NOT is_ticket AND (_matches > 1 OR _id IS NULL AND full_name IS NULL) THEN 'unknown'
                             WHEN is_ticket AND _id IS NOT NULL AND {policy} = 'refuse' THEN 'exists' END AS problem
                    FROM ({_WITH_CUSTOMER}) s LEFT JOIN LATERAL ({_EXISTING}) q ON true) s) s"""

    async def notes(self) -> list[str]:
        notes = ["No e-mail is sent. Imported issues have no deadlines and are not escalated."]
        counted = [
            ("message", "The conversations get {}.", "messages WHERE NOT is_body"),
            ("new contact", "The customers include {}.", f"({NEW_CONTACTS}) c"),
            ("message", "Only employees see {} that the file does not mark as public.", "messages WHERE in_doubt"),
            ("long text", "Further messages continue {}.", "messages WHERE piece = 1"),
        ]
        counted += [
            ("ticket", f"In {{}}, {text}.", f"tickets WHERE verdict = 'create' AND {condition}")
            for text, condition in _REMARKS.items()
        ]
        for word, text, rows in counted:
            if many := (await self.run(f"SELECT count(*) n FROM {rows}"))[0]["n"]:
                notes.append(text.format(plural(many, word)))
        if "message" not in self.reading.columns:
            notes.append("No column is read as messages, so replies and attachments are not imported.")
        notes += [f"In {plural(many, 'row')}, {text}." for text, many in self._tickets.notes.items()]
        lost = [import_rules.column_label(self.reading.header, at) for at in sorted(self._tickets.unread)]
        return notes + self.column_note(lost)

    async def unaccepted_losses(self) -> list[RowError]:
        """Return how many new issues would lack their customer or their date, unless the user has accepted that."""
        options = self.reading.options
        if options.get("incomplete") == "import":
            return []
        unread = {self.reading.header[at] for at in self._tickets.unread} - set(column_names.ERROR_COLUMNS)
        losses = []
        for condition, (what, fields) in _LOSSES.items():
            # The API does not ask if no column of the file can have the missing value.
            may_have = options.get("confirm") == "all" or unread or fields & set(self.reading.columns)
            many = (await self.run(f"SELECT count(*) n FROM tickets WHERE verdict = 'create' AND {condition}"))[0]["n"]
            if many and may_have:
                losses.append(RowError(0, INCOMPLETE, f"{plural(many, 'ticket')} would {what}", _LOSS_HINT))
        return losses

    async def reasons(self, verdict: str) -> AsyncIterator[list[RowError]]:
        for start in range(0, self.last_row + 1, LISTED):
            rows = await self.run(
                f"SELECT * FROM planned WHERE verdict = '{verdict}' AND row >= {start} AND row < {start + LISTED}"
                " ORDER BY row"
            )
            yield [reason for row in rows for reason in self._reasons(row)]

    def _reasons(self, row: Row) -> list[RowError]:
        if row["faults"]:
            return [RowError(*each) for each in json.loads(row["faults"])]
        if row["problem"]:
            return [RowError(row["row"], "", *_PROBLEMS[row["problem"]])]
        same = "an existing issue" if row["_id"] else f"the ticket of row {row['_first']}"
        return [RowError(row["row"], "", f"belongs to {same}")]


NEW_CONTACTS: Final = f"""
    SELECT DISTINCT ON (_contact) _contact, coalesce(full_name, '{NO_CUSTOMER}'), coalesce(email, ''),
           coalesce(phone, ''), _account
    FROM tickets WHERE verdict = 'create' AND _found IS NULL ORDER BY _contact, full_name = email, row
"""
_WITH_ACCOUNT: Final = f"""
    SELECT s.*, (SELECT id FROM crm.users WHERE id = s.owner AND active) AS _owner, coalesce(
        (SELECT id FROM crm.accounts WHERE s.account_id IS NOT NULL AND deleted_at IS NULL AND id = coalesce(
            (SELECT k.account_id FROM crm.import_account_keys k
             WHERE k.key IN (s.account_id, left(s.account_id, 15)) LIMIT 1), {as_uuid("s.account_id")})),
        n.id,
        (SELECT min(id::text)::uuid FROM (SELECT s.full_name AS name WHERE s.email IS NULL) s,
            LATERAL ({lookup("accounts")}) t HAVING count(*) = 1)) AS _account
    FROM (
        SELECT DISTINCT ON (ticket) *, bool_or(faults IS NOT NULL) OVER same AS _faulty,
               min(email) OVER same < max(email) OVER same AND min(subject) OVER same < max(subject) OVER same AS _two,
               coalesce(min(created_at) OVER same, min(message_at) OVER same) AS _created
        FROM staged WINDOW same AS (PARTITION BY ticket)
        ORDER BY ticket, NOT is_ticket, subject IS NULL, created_at, row
    ) s LEFT JOIN named n ON n.name = s.account AND n.many < 2 OFFSET 0
"""
# A name alone finds a contact only if it is a full name, is unique, and nothing contradicts it: the contact can read
# the issue in the portal.
_WITH_CUSTOMER: Final = f"""
    SELECT s.*, c._known, coalesce(c._known, other.id) AS _found, other.id IS NOT NULL AND full_name <> '' AS _by_name
    FROM ({_WITH_ACCOUNT}) s, LATERAL (SELECT coalesce(
        (SELECT id FROM crm.contacts WHERE id = {as_uuid("s.contact_id")} AND deleted_at IS NULL),
        (SELECT id FROM ({lookup("contacts")}) t ORDER BY rank, id LIMIT 1)) AS _known OFFSET 0
    ) c, LATERAL (
        SELECT CASE count(*) WHEN 1 THEN min(id::text)::uuid END AS id FROM crm.contacts t
        WHERE c._known IS NULL AND s.email IS NULL AND t.deleted_at IS NULL AND t.full_name LIKE '% %'
          AND t.full_name = coalesce(s.full_name, '{NO_CUSTOMER}') AND (s.phone IS NULL OR t.phone = '')
          AND (t.account_id = s._account) IS NOT FALSE
    ) other
"""
# Two programs can give the same ID to different tickets, so something else must agree as well.
_EXISTING: Final = f"""
    SELECT q.id AS _id, q.contact_id AS _customer, count(*) OVER () AS _matches,
           q.merged_into_id IS NULL AND q.resolution_due_at IS NULL
           AND NOT EXISTS (SELECT FROM crm.erasures WHERE contact_id = q.contact_id) AS _changeable
    FROM (
        SELECT query_id AS id FROM crm.imported_tickets WHERE lower(number) = lower(s.number)
        UNION SELECT query_id FROM crm.imported_tickets WHERE record = s.number
        UNION SELECT {as_uuid("s.record")}
        UNION SELECT query_id FROM crm.imported_tickets WHERE s.number IS NULL AND record = s.ticket
    ) k, LATERAL (SELECT * FROM crm.queries WHERE id = k.id AND deleted_at IS NULL OFFSET 0) q
    WHERE s.number IS NULL OR NOT s.is_ticket AND s.email IS NULL
       OR q.subject = s.subject AND (q.contact_id = s._found OR abs(q.created_at::date - s._created::date) < 2)
       OR date_trunc('minute', q.created_at) = date_trunc('minute', s._created)
       OR (s._created IS NULL OR s.subject IS NULL) AND (q.contact_id = s._found OR s.full_name IS NULL)
    ORDER BY q.created_at <> s._created, q.id LIMIT 1
"""
# The descriptions (part 0), messages (1) and internal notes (2). ``own``: the customer wrote it.
_TEXTS: Final = """
    SELECT row AS head, row, 0 AS part, body AS text, NULL::timestamptz AS at, true AS own, true AS incoming,
           false AS private, NULL::uuid AS employee, NULL AS author
    FROM tickets t WHERE body IS NOT NULL
        AND NOT EXISTS (SELECT FROM staged s WHERE s.ticket = t.ticket AND s.message = t.body)
    UNION ALL
    SELECT t.row, s.row, 1, s.message, coalesce(s.message_at, s.created_at), a.own,
           coalesce(s.incoming, a.own OR CASE WHEN s.author IS NOT NULL THEN false END), s.private, s.employee, s.author
    FROM staged s JOIN tickets t USING (ticket), LATERAL (
        SELECT s.incoming IS NOT FALSE AND CASE WHEN s.author IS NULL THEN s.incoming OR s.message = t.body ELSE
            lower(s.author_key) IN (t.email, lower(t.full_name), lower(t.contact_id))
            OR (SELECT lower(s.author_key) IN (lower(email), lower(full_name)) FROM crm.contacts
                WHERE id = coalesce(t._customer, t._found)) END IS TRUE AS own OFFSET 0) a
    WHERE s.message IS NOT NULL
    UNION ALL
    SELECT t.row, min(s.row), 2, s.note, NULL, false, false, true, NULL, NULL
    FROM staged s JOIN tickets t USING (ticket) WHERE s.note IS NOT NULL GROUP BY t.row, s.note
"""
# ``is_body``: the first text becomes the issue's own text, if the customer wrote it and may see it.
_MESSAGES: Final = f"""
    SELECT m.row, m.part, piece, t._query, t.place, t.verdict, m.incoming, m.at IS NOT NULL AS is_dated,
           coalesce(m.at, CASE m.part WHEN 2 THEN t.resolved_at END, t._created, now()) AS at,
           p.text || CASE WHEN NOT own AND m.employee IS NULL AND m.author IS NOT NULL
                          THEN E'\\n\\n[Written by ' || m.author || ']' ELSE '' END AS text,
           CASE WHEN NOT own THEN m.employee END AS employee, coalesce(m.private, NOT own) AS internal,
           m.private IS NULL AND NOT own AS in_doubt,
           t.verdict = 'create' AND is_first AND piece = 0 AND own AND m.private IS NOT TRUE AS is_body
    FROM (SELECT *, row_number() OVER (PARTITION BY head ORDER BY part, at, row) = 1 AS is_first FROM ({_TEXTS}) m) m
    JOIN tickets t ON t.row = m.head, generate_series(0, (length(m.text) - 1) / {_PIECE}) piece,
        LATERAL (SELECT substr(m.text, piece * {_PIECE} + 1, {_PIECE}) AS text) p
    WHERE t.verdict = 'create' OR t.verdict = 'update' AND NOT EXISTS (
        SELECT FROM crm.queries WHERE id = t._id AND body = p.text
        UNION ALL SELECT FROM crm.interactions WHERE query_id = t._id AND starts_with(body, p.text)
            AND (deleted_at IS NULL OR NOT EXISTS (
                SELECT FROM crm.log l WHERE record_id = interactions.id AND l.version = interactions.version
                    AND reason = 'undo of an import'))
            AND (m.at IS NULL OR created_at = m.at))
"""
_PLANNED: Final = """
    SELECT s.row, s.faults, t.problem, t._id, t.row AS _first,
           CASE t.verdict WHEN 'create' THEN t._account END AS _account,
           CASE WHEN t.verdict = 'update' AND NOT t.is_ticket AND m._query IS NULL THEN 'skip'
                WHEN s.row = t.row OR t.verdict IN ('bad', 'skip') THEN t.verdict
                WHEN s.message IS NULL AND s.note IS NULL THEN 'skip' ELSE 'message' END AS verdict
    FROM staged s JOIN tickets t USING (ticket) LEFT JOIN (SELECT DISTINCT _query FROM messages) m USING (_query)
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
