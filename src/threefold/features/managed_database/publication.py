"""Decides which tables can be copied, and keeps the source's publication to exactly those.

PostgreSQL rejects UPDATE and DELETE on a published table without a replica identity. So the publication lists its
tables one by one, and a table joins it only with an identity.
"""

from __future__ import annotations

import psycopg

from threefold.features.managed_database import table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.source_session import SourceSession
from threefold.features.managed_database.table_catalog import CatalogTable
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.sql_text import identifier, literal
from threefold.kernel.report import Report


def wants(table: CatalogTable, config: SourceConfig) -> bool:
    """Decide whether the table's rows belong in the copy, whether or not they can be copied.

    Those of unlogged and excluded tables do not. Partitions are published, not their parents.
    """
    return not (table.partitioned or table.unlogged or config.excludes(table.schema, table.bare_name))


class Publication:
    """The publication on the source that lists the tables whose changes the copy receives."""

    def __init__(self, source: SourceSession, config: SourceConfig) -> None:
        """Refer to the publication that ``config`` names on the session ``source``, without creating it."""
        self._source = source
        self._config = config
        self._name = identifier(config.publication)

    async def exists(self) -> bool:
        """Return whether the source has this system's publication."""
        query = f"SELECT true FROM pg_publication WHERE pubname = {literal(self._config.publication)}"
        return bool(await self._source.value(query))

    async def create(self) -> None:
        """Create the publication on the source, still without tables, unless it exists."""
        if not await self.exists():
            await self._source.rows(f"CREATE PUBLICATION {self._name}")

    def copies(self, table: CatalogTable) -> bool:
        """Decide whether the table's rows are copied: they belong in the copy, and nothing prevents it."""
        return wants(table, self._config) and self._obstacle(table) is None

    async def gaps(self, tables: list[CatalogTable]) -> list[Finding]:
        """Return a finding for each table, and for large objects, that cannot be copied and are not excluded."""
        found = [obstacle for table in tables if wants(table, self._config) and (obstacle := self._obstacle(table))]
        large_objects = await self._source.value("SELECT EXISTS (SELECT FROM pg_largeobject_metadata)")
        if large_objects and not self._config.exclude_large_objects:
            hint = "store them in bytea columns, or set exclude_large_objects = true in [source]"
            found.append(
                Finding(
                    "source-large-objects",
                    Severity.CRITICAL,
                    "large objects are not copied: logical replication does not send them",
                    hint,
                )
            )
        return found

    async def update(self, report: Report, *, add: frozenset[int] = frozenset()) -> bool:
        """Keep the published tables writable, and publish those whose OIDs are in ``add``.

        A table gets REPLICA IDENTITY FULL if it needs that, and is unpublished if it is not copied. Returns False if a
        table was locked, so that the call has to be repeated.
        """
        tables = [
            each for each in await table_catalog.tables(self._source, self._config) if each.published or each.oid in add
        ]
        statements = [*filter(None, map(self._statement, tables)), *map(self._drop, await self._in_excluded_schemas())]
        complete = True
        for statement in statements:
            try:
                await self._source.rows(statement)
            except psycopg.errors.LockNotAvailable:
                complete = False
            else:
                report("source changed", statement=statement)
        return complete

    async def _in_excluded_schemas(self) -> list[str]:
        """Return the names of the published tables in schemas that are not copied, which have to be unpublished."""
        rows = await self._source.rows(
            "SELECT c.oid::regclass::text FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid "
            f"JOIN pg_class c ON c.oid = r.prrelid WHERE p.pubname = {literal(self._config.publication)} "
            f"AND c.relnamespace NOT IN {self._config.schemas}"
        )
        return [name for (name,) in rows]

    def _drop(self, name: str) -> str:
        """Return the statement that removes the table ``name`` from the publication."""
        return f"ALTER PUBLICATION {self._name} DROP TABLE ONLY {name}"

    def _statement(self, table: CatalogTable) -> str:
        """Return the SQL that publishes a copied table with a usable replica identity, or unpublishes any other.

        Returns "" if nothing has to change.
        """
        if not self.copies(table):
            return self._drop(table.name) if table.published else ""
        statements = []
        needs_full = not table.has_key or (self._config.replica_identity == "all" and not table.full_obstacle)
        if needs_full and not table.full_identity:
            statements.append(f"ALTER TABLE ONLY {table.name} REPLICA IDENTITY FULL")
        if not table.published:
            statements.append(f"ALTER PUBLICATION {self._name} ADD TABLE ONLY {table.name}")
        return "; ".join(statements)

    def _obstacle(self, table: CatalogTable) -> Finding | None:
        """Return why a table cannot be copied, with the remedy, or None if it can."""
        role = identifier(self._source.info.user)
        if not table.owned:
            reason, remedy = f"it belongs to {table.owner}", f"run GRANT {table.owner} TO {role}"
        elif not table.readable:
            reason, remedy = f"{role} may not read it", f"run GRANT pg_read_all_data TO {role}"
        elif table.hides_rows:
            reason, remedy = "row-level security hides rows", f"run ALTER ROLE {role} BYPASSRLS"
        elif table.replica_trigger:
            reason = "a trigger with ENABLE ALWAYS or ENABLE REPLICA would also run on the copy"
            remedy = f"run ALTER TABLE {table.name} ENABLE TRIGGER USER"
        elif table.filtered:
            reason = f"the publication {self._name} omits some of its changes"
            remedy = f"run ALTER PUBLICATION {self._name} SET (publish = 'insert, update, delete, truncate')"
        elif not table.has_key and table.full_obstacle:
            reason = f"{table.full_obstacle}, and its replica identity is not a key of ordinary columns"
            remedy = "give it such a primary key and REPLICA IDENTITY DEFAULT, or use REPLICA IDENTITY USING INDEX"
        elif not (table.has_key or table.full_identity) and self._config.replica_identity == "keep":
            reason, remedy = "it has no key", f"run ALTER TABLE {table.name} REPLICA IDENTITY FULL"
        else:
            return None
        hint = f"on the source, {remedy}; or add the table to exclude_tables in [source]"
        return Finding(
            f"source-table/{table.name}", Severity.CRITICAL, f"table {table.name} is not copied: {reason}", hint
        )
