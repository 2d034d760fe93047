"""Follows the source's schema, and then brings the rows of the affected tables up to date."""

from __future__ import annotations

from typing import Final

from threefold.features.managed_database import copy_state, sequence_values, table_catalog
from threefold.features.managed_database.publication import Publication
from threefold.features.managed_database.rows.source_snapshot import create_slot
from threefold.features.managed_database.rows.table_check import TableCheck
from threefold.features.managed_database.schema import copied_roles
from threefold.features.managed_database.schema.schema_pass import SourceSchema
from threefold.features.managed_database.schema.sync import SchemaFailure, SchemaSync
from threefold.features.managed_database.stream_keeper import StreamKeeper
from threefold.features.managed_database.subscription import Subscription, catch_up, drop_slot
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.sql_text import literal

_UNSETTLED_PAUSE_S: Final = 0.5


class CopyComplete(Exception):
    """A new copy has the source's schema and all rows."""


def problem_hint(statement: str, database: str) -> str:
    """Return the hint for a problem of the copy. If a ``statement`` has failed, it says how to run that by hand."""
    again = "`threefold source init --again`"
    if not statement:
        return f"remove the cause on the copy's server, or run {again}"
    return (
        f"remove the cause, or run {again}, or adapt and run in database {database} of the copy's server: "
        f"SET default_transaction_read_only = off; {statement}"
    )


class Maintenance:
    """Keeps the schema, the publication and the rows of one copy equal to the source's, one step at a time."""

    def __init__(self, schema: SchemaSync, tables: TableCheck, keeper: StreamKeeper) -> None:
        """Combine the schema's sync, the tables' check and the stream's keeper, on the sessions of ``schema``."""
        self._schema = schema
        self._tables = tables
        self._keeper = keeper
        self._source, self._copy, self._config = schema.source, schema.copy, schema.config
        self._clock, self._slot = tables.clock, tables.slot
        self._publication = Publication(self._source, self._config)
        self._subscription = Subscription(self._copy, self._config, self._slot, self._clock)
        self._applied: tuple[str, int] | None = None  # the fingerprint and the bridge's runs when last applied
        self._failure = SchemaFailure()
        self._retry = False

    async def subscribe(self) -> None:
        """Create the roles, the schema, the slot and the subscription of a new copy, unless it has a subscription."""
        if await self._subscription.status() is not None:
            return
        self._tables.progress.step("schema", "copying the roles and the schema", unit="objects")
        if (schema := await self._schema.read()) is None:
            raise Unavailable("the schema changed while it was read")
        await self._apply(schema)
        await self._record_problem()
        await self._publish()
        await drop_slot(self._source, self._slot)
        await create_slot(self._source, f"SELECT pg_create_logical_replication_slot({literal(self._slot)}, 'pgoutput')")
        await self._subscription.create()

    async def step(self) -> float:
        """Apply a change of the source's schema, then load or compare some tables, and return the next pause.

        Raises CopyComplete when a new copy has everything, and Refused for what needs a person.
        """
        settled = (not self._retry and await self._is_applied()) or await self._update_schema()
        if await self._tables.step():
            self._retry = any(self._failure)  # a constraint may have failed for want of these rows
            return 0.0
        if not settled:
            return min(_UNSETTLED_PAUSE_S, self._config.interval_s)
        pending = any(each.pending for each in await copy_state.tables(self._copy))
        if (pending or any(self._failure)) and not await self._is_applied():
            return 0.0
        await self._record_problem()
        if not pending and self._copy.info.dbname == self._config.new_database:
            for gap in await self._publication.gaps(await table_catalog.tables(self._source, self._config)):
                raise Refused(gap.text, hint=gap.remedy)
            await sequence_values.copy_values(self._source, self._copy, self._config)
            raise CopyComplete
        return self._config.interval_s

    async def _is_applied(self) -> bool:
        """Return whether the source's schema is still the one last applied, and the bridge has not run since."""
        return self._applied == (await table_catalog.fingerprint(self._source, self._config), self._keeper.bridged)

    async def _update_schema(self) -> bool:
        """Give the copy the source's present schema and tables, and return False if that has to be repeated.

        It has to be while the source is still changing, or a table could not be published or subscribed yet. The schema
        is applied only when the subscription has passed the last migration and reached no newer one.
        """
        bridged = self._keeper.bridged
        if (schema := await self._schema.read()) is None:
            return False
        await catch_up(self._source, self._slot, self._clock)
        async with self._keeper.lock:
            version = (schema.fingerprint, bridged)
            if version != (await table_catalog.fingerprint(self._source, self._config), self._keeper.bridged):
                return False
            await self._apply(schema)
            published = await self._publish()
            if not (await self._refresh_subscription() and published):
                return False
            await sequence_values.copy_values(self._source, self._copy, self._config)
            await copy_state.update(self._copy, fingerprint="" if any(self._failure) else schema.fingerprint)
        self._applied, self._retry = version, False
        return await self._is_applied()

    async def _apply(self, schema: SourceSchema) -> None:
        """Give the copy the source's roles and this schema, and remember the first statement that fails."""
        await copied_roles.update(self._source, self._copy, self._config)
        copied = {each.oid for each in schema.tables if self._publication.copies(each)}
        self._failure = await self._schema.apply(schema, copied)

    async def _publish(self) -> bool:
        """Publish the tables whose rows the copy is ready to take, and return False if a table was locked."""
        copied = frozenset(each.source_oid for each in await copy_state.tables(self._copy) if each.copied)
        return await self._publication.update(self._schema.report, add=copied)

    async def _refresh_subscription(self) -> bool:
        """Add the copied tables that the subscription lacks to it, and return whether it has all of them.

        The worker skips the changes of a table that is not subscribed, so such a table is first marked as needing all
        its rows.
        """
        copied = {each.local_oid for each in await copy_state.tables(self._copy) if each.copied}
        if missing := copied - await self._subscription.tables():
            async with self._copy.transaction():
                for oid in missing:
                    await copy_state.mark_pending(self._copy, oid, copy_state.NOT_LOADED)
            if (await self._subscription.status()).enabled:
                await self._subscription.refresh(self._keeper.relay)
        return copied <= await self._subscription.tables()

    async def _record_problem(self) -> None:
        """Save a failure of the schema or of a load in the copy's state and raise it as Refused, or else clear it."""
        statement, message = self._failure
        problem = (
            f"cannot apply a schema change: {message}" if message else next(iter(self._tables.errors.values()), "")
        )
        await copy_state.update(self._copy, problem=problem, statement=statement)
        if problem:
            self._retry = True
            raise Refused(problem, hint=problem_hint(statement, self._copy.info.dbname))
