"""Reads the tables of a database and a fingerprint of its schema. The queries wait for no lock of a migration."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import SourceSession
from threefold.kernel.output.sql_text import literal


@dataclass(frozen=True, slots=True)
class CatalogColumn:
    """A column of a table as the catalog describes it. ``number`` is its attnum, and ``type`` its type as SQL."""

    number: int
    name: str
    type: str
    collation: str  # " COLLATE name", or "" for that of the type
    generated: str  # s: stored, v: virtual, "": an ordinary column
    inherited: bool
    missing: str | None  # the value in rows that are older than the column, as an array of one element


@dataclass(frozen=True, slots=True)
class CatalogTable:
    """A table of the source or of the copy, with the facts that decide whether and how its rows can be copied."""

    oid: int
    schema: str
    bare_name: str
    name: str  # qualified and quoted
    owner: str
    partitioned: bool
    has_parent: bool
    unlogged: bool
    has_key: bool  # its replica identity is an index, and logical replication sends all columns of that
    full_identity: bool
    full_obstacle: str  # why REPLICA IDENTITY FULL would make updates fail; "" if it would not
    owned: bool
    readable: bool
    hides_rows: bool  # by row-level security, from this role
    replica_trigger: bool
    published: bool
    filtered: bool  # the publication was altered, and omits some of its changes
    shape: str  # changes with the table's name, its columns, their types and its membership in the publication
    storage: list[str]  # its file, and the versions of its columns: ALTER TYPE ... USING changes both
    columns: list[CatalogColumn]

    @property
    def sent_columns(self) -> list[str]:
        """Return the names of the columns that logical replication sends: all but the generated ones."""
        return [each.name for each in self.columns if not each.generated]

    def migrated_since(self, shape: str, storage: list[str]) -> bool:
        """Decide whether a migration may have changed the table's rows in a way that logical replication does not send.

        ``shape`` and ``storage`` are the table's earlier values. Of ``storage``, both parts must differ: ALTER TYPE ...
        USING changes the file and the columns, but a TRUNCATE only the file.
        """
        return self.shape != shape or all(new != old for new, old in zip(self.storage, storage, strict=True))


# These expressions are about the table `c`.
_INDEX_IS_GENERATED: Final = """EXISTS (SELECT FROM pg_attribute
  WHERE attrelid = c.oid AND attgenerated <> '' AND attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]))"""
_HAS_KEY: Final = f"""EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate
  AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END
  AND NOT {_INDEX_IS_GENERATED})"""
# The copy's worker finds rows by the primary key, even with a full identity. The source rejects an UPDATE if a
# publication's column list, or since version 18 its lack of generated columns, omits a part of the identity.
_FULL_OBSTACLE: Final = f"""CASE
  WHEN EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary AND {_INDEX_IS_GENERATED})
    THEN 'its primary key has a generated column'
  WHEN current_setting('server_version_num')::int >= 180000
    AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped)
    THEN 'it has a generated column'
  WHEN EXISTS (SELECT FROM pg_publication_rel JOIN pg_publication o ON o.oid = prpubid
    WHERE prattrs IS NOT NULL AND (pubupdate OR pubdelete)
    AND (prrelid = c.oid OR (pubviaroot AND prrelid IN (SELECT relid FROM pg_partition_ancestors(c.oid)))))
    THEN 'a publication lists its columns'
  ELSE '' END"""
_OMITS_ACTIONS: Final = "NOT (pubinsert AND pubupdate AND pubdelete AND pubtruncate)"

# A change of an enum or a composite type changes stored values, also within arrays, domains and other composite types.
# The version of a table's row type shows a rename that was undone, during which rows may have gone to another table.
_TABLES: Final = """
WITH RECURSIVE parts(whole, part) AS (
  SELECT oid, greatest(typelem, typbasetype) FROM pg_type WHERE oid >= 16384
  UNION ALL SELECT reltype, atttypid FROM pg_class JOIN pg_attribute ON attrelid = oid WHERE relkind = 'c'),
type_versions(type, version) AS (
  SELECT enumtypid, xmin::text::bigint FROM pg_enum
  UNION SELECT reltype, a.xmin::text::bigint FROM pg_class JOIN pg_attribute a ON attrelid = oid WHERE relkind = 'c'
  UNION SELECT whole, version FROM type_versions JOIN parts ON part = type),
types AS MATERIALIZED (
  SELECT jsonb_object_agg(type, sum) FROM (SELECT type, sum(version) FROM type_versions GROUP BY 1) s)
SELECT c.oid, n.nspname, c.relname, format('%I.%I', n.nspname, c.relname) AS name, c.relowner::regrole::text AS owner,
  c.relkind = 'p' AS partitioned, EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid) AS has_parent,
  c.relpersistence = 'u' AS unlogged,
  {has_key} AS has_key, c.relreplident = 'f' AS full_identity, {full_obstacle} AS full_obstacle,
  pg_has_role(c.relowner, 'USAGE') AS owned,
  (has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE')) IS NOT FALSE AS readable,
  row_security_active(c.oid) AS hides_rows,
  EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled IN ('A', 'R')) AS replica_trigger,
  p.oid IS NOT NULL AS published, p.prqual IS NOT NULL OR p.prattrs IS NOT NULL
    OR EXISTS (SELECT FROM pg_publication WHERE pubname = {publication} AND {omits_actions}) AS filtered,
  hashtextextended(
    (n.nspname, c.relname, (SELECT xmin FROM pg_type WHERE oid = c.reltype), p.oid, a.shape)::text, 0)::text AS shape,
  ARRAY[c.relfilenode::text, coalesce(a.versions, '')] AS storage, coalesce(a.columns, '[]') AS columns
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
LEFT JOIN pg_publication_rel p
  ON p.prrelid = c.oid AND p.prpubid = (SELECT oid FROM pg_publication WHERE pubname = {publication}),
LATERAL (
  SELECT array_agg((attnum, attname, atttypid, atttypmod, attgenerated, (TABLE types) -> atttypid::text)
      ORDER BY attnum)::text AS shape,
    sum(a.xmin::text::bigint)::text AS versions,
    json_agg(json_build_array(attnum, attname, format_type(atttypid, atttypmod),
      CASE WHEN attcollation <> t.typcollation THEN ' COLLATE ' || attcollation::regcollation ELSE '' END,
      attgenerated, attinhcount > 0, attmissingval::text) ORDER BY attnum) AS columns
  FROM pg_attribute a JOIN pg_type t ON t.oid = atttypid WHERE attrelid = c.oid AND attnum > 0) a
WHERE c.relkind IN ('r', 'p') AND n.oid IN {schemas} AND {condition}
  AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
ORDER BY name"""

# A change of a row in a catalog changes its xmin. Temporary objects are left out, and so is the xmin of rows that
# TRUNCATE and REFRESH MATERIALIZED VIEW update.
_BY_RELATION: Final = {
    "pg_attribute": "attrelid",
    "pg_attrdef": "adrelid",
    "pg_inherits": "inhrelid",
    "pg_policy": "polrelid",
    "pg_publication_rel": "prrelid",
    "pg_rewrite": "ev_class",
    "pg_sequence": "seqrelid",
    "pg_trigger": "tgrelid",
}
_BY_SCHEMA: Final = {
    "pg_collation": "collnamespace",
    "pg_constraint": "connamespace",
    "pg_conversion": "connamespace",
    "pg_namespace": "oid",
    "pg_opclass": "opcnamespace",
    "pg_operator": "oprnamespace",
    "pg_opfamily": "opfnamespace",
    "pg_proc": "pronamespace",
    "pg_statistic_ext": "stxnamespace",
    "pg_ts_config": "cfgnamespace",
    "pg_ts_dict": "dictnamespace",
    "pg_type": "typnamespace",
}
_WHOLE: Final = (
    "pg_auth_members",
    "pg_cast",
    "pg_db_role_setting",
    "pg_default_acl",
    "pg_enum",
    "pg_event_trigger",
    "pg_extension",
    "pg_foreign_server",
    "pg_foreign_table",
    "pg_ts_config_map",
    f"pg_publication WHERE {_OMITS_ACTIONS}",
    "pg_description WHERE objoid >= 16384",
    "pg_database WHERE datname = current_database()",
    "pg_depend WHERE classid = 'pg_class'::regclass AND objid IN (SELECT oid FROM relations WHERE relkind = 'S')",
)
_BY_CONTENT: Final = (
    "relations::text FROM relations",
    "pg_roles::text FROM pg_roles",
    "(indexrelid, indisvalid, indisreplident)::text FROM pg_index WHERE indrelid IN (SELECT oid FROM relations)",
)


async def tables(session: SourceSession, config: SourceConfig) -> list[CatalogTable]:
    """Return the tables in the copied schemas of the session's database, by name, except those of extensions."""
    return await _tables(session, config, "true")


async def table(session: SourceSession, config: SourceConfig, oid: int) -> CatalogTable | None:
    """Return the table with this OID, or None if it is not among those that `tables` returns."""
    return next(iter(await _tables(session, config, f"c.oid = {oid}")), None)


async def _tables(session: SourceSession, config: SourceConfig, condition: str) -> list[CatalogTable]:
    """Read the tables in the copied schemas that meet an SQL ``condition`` on pg_class, which is named ``c``."""
    query = _TABLES.format(
        publication=literal(config.publication),
        schemas=config.schemas,
        condition=condition,
        has_key=_HAS_KEY,
        full_obstacle=_FULL_OBSTACLE,
        omits_actions=_OMITS_ACTIONS,
    )
    return [
        CatalogTable(*row._replace(columns=[CatalogColumn(*each) for each in row.columns]))
        for row in await session.rows(query)
    ]


async def lacks_identity(source: SourceSession, config: SourceConfig) -> bool:
    """Check whether a published table has no usable replica identity, and so rejects the application's updates.

    The query is cheap enough to run twice a second.
    """
    query = (
        "SELECT true FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid "
        f"JOIN pg_class c ON c.oid = r.prrelid WHERE p.pubname = {literal(config.publication)} "
        f"AND CASE c.relreplident WHEN 'f' THEN {_FULL_OBSTACLE} <> '' ELSE NOT {_HAS_KEY} END LIMIT 1"
    )
    return bool(await source.value(query))


async def fingerprint(source: SourceSession, config: SourceConfig) -> str:
    """Return a value that changes whenever the source's schema, roles, privileges or publication change."""
    catalogs = [
        *(f"{name} WHERE {key} IN (SELECT oid FROM relations)" for name, key in _BY_RELATION.items()),
        *(f"{name} WHERE {key} IN (TABLE schemas)" for name, key in _BY_SCHEMA.items()),
        *_WHOLE,
    ]
    rows = " UNION ALL SELECT ".join([*(f"xmin::text FROM {each}" for each in catalogs), *_BY_CONTENT])
    query = (
        f"WITH schemas AS {config.schemas}, relations AS (SELECT oid, relname, relnamespace, relkind, relowner, "
        "relacl, reloptions, relreplident, relpersistence, relrowsecurity, relforcerowsecurity "
        "FROM pg_class WHERE relnamespace IN (TABLE schemas)) "
        f"SELECT sum(hashtextextended(version, 0)) FROM (SELECT {rows}) versions(version)"
    )
    return str(await source.value(query))
