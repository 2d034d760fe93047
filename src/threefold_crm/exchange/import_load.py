"""Writes the records that import_plan.py has planned, in batches, and notes their ids for an undo.

The statements are built from the names of record_types.py and contain no data of the file.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final
from uuid import UUID

from threefold_crm.exchange import import_plan, import_rules
from threefold_crm.exchange.import_plan import ImportPlan, Progress
from threefold_crm.model import opt_outs
from threefold_crm.model.record_types import OTHER_PHONES, Field, FieldType

_BATCH: Final = 10_000
_STAGED_AS: Final = {"account_id": "_account", "contact_id": "_contact", "owner_id": "owner"}
_CLEARED_BY: Final = {  # a staged value that is not found clears nothing
    "account_id": ({"account", "account_id"}, "s.account_id IS NULL"),
    "contact_id": ({"contact"}, "s.contact IS NULL"),
    "owner_id": ({"owner"}, "s.no_owner"),
    "value_cents": ({"value", "value_cents"}, "true"),
}
# A file's numbers are added to the contact's other numbers. If one of those becomes the first, the two change places.
_ADDED_PHONES: Final = f"""CASE WHEN t.other_phones = '{{}}' OR s.phone IS NULL THEN s.other_phones ELSE ARRAY(
    SELECT (array_agg(number ORDER BY place))[1] FROM unnest(t.other_phones || ARRAY(
        SELECT t.phone FROM unnest(t.other_phones) other WHERE crm.national_number(other) = crm.national_number(s.phone)
    ) || s.other_phones) WITH ORDINALITY n (number, place)
    WHERE number <> '' AND crm.national_number(number) <> crm.national_number(s.phone)
    GROUP BY crm.national_number(number) ORDER BY min(place) LIMIT {OTHER_PHONES.maximum}) END"""
_OPT_OUT_FIELDS: Final = (*opt_outs.LABELS, *opt_outs.SOURCE_FIELDS.values(), *opt_outs.WITHDRAWN_CONSENTS.values())


def _refusals(new_id: str) -> str:
    """SQL: what the file refuses for each existing contact, also in skipped rows, and for each of its duplicates.

    That includes a contact that is only a further address of the row, and one that an earlier row has just created.
    ``new_id`` is the id of the contact that the row ``s`` creates.
    """
    return f"""
    SELECT found.id, bool_or(s.do_not_contact) AS do_not_contact, bool_or(s.no_advertising) AS no_advertising,
           bool_or(s.no_calls) AS no_calls, nullif(bool_and(s.consent_mail), true) AS consent_mail,
           nullif(bool_and(s.consent_phone), true) AS consent_phone
    FROM planned s, LATERAL (
        SELECT s._id AS id UNION SELECT id FROM ({import_plan.existing("contacts")}) t WHERE NOT s._by_id
        UNION SELECT {new_id} FROM (SELECT s._first AS row WHERE s.verdict = 'skip' AND s._id IS NULL) s
        UNION SELECT t.id FROM unnest(s.aliases) alias, LATERAL (
            SELECT id FROM crm.contacts WHERE full_name = alias AND email || '' = alias AND deleted_at IS NULL OFFSET 0
        ) t
    ) found
    WHERE ({import_plan.HAS_OPT_OUT} OR NOT s.consent_mail OR NOT s.consent_phone)
      AND s.verdict <> 'bad' AND (s.verdict <> 'create' OR s._id IS NOT NULL OR s.aliases IS NOT NULL)
    GROUP BY found.id"""


class ImportLoader:
    def __init__(self, plan: ImportPlan, import_id: UUID) -> None:
        self._plan = plan
        self._kind = plan.kind
        self._fields = [field for field in plan.reading.kind.fields if not field.kept or field.name in _OPT_OUT_FIELDS]
        self._import_id = import_id
        self._source = f"'{opt_outs.IMPORT_PREFIX}{import_id}'"
        self._step = 0
        self._new_id = plan.new_id("s.row")

    async def write(self, progress: Progress) -> None:
        plan = self._plan
        # New entries of the search's GIN index collect in its pending list and are merged once for each batch.
        await plan.run("SET LOCAL gin_pending_list_limit = '64MB'; SET LOCAL maintenance_work_mem = '64MB'")
        if plan.has_accounts:  # lock in the order of locks.py
            await self._lock("accounts", "SELECT _account FROM planned", "KEY SHARE")
            await self._noted(
                "accounts", f"INSERT INTO crm.accounts AS t (id, name) {plan.new_accounts()}", created=True
            )
        if plan.reading.duplicates == "update":
            await self._lock(self._kind, "SELECT _id FROM planned WHERE verdict = 'update'", "NO KEY UPDATE")
        for start in range(0, plan.last_row + 1, _BATCH):
            progress("writing", start)
            rows = f"s.row >= {start} AND s.row < {start + _BATCH}"
            await self._create(rows)
            if plan.reading.duplicates == "update":
                await self._update(rows)
            await self._merge_search_index()
        if plan.last_row > _BATCH:  # the next queries need statistics before autovacuum has them
            await plan.run(f"ANALYZE (SKIP_LOCKED) crm.{self._kind}")
        if self._kind == "contacts":
            await self._save_refusals()
        if self._kind == "accounts":
            await self._remember_keys()

    def planned_records(self) -> str:
        """SQL: the records that `write` would save, each with its ``row`` and ``verdict``, for the preview."""
        created = _named(self._created_values())
        updated = _named({field.name: self._updated(field) for field in self._fields})
        return f"""
            SELECT s.row, s.verdict, {created} FROM shown s WHERE s.verdict = 'create'
            UNION ALL SELECT s.row, s.verdict, {updated} FROM shown s JOIN crm.{self._kind} t ON t.id = s._id
            WHERE s.verdict = 'update'""" + (self._skipped_with_opt_out() if self._kind == "contacts" else "")

    def _skipped_with_opt_out(self) -> str:
        values = {
            field.name: self._refused(field.name) if field.name in _OPT_OUT_FIELDS else f"t.{field.name}"
            for field in self._fields
        }
        return f"""
            UNION ALL SELECT s.row, s.verdict, {_named(values)} FROM shown s JOIN crm.contacts t ON t.id = s._id
            WHERE s.verdict = 'skip'"""

    def _created_values(self) -> dict[str, str]:
        """SQL: the value of each field of a new record."""
        values = {field.name: f"coalesce({_staged(field)}, {_default(field)})" for field in self._fields}
        if self._kind == "deals":
            values["account_id"] = "coalesce(s._account, s._substitute)"
        if "currency" in values and (code := self._plan.reading.options.get("currency")):  # three checked letters
            values["currency"] = f"coalesce(s.currency, '{code}')"
        for name, source in opt_outs.SOURCE_FIELDS.items() if self._kind == "contacts" else ():
            # The duplicate of a contact who has opted out has that opt-out too.
            values[name] += f" OR s._id IS NOT NULL AND (SELECT {name} FROM crm.contacts WHERE id = s._id)"
            values[source] = f"CASE WHEN {values[name]} THEN {self._source} END"
        return values

    async def _create(self, rows: str) -> None:
        values = self._created_values()
        await self._noted(
            self._kind,
            f"INSERT INTO crm.{self._kind} AS t (id, {', '.join(values)})"
            f" SELECT {self._new_id}, {', '.join(values.values())} FROM planned s"
            f" WHERE {rows} AND s.verdict = 'create' ORDER BY s.row",
            created=True,
        )

    async def _save_refusals(self) -> None:
        old = ", ".join(f"t.{name}" for name in _OPT_OUT_FIELDS)
        new = ", ".join(map(self._refused, _OPT_OUT_FIELDS))
        await self._noted(
            "contacts",
            f"UPDATE crm.contacts t SET ({', '.join(_OPT_OUT_FIELDS)}) = ({new}) FROM ({_refusals(self._new_id)}) s"
            f" WHERE t.id = s.id AND ({old}) IS DISTINCT FROM ({new})",
            created=False,
        )

    def _refused(self, name: str) -> str:
        """SQL: the value of an opt-out, its source or a consent after the refusals of the row ``s``.

        An import never removes an opt-out. It becomes the source of one that an earlier import has set, so that the
        opt-out stays until both are undone (import_undo.py).
        """
        if name in opt_outs.LABELS:
            return f"t.{name} OR s.{name} IS TRUE"
        if name in opt_outs.WITHDRAWN_CONSENTS.values():
            return f"t.{name} AND s.{name} IS NOT FALSE"
        opt_out = name.removesuffix("_source")
        takes_over = f"NOT t.{opt_out} OR starts_with(t.{name}, '{opt_outs.IMPORT_PREFIX}')"
        return f"CASE WHEN s.{opt_out} AND ({takes_over}) THEN {self._source} ELSE t.{name} END"

    async def _update(self, rows: str) -> None:
        names = ", ".join(field.name for field in self._fields)
        old = ", ".join(f"t.{field.name}" for field in self._fields)
        new = ", ".join(self._updated(field) for field in self._fields)
        await self._noted(
            self._kind,
            f"UPDATE crm.{self._kind} t SET ({names}) = ({new}) FROM planned s WHERE t.id = s._id AND {rows}"
            f" AND s.verdict = 'update' AND t.deleted_at IS NULL AND ({old}) IS DISTINCT FROM ({new})",
            created=False,
        )

    def _updated(self, field: Field) -> str:
        """SQL: the value of a field after an update."""
        name, new, reading = field.name, _staged(field), self._plan.reading
        clears = reading.options.get("empty_cells") == "clear"
        for opt_out, consent in opt_outs.WITHDRAWN_CONSENTS.items():
            if name == consent:  # a file's consent does not outweigh an opt-out
                return f"CASE WHEN t.{opt_out} THEN {self._refused(name)} ELSE coalesce({new}, t.{name}) END"
        if name in _OPT_OUT_FIELDS:
            return self._refused(name)
        if name == "full_name":
            new = "CASE WHEN s.name_is IS NULL OR s.name_is = 'part' AND t.full_name = t.email THEN s.full_name END"
        elif name == "phone":  # a spreadsheet drops the leading zeros and the plus sign
            new = "CASE WHEN ltrim(t.phone, '+0') = s.phone THEN t.phone ELSE s.phone END"
        elif name == "other_phones" and name not in reading.columns and not clears:
            new = _ADDED_PHONES
        elif name == "other_phones":  # the number that becomes the first one is not repeated
            rest = "array_remove(t.other_phones, nullif(s.phone, t.phone))"
            new = f"coalesce(s.other_phones, nullif({rest}, t.other_phones))"
        elif name == import_rules.KEYS[self._kind] and name != "email":
            new = f"CASE WHEN s._by_id THEN {new} END"
        targets, condition = _CLEARED_BY.get(name, ({name}, "true"))
        can_clear = (
            not field.required and field.type not in (FieldType.BOOLEAN, FieldType.CHOICE) and name != "currency"
        )
        if can_clear and clears and targets & set(reading.columns):
            return f"coalesce({new}, CASE WHEN {condition} THEN {_default(field)} ELSE t.{name} END)"
        return f"coalesce({new}, t.{name})"

    async def _noted(self, kind: str, statement: str, *, created: bool) -> None:
        """Run a statement that writes the table ``t``, and store the ids and versions of its records."""
        self._step += 1
        await self._plan.run(import_plan.REPLAN)
        await self._plan.run(
            f"""
            WITH written AS ({statement} RETURNING t.id, t.version)
            INSERT INTO crm.import_records (import_id, step, kind, created, ids, versions)
            SELECT '{self._import_id}', {self._step}, '{kind}', {created}, array_agg(id), array_agg(version)
            FROM written HAVING count(*) > 0
            """
        )

    async def _remember_keys(self) -> None:
        await self._plan.run(
            f"""
            INSERT INTO crm.import_account_keys (key, account_id)
            SELECT DISTINCT ON (p.id) p.id, CASE s.verdict WHEN 'create' THEN {self._new_id} ELSE s._id END
            FROM planned p JOIN planned s ON s.row = CASE p.verdict WHEN 'skip' THEN p._first ELSE p.row END
            WHERE p.id IS NOT NULL AND p.verdict <> 'bad' AND s.verdict <> 'bad' ORDER BY p.id, p.row
            ON CONFLICT (key) DO UPDATE SET account_id = excluded.account_id
            """
        )

    async def _merge_search_index(self) -> None:
        await self._plan.run(
            f"""
            SELECT gin_clean_pending_list(indexrelid) FROM pg_index JOIN pg_class c ON c.oid = indexrelid
            JOIN pg_am a ON a.oid = c.relam WHERE indrelid = 'crm.{self._kind}'::regclass AND amname = 'gin'
            """
        )

    async def _lock(self, kind: str, ids: str, strength: str) -> None:
        await self._plan.run(
            f"SELECT count(*) FROM (SELECT FROM crm.{kind} WHERE id IN ({ids}) ORDER BY id FOR {strength}) held"
        )


def _named(values: Mapping[str, str]) -> str:
    return ", ".join(f"{value} AS {name}" for name, value in values.items())


def _staged(field: Field) -> str:
    return f"s.{_STAGED_AS.get(field.name, field.name)}"


def _default(field: Field) -> str:
    if field.type is FieldType.CENTS:
        return "0"
    if field.type is FieldType.PHONES:
        return "'{}'"
    return "NULL" if field.default is None else f"'{field.default}'"
