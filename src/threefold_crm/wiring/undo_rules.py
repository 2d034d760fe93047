"""The rules of `threefold records` for the included CRM's database.

Erased customers stay erased. The data log and the audit record the write and are never set back, and neither are
sessions and passwords. References without a foreign key count as references.
"""
# ruff: noqa: S608 - statements contain only names from this file and UUIDs

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.records_results import Author
from threefold.features.undo.tables import DatabaseCatalog, ForeignKey, UserTable
from threefold.features.undo.undo_session import UndoSession
from threefold.kernel.errors import Refused
from threefold.protect.components import Components
from threefold_crm.erasing import other_records
from threefold_crm.erasing.erasure_ledger import ErasureEntry, ErasureLedger
from threefold_crm.model.record_types import LINKABLE, RECORD_TYPES, FieldType
from threefold_crm.wiring.internal_tables import INTERNAL, IS_CRM
from threefold_crm.wiring.stored_erasures import StoredErasures

_HIDDEN: Final = {"blobs", "webhooks", "merges", "deletions"}
_WITH_RECORD_ID: Final = ("tasks", "taggings", "attachments")
_OWNERS: Final = ("contact_id", "query_id", "request_id", "record_id")
# Records in which only a name was erased, with the first version without it.
_NAME_ERASED: Final = """
    SELECT coalesce(jsonb_object_agg(record_id, version), '{}')::text FROM (
        SELECT record_id, max(version) AS version FROM crm.log WHERE salt IS NULL
        GROUP BY 1 HAVING bool_or(reason = $1) AND NOT bool_or(reason = 'erasure')) records"""
# Erased records, and records that belonged to one at any time, as far as an erasure could not reach them.
_ERASED: Final = """
    WITH RECURSIVE deleted AS MATERIALIZED (
        SELECT record_id AS id, (changes -> name ->> 0)::uuid AS owner FROM crm.log, unnest($2::text[]) name
        WHERE op = 'delete' AND changes ? name
        UNION ALL SELECT id, contact_id FROM crm.queries WHERE contact_id = ANY ($1::uuid[])
        UNION ALL SELECT id, contact_id FROM crm.requests WHERE contact_id = ANY ($1::uuid[])
    ), erased (id) AS (
        (SELECT unnest($1::uuid[])
         UNION SELECT record_id FROM crm.log WHERE salt IS NULL AND NOT $3::jsonb ? record_id::text)
        UNION SELECT d.id FROM deleted d JOIN erased e ON d.owner = e.id)
    SELECT string_agg(id::text, ',') FROM erased"""
# A record that has left the recycle bin is no longer part of a deletion or a merge.
_AFTER_WRITE: Final = """
    WITH back AS (SELECT record_id FROM crm.log
                  WHERE tx = pg_current_xact_id() AND changes -> 'deleted_at' -> 1 = 'null'),
         unlisted AS (DELETE FROM crm.deletions WHERE record_id IN (TABLE back))
    UPDATE crm.merges SET undone_at = now(), undone_by = crm.acting('user')
    WHERE undone_at IS NULL AND dropped_id IN (TABLE back)"""
_UNUSED_FILES: Final = """
    DELETE FROM crm.blobs b
    WHERE age(b.xmin) <= 0 AND NOT EXISTS (SELECT FROM crm.attachments a WHERE a.sha256 = b.sha256)"""
_AUDIT: Final = """
    INSERT INTO edge.audit (what, user_id, device_id, detail) VALUES ('records.apply', crm.acting('user'),
        crm.acting('device'), $1::jsonb || jsonb_build_object('transaction', pg_current_xact_id()::text))"""


async def rules_for(parts: Components, session: UndoSession) -> ApplicationRules:
    """The CRM's rules for its database, and the general ones for any other. Raises a ThreefoldError."""
    readable = await session.value(IS_CRM)
    if readable is None:
        return ApplicationRules()
    if not readable:
        raise Refused("the role cannot read the CRM's erasures", hint="name the CRM's own role in [records] dsn")
    crm = parts.settings.crm
    ledger = ErasureLedger(parts.settings.path(crm.erasures)) if crm else None
    stored: list[ErasureEntry] = []
    await (await StoredErasures.open(parts)).fetch(ledger.entries() if ledger else (), stored)
    rules = CrmRules(ledger, stored)
    await rules.read_erased(session)
    return rules


class CrmRules(ApplicationRules):
    deletion_mark = "deleted_at"
    records_writes = True
    reuses_keys = False

    def __init__(self, ledger: ErasureLedger | None, stored: Collection[ErasureEntry]) -> None:
        self._ledger = ledger
        self._stored = stored
        self._erased = ""  # ids with commas
        self._first_versions = "{}"

    async def read_erased(self, session: UndoSession) -> None:
        contacts = await session.column("SELECT contact_id FROM crm.erasures")
        contacts += self._ledger.read() if self._ledger else []
        contacts += [entry.contact for entry in self._stored]
        if contacts:
            self._first_versions = await session.value(_NAME_ERASED, other_records.REASON)
            self._erased = await session.value(_ERASED, contacts, list(_OWNERS), self._first_versions)

    def add_references(self, catalog: DatabaseCatalog, *, owned_only: bool = False) -> None:
        for child_name, column, parent_name in _references():
            child, parent = catalog.by_name.get(f"crm.{child_name}"), catalog.by_name.get(f"crm.{parent_name}")
            owned = column in {*_OWNERS, "account_id"} and child_name != "users"
            if child and parent and column in child.columns and (owned or not owned_only):
                declared = any(key.parent is parent and column in key.columns for key in child.references)
                if not declared:
                    ForeignKey("", child, parent, {column: "id"}).attach()

    def check_transaction(self, tables: Collection[UserTable]) -> None:
        if any(table.name == "crm.erasures" for table in tables):
            raise Refused("the transaction erased a customer on request", hint="an erasure cannot be taken back")

    def writes(self, table: UserTable) -> bool:
        return table.schema != "edge" and not (table.schema == "crm" and table.relation in INTERNAL)

    def shows(self, table: UserTable) -> bool:
        return self.writes(table) and not (table.schema == "crm" and table.relation in _HIDDEN)

    def erased(self, values: Mapping[str, str]) -> str | None:
        ids = [values[name] for name in ("id", "kept_id", "dropped_id", *_OWNERS) if name in values and self._erased]
        conditions = [f"{each} = ANY ('{{{self._erased}}}'::text[])" for each in ids]
        if self._first_versions != "{}" and {"id", "version"} <= values.keys():
            first = f"('{self._first_versions}'::jsonb ->> ({values['id']}))::int"
            conditions.append(f"CASE WHEN {first} > 0 THEN ({values['version']})::int < {first} END")
        return " OR ".join(conditions) or None

    def insert_values(self, table: UserTable, values: Mapping[str, str]) -> dict[str, str]:
        """A returning record continues its history."""
        if table.schema != "crm" or not any("crm.log" in each.source for each in table.triggers) or "id" not in values:
            return {}
        return {
            "version": f"(SELECT coalesce(max(version), 0) + 1 FROM crm.log WHERE record_id = {values['id']}::uuid)"
        }

    async def begin(self, session: UndoSession, action: str, author: Author) -> None:
        """The lock waits for running erasures, and makes new ones wait (threefold_crm/erasing/erasure.py)."""
        await session.configure(
            {"crm.reason": action, "crm.user": author.user, "crm.device": author.device}, local=True
        )
        await session.run("LOCK TABLE crm.erasures IN SHARE MODE")
        await self.read_erased(session)

    async def finish(self, session: UndoSession, action: str, author: Author, rows: int) -> None:
        await session.run(_AFTER_WRITE)
        if self._erased:
            await session.run(_UNUSED_FILES)
        if await session.value("SELECT to_regclass('edge.audit') IS NOT NULL"):
            await session.run(_AUDIT, json.dumps({"action": action, "by": author.name, "rows": str(rows)}))


def _references() -> Iterator[tuple[str, str, str]]:
    """(table, column, referenced table)."""
    for kind in RECORD_TYPES.values():
        yield from ((kind.name, each.name, each.refers) for each in kind.fields if each.type is FieldType.ID)
    yield from ((child, "record_id", parent) for child in _WITH_RECORD_ID for parent in LINKABLE)
