"""The copy of a drill: recovers it, and gives the drill a login to it.

The server listens only on a socket in a private folder, and is restricted from its first start on (sandbox.py). The
drill needs no password of production: it creates a superuser of its own while the server is stopped.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from threefold.features.drill.sandbox import Sandbox
from threefold.features.drill.workspace import Workspace
from threefold.kernel.errors import NotFound, Unavailable
from threefold.postgres.binaries import Binaries, account
from threefold.postgres.server.process import Server
from threefold.postgres.server.single_user import SingleUser
from threefold.recover.folder.durable_writes import write_durably
from threefold.recover.request import StartOptions
from threefold.storage.vault.server_record import ServerRecord

PORT: Final = 5432  # only part of the socket's name
Connection = psycopg.AsyncConnection[tuple[Any, ...]]

_FROM_THE_START: Final = {
    "logging_collector": "off",
    "log_destination": "stderr",
    "dynamic_shared_memory_type": "mmap",  # in the data folder
    "huge_pages": "off",  # production on this machine may need them
    "unix_socket_permissions": "0777",
    "unix_socket_group": "",
    "autovacuum": "off",  # so that every transaction is the drill's or the application's
    "wal_keep_size": "1000000GB",  # drill_preparation.py reads the replayed WAL
    "full_page_writes": "off",  # otherwise reading a table can write all its pages to the WAL, for their hint bits
    "ignore_checksum_failure": "off",
    "zero_damaged_pages": "off",
}
_WITHOUT_WORKERS: Final = {"max_worker_processes": "0", "max_logical_replication_workers": "0"}
# For the drill's role. They override what ALTER DATABASE has set, and fix the text of values for the checksums.
_SESSION: Final = {
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "'read committed'",
    "session_replication_role": "replica",  # no triggers
    "search_path": "pg_catalog",
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_session_timeout": "0",
    "role": "none",
    "datestyle": "'ISO'",
    "intervalstyle": "postgres",
    "timezone": "'UTC'",
    "extra_float_digits": "1",
    "bytea_output": "hex",
    "lc_messages": "'C'",
}
_SESSION_SINCE_17: Final = {"event_triggers": "off", "transaction_timeout": "0"}
_HBA: Final = "local all all md5\n"  # md5 accepts SCRAM passwords, too
_DATABASES: Final = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1"


@dataclass(frozen=True, slots=True)
class DrillLogin:
    """A role of the copy, with a password that is valid only there."""

    database: str
    user: str
    password: str = field(repr=False)


def own_settings(record: ServerRecord, major: int) -> dict[str, str]:
    """The settings in which the copy differs from a real recovery. TLS stays on, so that its files are tried."""
    settings = _FROM_THE_START | ({"io_method": "worker"} if major >= 18 else {})
    return settings | ({"ssl": "off"} if record.value("ssl_passphrase_command") else {})  # it may ask a server


def server_options(
    workspace: Workspace, sandbox: Sandbox, binaries: Binaries, settings: Mapping[str, str]
) -> StartOptions:
    """Creates the folder for the socket."""
    workspace.sockets.mkdir(mode=0o700)
    if os.geteuid() == 0:
        owner = account()
        os.chown(workspace.sockets, owner.uid, owner.gid)
    return StartOptions(
        lambda _: binaries, PORT, "", workspace.sockets, None, settings, sandbox.for_server(workspace.path)
    )


@dataclass(frozen=True, slots=True)
class DrillCopy:
    """A recovered server that runs. ``databases``: all that accept connections."""

    server: Server
    workspace: Workspace
    superuser: DrillLogin
    databases: tuple[str, ...]

    @classmethod
    async def take_over(cls, server: Server, workspace: Workspace) -> DrillCopy:
        """Restart the recovered server without background workers, and with the drill's superuser."""
        await server.stop("fast", timeout=3600)  # its checkpoint writes what the replay has left in memory
        user, password = f"threefold_drill_{secrets.token_hex(4)}", secrets.token_hex(16)
        session = _SESSION | (_SESSION_SINCE_17 if server.binaries.major >= 17 else {})
        statements = [f"CREATE ROLE {user} SUPERUSER LOGIN PASSWORD '{password}'"]
        statements += [f"ALTER ROLE {user} SET {name} = {value}" for name, value in session.items()]
        quiet = {"log_statement": "none", "log_min_error_statement": "panic"}
        single = SingleUser(server.binaries, server.data_dir, server.account, quiet, server.before_exec)
        try:
            rows = await single.run("template1", statements, _DATABASES)
        except Unavailable:  # one of the two may have been dropped
            rows = await single.run("postgres", statements, _DATABASES)
        await asyncio.to_thread(write_durably, server.data_dir / "pg_hba.conf", _HBA)
        server.settings |= _WITHOUT_WORKERS
        await server.start()
        databases = tuple(str(row["datname"]) for row in rows)
        return cls(
            server,
            workspace,
            DrillLogin("postgres" if "postgres" in databases else databases[0], user, password),
            databases,
        )

    @property
    def socket(self) -> str:
        return str(self.workspace.sockets / f".s.PGSQL.{PORT}")

    def address(self, login: DrillLogin) -> Mapping[str, str]:
        """The connection parameters without the password. They override the variables that libpq reads."""
        return {
            "host": str(self.workspace.sockets),
            "hostaddr": "",
            "port": str(PORT),
            "dbname": login.database,
            "user": login.user,
            "options": "",
            "client_encoding": "UTF8",
            "target_session_attrs": "any",
            "channel_binding": "disable",
            "gssencmode": "disable",
        }

    def conninfo(self, login: DrillLogin) -> str:
        return make_conninfo("", **self.address(login), password=login.password)

    @asynccontextmanager
    async def session(self, database: str = "") -> AsyncIterator[Connection]:
        """A session of the drill's superuser."""
        conninfo = make_conninfo(self.conninfo(self.superuser), dbname=database or self.superuser.database)
        connection = await Connection.connect(conninfo, autocommit=True)
        try:
            yield connection
        finally:
            await connection.close()

    async def rows(self, query: str, *parameters: object, database: str = "") -> list[tuple[Any, ...]]:
        async with self.session(database) as connection:
            return await rows_of(connection, query, *parameters)

    async def login(self, database: str, user: str | None) -> DrillLogin:
        """Give a role a new password; by default the database's owner. Raises NotFound."""
        if database not in self.databases:
            raise NotFound(f"the copy has no database {database}", hint=f"it has {', '.join(self.databases)}")
        query = """SELECT rolname FROM pg_roles, pg_database
                   WHERE datname = %s AND coalesce(rolname = %s, pg_roles.oid = datdba)"""
        async with self.session() as connection:
            found = await rows_of(connection, query, database, user)
            if not found:
                raise NotFound(f"the copy has no role {user}", hint="correct `user` in [[drill.plan]]")
            login = DrillLogin(database, found[0][0], secrets.token_hex(16))
            change = sql.SQL("ALTER ROLE {} PASSWORD {}" if user else "ALTER ROLE {} LOGIN PASSWORD {}")
            await connection.execute(change.format(sql.Identifier(login.user), sql.Literal(login.password)))
        return login


async def rows_of(connection: Connection, query: str, *parameters: object) -> list[tuple[Any, ...]]:
    cursor = await connection.execute(query, parameters or None)
    return await cursor.fetchall() if cursor.description else []
