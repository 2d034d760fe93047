"""Creates and replaces the copy's database.

A copy is built under another name and gets its own only when it is complete. Until then the previous copy stays as it
is. Every step can be repeated after a crash.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import psycopg

from threefold.features.managed_database import copy_state as state
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_state import SourceCopyState, identify
from threefold.features.managed_database.source_session import SourceSession, is_transient, message_of, on_copy
from threefold.features.managed_database.subscription import Subscription, drop_slot, refuse_if_synchronous
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.sql_text import identifier, literal

_LOCK_CLASS: Final = 0x33666F6C
LOCALE_HINT: Final = "install the source's locale on the host of the copy, and restart its PostgreSQL"
LOCALE: Final = """
SELECT pg_encoding_to_char(encoding) AS encoding, datcollate, datctype, j ->> 'datlocprovider' AS provider,
  coalesce(j ->> 'datlocale', j ->> 'daticulocale') AS locale
FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()"""
_INVALID: Final = -2  # datconnlimit of a database whose DROP was interrupted


@dataclass(frozen=True, slots=True)
class CopyDatabases:
    """Manages the databases of one system on the copy's server: the copy, a new one, and a replaced one."""

    control: SourceSession  # on another database of the copy's server
    config: SourceConfig
    clock: Clock

    async def lock(self) -> None:
        """Become the only process that maintains the copy, until the control session ends.

        Raises Unavailable if another process keeps the advisory lock for 3 s.
        """
        await self.control.rows("SET lock_timeout = '3s'")
        try:
            await self.control.rows(f"SELECT pg_advisory_lock({self._lock_key})")
        except psycopg.errors.LockNotAvailable:
            raise Unavailable("another process maintains this copy", hint="stop `threefold source run` first") from None
        await self.control.rows("SET lock_timeout = 0")

    async def lock_holder(self) -> Any:
        """Return the session that maintains the copy, or None if no session holds the lock.

        The row has its ``pid``, its ``application_name``, and in ``silent_s`` the seconds since its state last changed.
        """
        return await self.control.row(
            "SELECT pid, application_name, extract(epoch FROM now() - state_change)::float8 AS silent_s "
            "FROM pg_locks JOIN pg_stat_activity USING (pid) "
            f"WHERE locktype = 'advisory' AND granted AND (classid, objid) = ({self._lock_key})"
        )

    @property
    def _lock_key(self) -> str:
        """Return the two numbers of the advisory lock for this copy, as SQL."""
        return f"{_LOCK_CLASS}, hashtext({literal(self.config.database)}) & 2147483647"

    async def exists(self, name: str) -> bool:
        """Return whether the copy's server has a usable database of this name. One that is half dropped is not."""
        query = f"SELECT datconnlimit <> {_INVALID} FROM pg_database WHERE datname = {literal(name)}"
        return bool(await self.control.value(query))

    async def state(self, name: str) -> SourceCopyState | None:
        """Return the state of the copy in the database ``name``, or None if that is absent or is not a copy."""
        if not await self.exists(name):
            return None
        async with on_copy(self.config, name) as copy:
            return await state.read(copy)

    async def begin(self, source: SourceSession) -> None:
        """Create an empty, read-only database for a new copy, in the place of an unfinished one and its slot.

        Raises Refused if the source's commits wait for the copy, or if the database cannot be created with the source's
        locale.
        """
        name = self.config.new_database
        await refuse_if_synchronous(source, self.config)
        await self.disconnect(name, source)
        await self.drop(name)
        try:
            await self.control.rows(f"CREATE DATABASE {identifier(name)} TEMPLATE template0 {await _locale(source)}")
        except psycopg.Error as error:
            if is_transient(error):
                raise
            raise Refused(
                f"cannot create the copy's database: {message_of(error)}",
                hint=LOCALE_HINT,
            ) from None
        await self.control.rows(f"ALTER DATABASE {identifier(name)} SET default_transaction_read_only = on")
        async with on_copy(self.config, name) as copy:
            await state.create(copy, f"{self.config.publication}_{self.clock.new_id()[:8]}", await identify(source))

    async def complete(self) -> None:
        """Rename the new copy to the copy's own name, and the previous copy to `SourceConfig.old_database`.

        The new copy's subscription must be stopped. The sessions in both databases are ended.
        """
        config = self.config
        await self.drop(config.old_database)
        renames = [(config.database, config.old_database)] if await self.state(config.database) else []
        renames.append((config.new_database, config.database))
        for name, _ in renames:
            await self.end_sessions(name)
        await self.control.rows(
            ";".join(f"ALTER DATABASE {identifier(a)} RENAME TO {identifier(b)}" for a, b in renames)
        )

    async def disconnect(self, name: str, source: SourceSession | None = None) -> None:
        """Drop the subscription of the copy in the database ``name``, and with ``source`` also its slot there."""
        if found := await self.state(name):
            async with on_copy(self.config, name) as copy:
                await copy.rows("SET synchronous_commit = local")  # a promotion must not depend on the stores
                await Subscription(copy, self.config, found.slot, self.clock).drop()
            if source is not None:
                await drop_slot(source, found.slot)

    async def drop(self, name: str) -> None:
        """Drop a database of the copy's server if it exists, even while it has sessions."""
        await self.control.rows(f"DROP DATABASE IF EXISTS {identifier(name)} WITH (FORCE)")

    async def end_sessions(self, name: str) -> None:
        """Terminate the other clients' sessions in the database ``name``, and wait up to 5 s for each."""
        await self.control.rows(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
            f"WHERE datname = {literal(name)} AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )


async def _locale(source: SourceSession) -> str:
    """Return the options of CREATE DATABASE that give a new database the encoding and the locale of the source."""
    row = await source.row(LOCALE)
    options = f"ENCODING {literal(row.encoding)} LC_COLLATE {literal(row.datcollate)} LC_CTYPE {literal(row.datctype)}"
    provider = {"i": "icu", "b": "builtin"}.get(row.provider)
    return f"{options} LOCALE_PROVIDER {f'{provider} {provider}_locale {literal(row.locale)}' if provider else 'libc'}"
