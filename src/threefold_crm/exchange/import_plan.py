"""Copies the rows of a file to a temporary table and decides what happens to each: create, update, skip or refuse.

The file's content reaches PostgreSQL only through COPY. The statements are built from the names of record_types.py and
contain no data of the file. The result is the temporary table ``planned``, which import_load.py writes from.

`finished_records` selects five records for the preview of an import, with the expressions that would save them.
"""
# ruff: noqa: S608 - see above

from __future__ import annotations

import asyncio
import csv
import io
import json
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import astuple, replace
from itertools import islice
from typing import IO, Any, Final

from threefold.kernel.output.words import plural
from threefold_crm.exchange import csv_reading, import_rules, import_values, shared_addresses, table_layout
from threefold_crm.exchange.continued_rows import RowGroups
from threefold_crm.exchange.csv_reading import CsvSheet
from threefold_crm.exchange.import_rules import NAMELESS_ROWS, SHARED_ADDRESSES, RowError
from threefold_crm.exchange.import_values import RowConverter, RowFormat
from threefold_crm.exchange.table_layout import TableRow
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Row, Tx

LISTED: Final = 1_000  # errors and passed rows that an import stores
Progress = Callable[[str, int], None]  # the phase, and the rows so far
# Triggers and foreign keys keep the plans of their first calls, which may be from when the tables were small.
REPLAN: Final = "DISCARD PLANS"
_NAMED_COLUMNS: Final = 30
_BATCH: Final = 2_000
_MAX_BLANK_LISTED: Final = 100
_STAGED: Final = {
    "contacts": "full_name text, name_is text, email text, phone text, role text, language text, account text,"
    " account_id text, do_not_contact boolean, consent_mail boolean, consent_phone boolean, id text,"
    " other_phones text[], no_advertising boolean, no_calls boolean, aliases text[]",
    "accounts": "name text, industry text, country text, city text, employees integer, website text,"
    " owner uuid, no_owner boolean, id text",
    "products": "sku text, name text, category text, description text, price_cents bigint, currency text, id text",
    "deals": "name text, account text, account_id text, contact text, stage text, value_cents bigint, currency text,"
    " close_on date, owner uuid, no_owner boolean, id text",
}
_PROBLEMS: Final = {
    "exists": ("the record already exists", "choose to skip or update existing records"),
    "twice": ("another row of the file has the same value", "remove one of the rows"),
    "accounts": ("several accounts have this name", "merge them, or do not map this column"),
    "part": ("has only a part of a name, and the contact has another name", "give the first and the last name"),
    "required": ("is required", ""),
}
_NOT_SAVED: Final = "the row's opt-out is not saved"
_CONTINUES: Final = "the values continue the record above, and are read with it"
_OTHER_PEOPLE: Final = (
    "a person in the record's list of contacts is left out; choose the columns of that list to import it"
)
_SHARES_ADDRESS: Final = "other people have the same address; “Do not contact” of one of them stops all notices to it"
_RENAMES: Final = f"the contact with this address gets another name; {SHARED_ADDRESSES}=separate keeps both people"
HAS_OPT_OUT: Final = "(do_not_contact OR no_advertising OR no_calls)"  # SQL, for a staged contact
_OPT_OUT_NOTES: Final = {
    "do_not_contact": "“Do not contact” (which stops notices of incidents)",
    "no_advertising": "“No advertising” (which does not stop notices of incidents)",
    "no_calls": "“No calls” (not “Do not contact”: it does not stop e-mail)",
}
UNKNOWN_CURRENCY: Final = RowError(0, "currency", "the file does not name the currency of all its amounts")
_NAMELESS_HINT: Final = (
    f"add {NAMELESS_ROWS}=continue if such rows belong to the contact above, or {NAMELESS_ROWS}=separate"
)
_SHARED_HINT: Final = f"add {SHARED_ADDRESSES}=separate if these are different people, or {SHARED_ADDRESSES}=same"
_LACKS_CURRENCY: Final = "verdict = 'create' AND value_cents > 0 AND currency IS NULL"
_DEAL_NOTES: Final = {
    "the amount has no currency and is read as EUR; the option `currency` names another one": _LACKS_CURRENCY,
    "the stage is missing; the deal is a lead": "verdict = 'create' AND stage IS NULL",
    "the amount is missing; the deal is worth 0.00": "verdict = 'create' AND value_cents IS NULL",
    "the deal is won, but its close date is missing or in the future; the damage estimate leaves it out": (
        "verdict = 'create' AND stage = 'won' AND coalesce(close_on > current_date, true)"
    ),
}
_KEY_WORDS: Final = {
    "contacts": "email address",
    "accounts": "name",
    "products": "SKU",
    "deals": "name and company",
}

_SHOWN: Final = 5
_SHOWN_WITH_OPT_OUT: Final = 2  # of them, if the file has such rows
_MAX_TEXT: Final = 300  # characters of one value
_WRITTEN: Final = "verdict IN ('create', 'update')"
# A skipped row that repeats a contact adds its opt-outs.
_ADD_LATER_REFUSALS: Final = """
    UPDATE shown s SET do_not_contact = s.do_not_contact OR l.stop, no_advertising = s.no_advertising OR l.advertising,
        no_calls = s.no_calls OR l.calls, consent_mail = coalesce(l.mail, s.consent_mail),
        consent_phone = coalesce(l.phone, s.consent_phone)
    FROM (
        SELECT _first, bool_or(do_not_contact) AS stop, bool_or(no_advertising) AS advertising,
               bool_or(no_calls) AS calls, nullif(bool_and(consent_mail), true) AS mail,
               nullif(bool_and(consent_phone), true) AS phone
        FROM planned WHERE verdict = 'skip' AND _first IN (SELECT _first FROM shown) GROUP BY _first
    ) l WHERE l._first = s._first
"""


def as_uuid(text: str) -> str:
    """SQL: a staged id as a UUID if it is one of ours."""
    return f"CASE WHEN {text} ~ '^[0-9a-f]{{8}}(-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}$' THEN {text}::uuid END"


def same_name(text: str) -> str:
    """SQL: a value that is equal for spellings of one name. crm.bare drops other scripts in some database locales."""
    return rf"""CASE WHEN {text} ~ '[^\u0001-\u024f\u1e00-\u206f]' THEN lower({text}) ELSE crm.bare({text}) END"""


def existing(kind: str) -> str:
    """SQL: the ids of the existing records that the row ``s`` of an import describes, with their ``rank``.

    An address that several people have finds only the row's own person. An address that is not saved finds a contact
    with the same name.
    """
    if kind != "contacts":
        return lookup(kind)
    return f"""{lookup(kind, by_address="s._contacts IS NULL AND s.faults IS NULL")}
        UNION ALL SELECT unnest(s._contacts), 0
        UNION ALL (SELECT t.id, 3 FROM crm.contacts t WHERE s.aliases IS NOT NULL AND t.deleted_at IS NULL
            AND t.full_name = s.full_name AND lower(t.email) = ANY(s.aliases)
            AND (t.account_id = s._account) IS NOT FALSE OFFSET 0)"""


def lookup(kind: str, by_address: str = "true") -> str:
    """SQL: the ids of the existing records with the key of the row ``s``. Each alternative uses an index.

    ``by_address``: the condition under which an email address identifies a contact.
    """
    alternatives = {
        "accounts": [f"crm.name_key(t.name) = crm.name_key(s.name) AND {same_name('t.name')} = {same_name('s.name')}"],
        "products": ["t.sku = s.sku"],
        "deals": ["t.account_id = coalesce(s._account, s._substitute) AND lower(t.name) = lower(s.name)"],
        "contacts": [
            f"{by_address} AND crm.email_key(t.email) = crm.email_key(s.email) AND lower(t.email) = s.email",
            f"""s.phone IS NOT NULL AND t.phone <> '' AND (s.email IS NULL OR t.email = '')
                AND crm.person_key(t.full_name, t.phone) = crm.person_key(s.full_name, s.phone)
                AND (crm.digits(t.phone) = crm.digits(s.phone)
                    OR crm.national_number(t.phone) = crm.national_number(s.phone))
                AND {same_name("t.full_name")} = {same_name("s.full_name")}""",
            """s.email IS NULL AND s.phone IS NULL AND t.full_name = s.full_name AND t.email || t.phone = ''
                AND t.account_id IS NOT DISTINCT FROM s._account""",
        ],
    }[kind]
    return " UNION ALL ".join(
        f"(SELECT t.id, {rank} AS rank FROM crm.{kind} t WHERE t.deleted_at IS NULL AND {each} OFFSET 0)"
        for rank, each in enumerate(alternatives)
    )


class ImportPlan:
    """The rows of one file.

    ``passed``: the first rows that are no records, each with the reason. ``asked_rows``: the rows of a question.
    """

    def __init__(self, tx: Tx, reading: RowFormat) -> None:
        self.tx = tx
        self.reading = reading
        self.kind = reading.kind.name
        self.passed: list[tuple[int, str]] = []
        self.last_row = 0
        self.has_accounts = self.kind in ("contacts", "deals")
        self.asked_rows: list[int] = []
        self._reader = RowConverter(reading, {})
        self._groups = RowGroups(reading, self._reader.consent.may_opt_out)

    def records(self, file: IO[bytes], sheet: CsvSheet) -> Iterator[list[TableRow]]:
        """Yield the rows of each record."""
        return self._groups.of(csv_reading.rows(file, sheet))

    async def run(self, statement: str) -> list[Row]:
        cursor = await self.tx.connection.execute(statement.encode())
        return await cursor.fetchall() if cursor.description else []

    def new_id(self, row: str) -> str:
        """SQL: the id of a new record, from a row number. Each call gives other ids."""
        return f"crm.row_id({int(self.tx.now.timestamp() * 1000)}, {row}, '{self.tx.new_id().hex[-12:]}')"

    async def copy(self, file: IO[bytes], sheet: CsvSheet, progress: Progress) -> None:
        """Convert the rows and copy them to ``staged``. Parsing runs in a thread, to keep the event loop free."""
        if import_values.needs_survey(self.reading):
            cells = (row.cells for row in csv_reading.rows(file, sheet) if not row.passed and not row.error)
            self._reader = RowConverter(
                self.reading, await asyncio.to_thread(import_values.survey, self.reading, cells)
            )
        await self.run("DROP TABLE IF EXISTS pg_temp.staged, pg_temp.named, pg_temp.sharers, pg_temp.planned")
        await self.run(f"CREATE TEMP TABLE staged (row integer, faults text, {_STAGED[self.kind]}) ON COMMIT DROP")
        staged, done = self._staged_rows(file, sheet), 0
        async with self.tx.connection.cursor() as cursor, cursor.copy("COPY staged FROM STDIN (FORMAT csv)") as copy:
            while batch := await asyncio.to_thread(_next_batch, staged):
                await copy.write(batch[1])
                done += batch[0]
                progress("checking", done)
        await self.run("ANALYZE staged")

    def _staged_rows(self, file: IO[bytes], sheet: CsvSheet) -> Iterator[tuple[Any, ...]]:
        names = [column.split()[0] for column in _STAGED[self.kind].split(",")]
        for group in self.records(file, sheet):
            number, cells, passed, error = group[0]
            if passed:
                self._pass_over(number, passed)
                continue
            if len(group) > 1:
                self._reader.notes[_CONTINUES] += len(group) - 1
            if left_out := self._groups.rows_of_other_people(group):
                self._reader.notes[_OTHER_PEOPLE] += left_out
            if not error and (why := self._reader.why_passed(cells)):
                self._pass_over(number, f"{why}; {_NOT_SAVED}" if self._may_opt_out(group) else why)
                continue
            if error:
                values: import_values.Values = {"do_not_contact": self._may_opt_out(group)}
                faults = [RowError(number, "", error, csv_reading.QUOTE_HINT)]
            else:
                values, faults = self._reader.read(number, *self._groups.cells(group))
            for name in ("other_phones", "aliases"):
                if values.get(name):
                    values[name] = _array(values[name])
            self.last_row = number
            yield number, json.dumps([astuple(each) for each in faults]) if faults else None, *map(values.get, names)

    def _may_opt_out(self, group: list[TableRow]) -> bool:
        return any(self._reader.consent.may_opt_out(row.cells) for row in group)

    def _pass_over(self, number: int, why: str) -> None:
        if why.startswith("the record"):
            self._reader.notes[f"{why.partition(';')[0]}, and is passed over"] += 1
        if why.endswith(_NOT_SAVED):
            self._reader.notes["an opt-out is not saved because the row is passed over"] += 1
        if len(self.passed) < (_MAX_BLANK_LISTED if why == table_layout.BLANK else LISTED):
            self.passed.append((number, why))

    async def _pass_over_companies(self) -> None:
        """Leave out the rows that are companies, in a file without a column that marks them.

        A row counts as a company if other rows name it as theirs.
        """
        if self.reading.source == "Threefold" or "is_company" in self.reading.columns:
            return
        for each in await self.run(_DELETE_COMPANIES):
            self._pass_over(each["row"], import_values.COMPANY)

    async def _tell_people_apart(self) -> None:
        """Create ``sharers``: the rows whose address belongs to several people (shared_addresses.py)."""
        rows = f"""
            SELECT *, {as_uuid("id")} IS NOT NULL AS has_id, {HAS_OPT_OUT} AS opts_out FROM staged s
            WHERE email IS NOT NULL AND full_name IS NOT NULL AND name_is IS DISTINCT FROM 'substitute'
                AND faults IS NULL AND (SELECT deleted_at IS NULL FROM crm.contacts t
                    WHERE s.id IS NOT NULL AND t.id = {as_uuid("s.id")}) IS NOT TRUE"""
        sharers = shared_addresses.sharers(rows=rows, same_word=same_name("word"))
        no_rows = "WITH NO DATA" if self.reading.options.get(SHARED_ADDRESSES) == "same" else ""
        await self.run(f"CREATE TEMP TABLE sharers ON COMMIT DROP AS {sharers} {no_rows}")

        # Programs update contacts by their address, also after a marriage. Only the page asks about that.
        is_asked = bool({SHARED_ADDRESSES, "confirm"} & self.reading.options.keys())
        if self.reading.duplicates == "update" and not is_asked:
            renamed = await self.run("DELETE FROM sharers WHERE may_rename RETURNING row")
            self._reader.notes[_RENAMES] += len(renamed)
        await self.run("CREATE UNIQUE INDEX ON sharers (row); ANALYZE sharers")

    async def decide(self) -> None:
        """Create ``planned``: the staged rows with the existing record ``_id``, a ``verdict`` and a ``problem``."""
        if self.kind == "contacts":
            await self._pass_over_companies()
            await self._tell_people_apart()
        if self.has_accounts:
            await self._name_accounts()
        policy = self.reading.duplicates
        verdict = "'create'"
        if policy != "create":
            found = "'update'" if policy == "update" else "'skip'"
            verdict = f"CASE WHEN _first < row THEN 'skip' WHEN _id IS NULL THEN 'create' ELSE {found} END"
        await self.run(
            f"""
            CREATE TEMP TABLE planned ON COMMIT DROP AS
            SELECT *, CASE WHEN faults IS NULL AND problem IS NULL THEN action ELSE 'bad' END AS verdict FROM (
                SELECT *, {self._problem()} AS problem FROM (
                    SELECT *, {verdict} AS action FROM (
                        SELECT *, min(row) FILTER (WHERE faults IS NULL)
                            OVER (PARTITION BY {self._identity()} COLLATE "C") AS _first
                        FROM ({self._matched()}) s) s) s OFFSET 0) s
            ORDER BY row;
            DROP TABLE staged; CREATE INDEX ON planned (row); ANALYZE planned (row, verdict, _id)
            """
        )

    async def _name_accounts(self) -> None:
        """Create ``named``: for each company name its account, which exists (``many`` > 0) or has a new id."""
        substitute = f"UNION ALL SELECT '{import_values.NO_COMPANY}', 0" if self.kind == "deals" else ""
        await self.run(
            f"""
            CREATE TEMP TABLE named ON COMMIT DROP AS
            SELECT s.name, s.row, t.many,
                   coalesce(t.id, {self.new_id(f"min(s.row) OVER (PARTITION BY {same_name('s.name')})")}) AS id
            FROM (SELECT account AS name, min(row) AS row FROM staged WHERE account IS NOT NULL GROUP BY 1
                  {substitute}) s,
                LATERAL (SELECT min(id::text)::uuid AS id, count(*) AS many FROM ({lookup("accounts")}) t) t;
            ANALYZE named
            """
        )

    def _matched(self) -> str:
        """SQL: the staged rows with their account, their contact and their existing record."""
        rows = "SELECT * FROM staged"
        if self.has_accounts:
            rows = f"""
                SELECT s.*, coalesce(a.id, n.id) AS _account, CASE WHEN a.id IS NULL THEN n.many END AS _accounts
                FROM staged s LEFT JOIN (SELECT * FROM named WHERE row > 0) n ON n.name = s.account
                LEFT JOIN LATERAL (
                    SELECT id FROM crm.accounts WHERE s.account_id IS NOT NULL AND deleted_at IS NULL AND id IN (
                        {as_uuid("s.account_id")},
                        (SELECT k.account_id FROM crm.import_account_keys k WHERE k.key = s.account_id))
                    ORDER BY id::text <> s.account_id LIMIT 1
                ) a ON true"""
        if self.kind == "contacts":
            rows = f"SELECT s.*, h._person, h._contacts FROM ({rows}) s LEFT JOIN sharers h USING (row)"
        if self.kind == "deals":
            rows = f"""
                SELECT s.*, c.id AS _contact,
                       coalesce(c.account_id, (SELECT id FROM named WHERE row = 0)) AS _substitute
                FROM ({rows}) s, LATERAL ({_CONTACT_OF_DEAL}) c"""
        return f"""
            SELECT s.*, own.id IS NOT NULL AS _by_id, coalesce(own.id, other.id) AS _id FROM ({rows}) s
            LEFT JOIN LATERAL (
                SELECT id FROM crm.{self.kind}
                WHERE s.id IS NOT NULL AND id = {as_uuid("s.id")} AND deleted_at IS NULL OFFSET 0) own ON true
            LEFT JOIN LATERAL (
                SELECT id FROM ({existing(self.kind)}) t WHERE own.id IS NULL ORDER BY rank, id LIMIT 1
            ) other ON true"""

    def _identity(self) -> str:
        """SQL: a text that is equal for the rows of one record. Different ids of ours mean different records."""
        key = {
            "accounts": same_name("name"),
            "products": "sku",
            "deals": "lower(name) || coalesce(_account, _substitute) || coalesce(value_cents, 0) || coalesce(id, '')",
            "contacts": f"coalesce(email || ' ' || coalesce(_person, ''), {same_name('full_name')} || '|' ||"
            " coalesce(crm.digits(phone), _account::text, ''))",
        }[self.kind]
        return f"coalesce(_id::text, ({as_uuid('id')})::text, 'key ' || {key}, row::text)"

    def _problem(self) -> str:
        """SQL: an error that depends on other rows or on existing records, as "name field"."""
        policy, key = self.reading.duplicates, import_rules.KEYS[self.kind]
        cases = ["faults IS NOT NULL THEN NULL"]
        if policy in ("refuse", "update"):
            cases.append(f"_first < row THEN 'twice {key}'")
        if policy == "refuse":
            cases.append(f"_id IS NOT NULL THEN 'exists {key}'")
        cases.append("action = 'skip' THEN NULL")
        required = import_values.required(self.reading)
        cases += [f"action = 'create' AND {name} IS NULL THEN 'required {name}'" for name in required]
        if self.has_accounts:
            cases.append("_accounts > 1 THEN 'accounts account'")
        if self.kind == "contacts":
            cases.append(
                "action = 'update' AND name_is = 'part'"
                " AND (SELECT position(lower(s.full_name) IN lower(t.full_name)) = 0"
                " AND t.full_name <> t.email FROM crm.contacts t WHERE t.id = s._id) THEN 'part full_name'"
            )
        return f"CASE WHEN {' WHEN '.join(cases)} END"

    async def counts(self) -> dict[str, int]:
        found = {
            row["verdict"]: row["n"] for row in await self.run("SELECT verdict, count(*) n FROM planned GROUP BY 1")
        }
        names = {"created": "create", "updated": "update", "skipped": "skip", "faulty": "bad"}
        counts = {name: found.get(verdict, 0) for name, verdict in names.items()}
        accounts = await self.run(f"SELECT count(*) n FROM ({self.new_accounts()}) a") if self.has_accounts else []
        return {**counts, "rows": sum(found.values()), "accounts_created": accounts[0]["n"] if accounts else 0}

    def new_accounts(self) -> str:
        """SQL: the id and the name of each account that is created, in the first spelling of the file."""
        used = "_account"
        if self.kind == "deals":
            used = "coalesce(_account, CASE verdict WHEN 'create' THEN _substitute END)"
        return (
            "SELECT DISTINCT ON (id) id, name FROM named WHERE many = 0"
            f" AND id IN (SELECT {used} FROM planned WHERE verdict IN ('create', 'update')) ORDER BY id, row"
        )

    async def notes(self) -> list[str]:
        """Remarks about values that are left out or replaced, each with its number of rows."""
        conditions = {}
        if self.has_accounts:
            conditions["the ID of the company is unknown; import the companies first to link them"] = (
                "account_id IS NOT NULL AND _account IS NULL"
            )
        if self.kind == "contacts":
            for name, what in _OPT_OUT_NOTES.items():
                conditions[f"the contact gets {what}, also if it already exists"] = f"{name} AND verdict <> 'bad'"
            conditions["an opt-out is not saved because the row is bad; correct the row and import it"] = (
                f"{HAS_OPT_OUT} AND verdict = 'bad'"
            )
            conditions[_SHARES_ADDRESS] = f"_person IS NOT NULL AND {_WRITTEN}"
        if self.kind == "deals":
            conditions["the contact is not found or not unique, and is left out"] = "contact <> '' AND _contact IS NULL"
            conditions[f"the deal has no company and belongs to the account “{import_values.NO_COMPANY}”"] = (
                "verdict = 'create' AND _account IS NULL AND _substitute IN (SELECT id FROM named WHERE row = 0)"
            )
            conditions |= _DEAL_NOTES
        counted = dict(self._reader.notes)
        for text, condition in conditions.items():
            counted[text] = (await self.run(f"SELECT count(*) n FROM planned WHERE {condition}"))[0]["n"]
        notes = [f"In {plural(many, 'row')}, {text}." for text, many in counted.items() if many]
        return notes + self.column_note(self._reader.lost_columns())

    async def unaccepted_losses(self) -> list[RowError]:
        """Return what the records would lose, if the user must accept that first.

        The page asks for the currency of deals. The API keeps its default, and has a note.
        """
        options = self.reading.options
        if self.kind == "contacts":
            return [*self._nameless_question(), *await self._address_question()]
        if self.kind != "deals" or options.get("confirm") != "all" or "currency" in options:
            return []
        lacking = await self.run(f"SELECT row FROM planned WHERE {_LACKS_CURRENCY} LIMIT 1")
        return [UNKNOWN_CURRENCY] if lacking or self._reader.has_guessed_currency else []

    def _nameless_question(self) -> list[RowError]:
        if self._groups.doubtful is None:
            return []
        row, above = self._groups.doubtful
        self.asked_rows += [above, row]
        return [RowError(0, NAMELESS_ROWS, f"row {row} has no name, and may continue row {above}", _NAMELESS_HINT)]

    async def _address_question(self) -> list[RowError]:
        """Ask about the rows that are new contacts only if the people with their address are different people."""
        if SHARED_ADDRESSES in self.reading.options:
            return []
        # Rows with different ids are different records. Of created duplicates, only the opt-outs depend on the answer.
        matters = "opts_out" if self.reading.duplicates == "create" else "true"
        asked = f"sharers WHERE _contacts = '{{}}' AND (is_known OR NOT has_id AND other_row < row) AND {matters}"
        found = await self.run(
            f"SELECT *, (SELECT count(DISTINCT address) FROM {asked}) AS many FROM {asked} ORDER BY row LIMIT {_SHOWN}"
        )
        if not found:
            return []
        self.asked_rows += [row for each in found for row in (each["row"], each["other_row"]) if row]
        first = found[0]
        other = "an existing contact" if first["is_known"] else f"row {first['other_row']}"
        what = f"row {first['row']} has the same email address as {other}, but another name"
        if first["many"] > 1:
            what += f" ({first['many']:,} addresses have several names)"
        return [RowError(0, SHARED_ADDRESSES, what, _SHARED_HINT)]

    @staticmethod
    def column_note(names: list[str], text: str = "These columns have values, but are not imported") -> list[str]:
        more = f" and {len(names) - _NAMED_COLUMNS} more" if len(names) > _NAMED_COLUMNS else ""
        return [f"{text}: {', '.join(names[:_NAMED_COLUMNS])}{more}."] if names else []

    async def reasons(self, verdict: str) -> AsyncIterator[list[RowError]]:
        """The reasons for the rows with the verdict "bad" or "skip", in batches and in the order of the file."""
        key = import_rules.KEYS[self.kind]
        lost = HAS_OPT_OUT if (self.kind, verdict) == ("contacts", "bad") else "false"
        for start in range(0, self.last_row + 1, _BATCH):
            rows = await self.run(
                f"SELECT row, faults, problem, _first, _by_id, {key} IS NULL AS no_key, {lost} AS lost FROM planned"
                f" WHERE verdict = '{verdict}' AND row >= {start} AND row < {start + _BATCH} ORDER BY row"
            )
            yield [
                replace(reason, what=f"{reason.what}; {_NOT_SAVED}") if row["lost"] else reason
                for row in rows
                for reason in self._reasons(row)
            ]

    def _reasons(self, row: Row) -> list[RowError]:
        if row["faults"]:
            return sorted((RowError(*each) for each in json.loads(row["faults"])), key=lambda fault: fault.column)
        if row["problem"]:
            problem, name = row["problem"].split()
            return [RowError(row["row"], self._reader.label(name) or name, *_PROBLEMS[problem])]
        other = f"row {row['_first']}" if row["_first"] < row["row"] else f"an existing {self.reading.kind.one}"
        same = "ID" if row["_by_id"] else "name and phone number or company" if row["no_key"] else _KEY_WORDS[self.kind]
        return [RowError(row["row"], "", f"has the same {same} as {other}")]


# Grouping takes linear time whatever the planner estimates; a join can become a nested loop.
_DELETE_COMPANIES: Final = """
    DELETE FROM staged WHERE ctid = ANY(ARRAY(
        SELECT unnest(array_remove(array_agg(place), NULL)) FROM (
            SELECT full_name AS name, ctid AS place FROM staged
            WHERE num_nonnulls(account, account_id, role, faults, do_not_contact, no_advertising, no_calls) = 0
            UNION ALL SELECT DISTINCT account COLLATE "C", NULL::tid FROM staged WHERE account <> full_name
        ) names GROUP BY name COLLATE "C" HAVING bool_or(place IS NULL)
    )) RETURNING row
"""
# The only contact with the id, the email address or the name in a deal's row.
_CONTACT_OF_DEAL: Final = f"""
    SELECT CASE count(*) WHEN 1 THEN min(c.id::text)::uuid END AS id,
           CASE count(*) WHEN 1 THEN min(a.id::text)::uuid END AS account_id
    FROM (
        SELECT id, account_id FROM crm.contacts WHERE deleted_at IS NULL AND id = {as_uuid("s.contact")}
        UNION SELECT id, account_id FROM crm.contacts WHERE deleted_at IS NULL AND email = s.contact
        UNION SELECT id, account_id FROM crm.contacts WHERE deleted_at IS NULL AND full_name = s.contact
    ) c LEFT JOIN crm.accounts a ON a.id = c.account_id AND a.deleted_at IS NULL
"""


def _array(texts: list[str]) -> str:
    """An array as PostgreSQL reads it."""
    return '{"' + '","'.join(each.replace("\\", "\\\\").replace('"', '\\"') for each in texts) + '"}'


def _next_batch(rows: Iterator[tuple[Any, ...]]) -> tuple[int, bytes] | None:
    """The number of the next rows and their CSV for COPY; None at the end."""
    batch = list(islice(rows, _BATCH))
    out = io.StringIO(newline="")
    csv.writer(out).writerows(batch)
    return (len(batch), out.getvalue().encode("utf-8", "replace")) if batch else None


async def finished_records(plan: ImportPlan, planned_records: str) -> list[Row]:
    """Return the ``row``, the ``verdict`` and the ``values`` of each record. A linked record is given by its name.

    ``planned_records``: the loader's query for the rows of the table ``shown``.
    """
    rows = "tickets" if plan.kind == "queries" else "planned"
    first = f"(SELECT row, 1 AS rank FROM {rows} WHERE {_WRITTEN} ORDER BY row LIMIT {_SHOWN})"
    if plan.kind == "contacts":  # an opt-out also reaches an existing contact whose row is skipped
        first += f""" UNION ALL (SELECT row, 0 FROM planned WHERE {HAS_OPT_OUT}
            AND ({_WRITTEN} OR verdict = 'skip' AND _id IS NOT NULL) ORDER BY row LIMIT {_SHOWN_WITH_OPT_OUT})"""
    if plan.asked_rows:
        first = f"SELECT unnest(ARRAY{plan.asked_rows}) AS row, 0 AS rank"
    await plan.run(
        f"""
        DROP TABLE IF EXISTS pg_temp.shown;
        CREATE TEMP TABLE shown ON COMMIT DROP AS SELECT * FROM {rows} WHERE row = ANY(ARRAY(
            SELECT row FROM ({first}) f GROUP BY row ORDER BY min(rank), row LIMIT {_SHOWN}));
        ANALYZE shown
        """
    )
    if plan.kind == "contacts":
        await plan.run(_ADD_LATER_REFUSALS)
    found = await plan.run(
        f"""
        SELECT r.row, r.verdict, to_jsonb(r) || jsonb_build_object({_linked_names(plan)}) AS "values"
        FROM ({planned_records}) r ORDER BY r.row
        """
    )
    return [{**each, "values": {name: _shortened(value) for name, value in each["values"].items()}} for each in found]


def _linked_names(plan: ImportPlan) -> str:
    """SQL: the arguments of jsonb_build_object that replace each id in the record ``r`` with a name."""
    pairs = []
    for field in plan.reading.kind.fields:
        if field.name in ("account_id", "contact_id", "owner_id", "assignee_id"):
            title = RECORD_TYPES[field.refers].title
            name = f"(SELECT {title} FROM crm.{field.refers} WHERE id = r.{field.name})"
            if field.refers == "accounts":
                name = f"coalesce({name}, (SELECT name FROM named WHERE id = r.account_id ORDER BY row LIMIT 1))"
            elif field.refers == "contacts" and plan.kind == "queries":
                name = "r.customer"
            pairs.append(f"'{field.name}', {name}")
    return ", ".join(pairs)


def _shortened(value: object) -> object:
    return f"{value[:_MAX_TEXT]}…" if isinstance(value, str) and len(value) > _MAX_TEXT else value
