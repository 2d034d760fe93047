"""Hides the people whose erasures an attacker may have forged, until an administrator erases or restores them.

A recovery as of a time before an attack leaves these erasures in a file (threefold/recover/attack/later_erasures.py).
Each person goes to the recycle bin once, with their issues, messages and logins. Only administrators see them there.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from psycopg import sql

from threefold.kernel.report import log_event
from threefold_crm.erasing.erasure_ledger import entries_in
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import CASES, RECORD_TYPES
from threefold_crm.records import recycle_bin
from threefold_crm.request_context import Connection, Row
from threefold_crm.sql import repository
from threefold_crm.sql.crm_database import Database

_NEW: Final = """
    SELECT id, deleted_at FROM crm.contacts WHERE id = ANY(%s) AND id NOT IN (
        SELECT contact_id FROM crm.erasures UNION SELECT contact_id FROM crm.doubted_erasures
        UNION SELECT dropped_id FROM crm.merges WHERE undone_at IS NULL)"""
_NOTE: Final = """
    WITH root AS (INSERT INTO crm.deletions VALUES (gen_random_uuid(), 'contacts', %(id)s, true)
                  ON CONFLICT (record_id) DO UPDATE SET root = true RETURNING id)
    INSERT INTO crm.doubted_erasures SELECT %(id)s, id FROM root"""
_HIDE: Final = """
    WITH hidden AS (UPDATE {} SET deleted_at = now() WHERE contact_id = %(id)s AND deleted_at IS NULL RETURNING id)
    INSERT INTO crm.deletions SELECT deletion, {}, id, false FROM hidden, crm.doubted_erasures WHERE contact_id = %(id)s
    ON CONFLICT (record_id) DO UPDATE SET id = excluded.id, root = false"""
_UNDECIDED: Final = """
    SELECT id, full_name FROM crm.contacts JOIN crm.hidden_records ON record_id = id WHERE root ORDER BY 2, 1"""


async def hide(database: Database, file: Path) -> None:
    """Hide the contacts in the file that are neither erased nor were hidden before."""
    text = await asyncio.to_thread(file.read_bytes)
    lines = text.split(b"\n")  # one at a time, so that a forged, invalid line is passed over
    contacts = [entry.contact for line in lines for entry in entries_in(line, str(file))]
    async with database.read() as connection:
        found = await (await connection.execute(_NEW, [contacts])).fetchall()
    for contact in found:
        async with database.write(SYSTEM, "hidden until an erasure is confirmed") as tx:
            if contact["deleted_at"] is None:
                await recycle_bin.delete(tx, RECORD_TYPES["contacts"], contact["id"], None)
            await tx.connection.execute(_NOTE, contact)
            for name in (*CASES, "interactions", "users"):
                await tx.connection.execute(sql.SQL(_HIDE).format(repository.table(name), name), contact)
    if found:
        log_event("erased people are hidden", level="warning", people=len(found), hint="decide in Audit, Erasures")


async def undecided(connection: Connection) -> list[Row]:
    return await (await connection.execute(_UNDECIDED)).fetchall()
