"""Reads the description of a database's tables from PostgreSQL's catalog.

The queries lock no table: in the past copy, a transaction that is open at that moment keeps its locks.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from threefold.features.undo.tables import DatabaseCatalog, ForeignKey, Heap, Trigger, Unique, UserColumn, UserTable
from threefold.features.undo.undo_session import UndoSession


def _root(relation: str) -> str:
    """Return SQL for the OID of the partitioned table to which ``relation`` belongs, or else for its own OID."""
    return f"coalesce(pg_partition_root({relation})::oid, {relation})"


def _names(relation: str, numbers: str) -> str:
    """Return SQL that turns an array of column ``numbers`` of ``relation`` into the columns' names, in order."""
    return f"""ARRAY(SELECT (SELECT attname::text FROM pg_attribute WHERE attrelid = {relation} AND attnum = k.number)
        FROM pg_catalog.unnest({numbers}) WITH ORDINALITY k (number, place) ORDER BY k.place)"""


_TABLES: Final = """
    SELECT c.oid, n.nspname, c.relname, c.relkind = 'p', c.relpersistence = 'p',
           ARRAY(SELECT p FROM pg_catalog.unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) p
                 WHERE has_table_privilege(c.oid, p)
                 UNION ALL SELECT 'USAGE' WHERE has_schema_privilege(n.oid, 'USAGE')),
           row_security_active(c.oid)
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p') AND NOT c.relispartition AND c.relpersistence <> 't' AND c.oid >= 16384
      AND ($1::oid IS NULL OR c.oid = $1 OR c.relname = $2)
    ORDER BY 2, 3"""
_HEAPS: Final = f"""
    SELECT {_root("c.oid")}, c.relpages, c.oid, c.relfilenode, quote_ident(n.nspname) || '.' || quote_ident(c.relname)
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND {_root("c.oid")} = ANY ($1::oid[]) ORDER BY c.oid"""
_FILES: Final = """
    WITH parts AS (SELECT oid AS heap, pg_catalog.unnest(ARRAY[oid, reltoastrelid]) AS part
                   FROM pg_class WHERE oid = ANY ($1::oid[]))
    SELECT heap, array_agg(relfilenode)
    FROM (TABLE parts UNION ALL SELECT heap, indexrelid FROM parts JOIN pg_index ON indrelid = part) p
    JOIN pg_class c ON c.oid = part GROUP BY 1"""
_COLUMNS: Final = """
    WITH RECURSIVE a AS (
        SELECT attrelid, attnum, attname, atttypid, atttypmod, attnotnull, attgenerated, attcollation,
               attmissingval::text AS missing
        FROM pg_attribute WHERE attrelid = ANY ($1::oid[]) AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v'
        UNION ALL
        SELECT attrelid, attnum, attname, typbasetype, typtypmod, attnotnull OR typnotnull, attgenerated, attcollation,
               missing
        FROM a JOIN pg_type t ON t.oid = atttypid AND typtype = 'd')
    SELECT attrelid, attnum, attname, typnamespace::regnamespace::text || '.' || quote_ident(typname), t.oid, atttypmod,
           typcategory, attnotnull, attgenerated <> '',
           coalesce((SELECT 'OPERATOR(' || oprnamespace::regnamespace::text || '.=)' FROM pg_operator
                     WHERE t.oid >= 16384 AND oprname = '=' AND oprleft = t.oid AND oprright = t.oid
                       AND oprnamespace = typnamespace), '='),
           coalesce((SELECT ' COLLATE ' || collnamespace::regnamespace::text || '.' || quote_ident(collname)
                     FROM pg_collation WHERE oid = attcollation), ''),
           missing
    FROM a JOIN pg_type t ON t.oid = atttypid AND typtype <> 'd' ORDER BY 1, 2"""
_UNIQUES: Final = f"""
    SELECT indrelid, c.relname, {_names("indrelid", "(indkey::int2[])[0:indnkeyatts - 1]")}, NOT indimmediate
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE indrelid = ANY ($1::oid[]) AND indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL
    ORDER BY indisprimary DESC, indexrelid"""
_FOREIGN_KEYS: Final = f"""
    SELECT conname, {_root("conrelid")}, {_root("confrelid")}, {_names("conrelid", "conkey")},
           {_names("confrelid", "confkey")}, confupdtype,
           conrelid = {_root("conrelid")} AND confrelid = {_root("confrelid")}
               AND NOT to_jsonb(o) @> ANY (ARRAY['{{"conenforced": false}}', '{{"conperiod": true}}']::jsonb[]),
           EXISTS (SELECT FROM pg_index WHERE indrelid = conrelid AND indkey[0] = ANY (conkey))
    FROM pg_constraint o WHERE contype = 'f' AND conparentid = 0 ORDER BY o.oid"""
_TRIGGERS: Final = f"""
    WITH sources AS MATERIALIZED (
        SELECT p.oid, concat_ws(';', p.prosrc, (SELECT string_agg(called.prosrc, ';') FROM pg_proc called
               WHERE called.oid >= 16384 AND strpos(p.prosrc, called.proname || '(') > 0)) AS source
        FROM pg_proc p WHERE p.oid IN (SELECT tgfoid FROM pg_trigger WHERE NOT tgisinternal))
    SELECT {_root("tgrelid")}, tgtype::int, source, tgargs FROM pg_trigger JOIN sources s ON s.oid = tgfoid
    WHERE NOT tgisinternal AND tgenabled IN ('O', 'A')
    UNION SELECT ev_class, 28, '', '' FROM pg_rewrite WHERE ev_type <> '1' AND ev_enabled IN ('O', 'A')"""
_EVENT_BITS: Final = {"i": 4, "d": 8, "u": 16}  # of pg_trigger.tgtype
_CONSTRAINT_COLUMNS: Final = """
    SELECT attname FROM pg_depend JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid
    WHERE refclassid = 'pg_class'::regclass AND coalesce(pg_partition_root(attrelid)::oid, attrelid) = $1
      AND objid IN (SELECT oid FROM pg_constraint WHERE conname = $2
                    UNION SELECT oid FROM pg_class WHERE relname = $2)"""


async def read_catalog(session: UndoSession, *, like: UserTable | None = None) -> DatabaseCatalog:
    """Read the description of the application's tables in the session's database: columns, keys and triggers.

    With ``like``, only the tables with its OID or its name are read, and only their files and columns.
    """
    tables = {
        oid: UserTable(oid, schema, relation, partitioned, logged, frozenset(privileges), secured)
        for oid, schema, relation, partitioned, logged, privileges, secured in await session.rows(
            _TABLES, like and like.oid, like and like.relation
        )
    }
    for oid, pages, *heap in await session.rows(_HEAPS, list(tables)):
        tables[oid].pages += pages
        tables[oid].heaps.append(Heap(*heap))
    for oid, *column in await session.rows(_COLUMNS, list(tables)):
        tables[oid].columns[column[1]] = UserColumn(*column)
    if session.left_out:
        await _mark_not_fetched(session, tables)
    if like is None:
        await _add_uniques(session, tables)
        await _add_foreign_keys(session, tables)
        await _add_triggers(session, tables)
    return DatabaseCatalog(list(tables.values()))


async def files_of(session: UndoSession, heaps: Iterable[Heap]) -> dict[int, list[int]]:
    """Return for each heap's OID the numbers of the files that a query may open: its own, its TOAST, their indexes."""
    return dict(await session.rows(_FILES, [heap.oid for heap in heaps]))


async def _mark_not_fetched(session: UndoSession, tables: dict[int, UserTable]) -> None:
    """Mark the heaps whose files the past copy lacks, so that building a query on one raises NotFetched.

    Each such heap names all lacking files of its table. So a question that needs one more partition gets them all,
    because each fetch repeats the replay.
    """
    files = await files_of(session, (heap for table in tables.values() for heap in table.heaps))
    for table in tables.values():
        lacking = session.left_out.intersection(file for heap in table.heaps for file in files[heap.oid])
        table.heaps = [
            heap if lacking.isdisjoint(files[heap.oid]) else replace(heap, to_fetch=lacking) for heap in table.heaps
        ]


async def _add_uniques(session: UndoSession, tables: dict[int, UserTable]) -> None:
    """Read the unique indexes into ``tables``, with the best key for finding a row first.

    Indexes whose columns are all NOT NULL come first, and among them the primary key.
    """
    rows = await session.rows(_UNIQUES, list(tables))
    rows.sort(key=lambda row: not all(tables[row[0]].columns[name].not_null for name in row[2]))
    for oid, name, columns, deferrable in rows:
        tables[oid].uniques.append(Unique(name, tuple(columns), deferrable))


async def _add_foreign_keys(session: UndoSession, tables: dict[int, UserTable]) -> None:
    """Read the foreign keys between ``tables``, and attach each to its child and to its parent."""
    for name, child, parent, own, referenced, *more in await session.rows(_FOREIGN_KEYS):
        if child in tables and parent in tables:
            ForeignKey(name, tables[child], tables[parent], dict(zip(own, referenced, strict=True)), *more).attach()


async def _add_triggers(session: UndoSession, tables: dict[int, UserTable]) -> None:
    """Read into ``tables`` the enabled triggers and rules that fire on INSERT, UPDATE or DELETE."""
    for oid, bits, source, arguments in await session.rows(_TRIGGERS):
        events = "".join(kind for kind, bit in _EVENT_BITS.items() if bits & bit)
        if oid in tables and events:
            tables[oid].triggers.append(Trigger(events, source, tuple(arguments.decode(errors="replace").split("\0"))))


async def constraint_columns(session: UndoSession, table: UserTable, constraint: str) -> frozenset[str]:
    """Return the columns of ``table`` that the constraint or the index with this name uses."""
    return frozenset(await session.column(_CONSTRAINT_COLUMNS, table.oid, constraint))
