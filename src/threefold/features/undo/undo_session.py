"""SQL sessions with the live database and the past copy, which both write a value as the same text.

A request may need the login of another role, and the errors derived from `NeedsLogin` ask for one. Threefold's own role
cannot read or write the application's tables, and never receives these privileges. A person supplies the login of a
role that has them. Its password stays in memory, and outside of every connection string that is cached or kept.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import Loader
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import scalar_row

from threefold.features.undo.records_results import LoggedChange
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.postgres_versions import require_known
from threefold.postgres import maintenance, server_errors
from threefold.postgres.conninfo import database_name
from threefold.postgres.hosts import primary_dsn, sole_primary_dsn
from threefold.postgres.login_refusal import LoginRefusal, RefusalKind, access_line, refusal_of

_NO_PASSWORD_FILE: Final = f"{os.devnull}/none"  # libpq reads ~/.pgpass also for an empty password

# With these settings, every value has a text that gives the same value again.
_EXACT_TEXT: Final = {
    "DateStyle": "ISO",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "lc_monetary": "C",
    "xmloption": "content",
    "array_nulls": "on",
    "standard_conforming_strings": "on",
}
_SETTINGS: Final = {**_EXACT_TEXT, "row_security": "off", "jit": "off", "idle_session_timeout": "0"}
_OF_RECORDS: Final = "of [records] (by default of [system])"
_CHECK_LOGIN: Final = f"check the role in dsn and the password {_OF_RECORDS}"
_CONNECTION_HINTS: Final = {
    RefusalKind.NO_PASSWORD: _CHECK_LOGIN,
    RefusalKind.WRONG_PASSWORD: _CHECK_LOGIN,
    RefusalKind.NO_ROLE: _CHECK_LOGIN,
    RefusalKind.NO_DATABASE: f"check the name in --database, or in dsn {_OF_RECORDS}",
    RefusalKind.NO_CONNECT_RIGHT: "on the primary: GRANT CONNECT ON DATABASE <database> TO <role>;",
}
_OWN_LOGIN: Final = frozenset({"user", "password", "passfile"})
_NOT_ADMITTED: Final = frozenset({RefusalKind.NO_HBA_LINE, RefusalKind.NO_CONNECT_RIGHT})
_BAD_LOGIN: Final = frozenset(
    {RefusalKind.AUTH_METHOD, RefusalKind.NO_ROLE, RefusalKind.NO_LOGIN_RIGHT, RefusalKind.AFTER_PASSWORD}
)
_PASSWORD_HINT: Final = "put the role's password into PGPASSWORD or ~/.pgpass, or type it on a terminal"  # noqa: S105


@dataclass(frozen=True, slots=True)
class RoleLogin:
    """A role with its password. Without a password (None), libpq looks into PGPASSWORD and ~/.pgpass.

    Raises BadInput for a text that libpq cannot send.
    """

    role: str
    password: str | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        """Raise BadInput for an empty role, and for a role or password that is not UTF-8 or has a NUL."""
        if not self.role:
            raise BadInput("the role is required", hint="name the role with which the application logs in")
        for name, text in (("role", self.role), ("password", self.password or "")):
            if any(each == "\0" or "\ud800" <= each <= "\udfff" for each in text):
                raise BadInput(f"invalid {name}: it is not UTF-8 text, or has a NUL character", hint="type it again")

    def parameters(self) -> dict[str, str]:
        """Return the libpq keywords that log in as this role.

        With a typed password, libpq is kept from using one that this process could find by itself.
        """
        typed = {} if self.password is None else {"password": self.password, "passfile": _NO_PASSWORD_FILE}
        return {"user": self.role, **typed}


class NeedsLogin(ThreefoldError, kind="ThreefoldError"):
    """The request has changed nothing, and can succeed with another role or password.

    ``role`` is the role to propose, or empty if none is known. ``remedy`` says how to continue with the same role
    instead. ``change`` is what the log tells about the transaction of an undo, which needs no privileges. The
    subclasses only select the exit code and the kind.
    """

    def __init__(self, message: str, *, role: str = "", remedy: str = "", hint: str = "") -> None:
        """Ask for another login. Without ``hint``, the hint is built from ``role`` and ``remedy``."""
        super().__init__(message, hint=hint or _hint(role, remedy))
        self.role = role
        self.remedy = remedy
        self.change: LoggedChange | None = None


class LacksPrivileges(NeedsLogin, Refused, kind="Refused"):
    """The check before the work has found that the role lacks privileges."""


class AccessDenied(NeedsLogin, Unavailable, kind="Unavailable"):
    """The server has denied a query, or the connection to a database."""


class RoleLoginRejected(NeedsLogin, BadInput, kind="BadInput"):
    """The server has rejected the role or its password."""


class PasswordRequired(RoleLoginRejected, kind="BadInput"):
    """The server asks for a password, and there is none."""


def _hint(role: str, remedy: str) -> str:
    """Compose the hint that tells the user to repeat the command with ``--role``, or to apply ``remedy``."""
    option = f"`--role {_shell_word(role)}`" if role else "`--role` with the application's role"
    return (
        f"add {option} (the password comes from PGPASSWORD, ~/.pgpass or a prompt, and is not stored), "
        "or name a role in [records] dsn"
    ) + (f", or {remedy}" if remedy else "")


def _shell_word(text: str) -> str:
    """Quote a role's name for a shell command in a hint, if it needs that."""
    return text if text.isidentifier() else shlex.quote(text)


class _LenientText(Loader):
    """Decodes the text of a SQL_ASCII database for display. Values are copied as bytes and stay exact."""

    def load(self, data: Buffer) -> str:
        """Decode a text value as UTF-8, and replace the bytes that are not valid in it."""
        return bytes(data).decode(errors="replace")


class UndoSession:
    """One connection in autocommit mode. Parameters are $1, $2, so that names may contain a percent sign."""

    def __init__(self, connection: psycopg.AsyncConnection[Any]) -> None:
        self.connection = connection
        self.chosen: tuple[str, str] | None = None  # the connection strings of all hosts, and of this server
        self.left_out: frozenset[int] = frozenset()  # the numbers of the files that a past copy has not fetched

    @classmethod
    async def connect(cls, conninfo: str, **more: Any) -> UndoSession:
        """Open a session whose settings give every value a text from which the same value can be read again.

        ``more`` holds further connection keywords. Raises psycopg.Error.
        """
        connection = await psycopg.AsyncConnection.connect(
            conninfo,
            autocommit=True,
            prepare_threshold=None,
            cursor_factory=psycopg.AsyncRawCursor,
            client_encoding="UTF8",
            application_name="threefold records",
            **more,
        )
        session = cls(connection)
        if connection.info.parameter_status("server_encoding") == "SQL_ASCII":
            await session.run("SET client_encoding = SQL_ASCII")
            for name in ("text", "name", "varchar", '"char"'):
                connection.adapters.register_loader(name, _LenientText)
        await session.configure(_SETTINGS)
        return session

    async def require_sole_primary(self) -> None:
        """Check before a write that this session's server is still the only one of its hosts that accepts writes.

        Raises Refused if two hosts accept writes, and Unavailable if the primary has moved.
        """
        if self.chosen and await sole_primary_dsn(self.chosen[0]) != self.chosen[1]:
            raise Unavailable("another server has become the primary", hint="nothing was changed; try again")

    async def run(self, statement: str, *params: object) -> int:
        """Run a statement, or several without parameters. Returns the number of rows that the first one affected."""
        return (await self.connection.execute(statement.encode(), params or None)).rowcount

    async def rows(self, query: str, *params: object) -> list[tuple[Any, ...]]:
        """Run a query, and return all of its rows."""
        return await (await self.connection.execute(query.encode(), params or None)).fetchall()

    async def column(self, query: str, *params: object) -> list[Any]:
        """Run a query, and return the first value of each row."""
        cursor = self.connection.cursor(row_factory=scalar_row)
        return await (await cursor.execute(query.encode(), params or None)).fetchall()

    async def value(self, query: str, *params: object) -> Any:
        """Run a query, and return the first value of its first row, or None if it has no row."""
        return next(iter(await self.column(query, *params)), None)

    async def configure(self, settings: Mapping[str, str], *, local: bool = False) -> None:
        """Change settings for the session, or with ``local`` for the transaction."""
        query = "SELECT pg_catalog.set_config(name, value, $3) FROM unnest($1::text[], $2::text[]) s (name, value)"
        await self.run(query, list(settings), list(settings.values()), local)

    async def copy_out(self, query: str) -> AsyncIterator[bytes]:
        """Yield the rows of a query in COPY's text format, without line ends."""
        async with self.connection.cursor().copy(f"COPY ({query}) TO STDOUT".encode()) as copy:
            async for line in copy:
                yield bytes(line[:-1])

    async def copy_in(self, target: str, blocks: Iterable[bytes]) -> None:
        """Load ``blocks`` in COPY's text format into ``target``, a table with an optional list of columns."""
        async with self.connection.cursor().copy(f"COPY {target} FROM STDIN".encode()) as copy:
            for block in blocks:
                await copy.write(block)

    async def close(self) -> None:
        """Close the connection to PostgreSQL."""
        await self.connection.close()


@dataclass(frozen=True, slots=True)
class LiveDatabase:
    """The way to connect to the database that the application uses.

    ``pinned`` says that the user has named the database. Otherwise it is only the default, and the server's other
    databases may be used. ``internal_tables`` is a query for the OIDs of tables whose changes are neither listed nor
    reported. ``login`` replaces the role of ``conninfo``, which then only finds the primary among several hosts.
    ``database`` replaces the database of ``conninfo``.
    """

    conninfo: str
    pinned: bool = False
    internal_tables: str = "SELECT 0::oid"
    login: RoleLogin | None = None
    database: str | None = None

    @asynccontextmanager
    async def session(self, database: str | None = None) -> AsyncIterator[UndoSession]:
        """Connect to this database, or to another one of its server. Raises BadInput, Unavailable, NeedsLogin."""
        server = await primary_dsn(self.conninfo)
        try:
            session = await self._connect(server, database or self.database)
        except psycopg.Error as error:
            raise _connection_error(error, self.login) from None
        session.chosen = self.conninfo, server
        try:
            require_known(session.connection.info.server_version // 10000, "the server")
            yield session
        except psycopg.errors.InsufficientPrivilege as error:
            raise AccessDenied(f"a query failed: {error_text(error)}") from error
        except psycopg.Error as error:
            raise Unavailable(f"a query failed: {error_text(error)}", hint="nothing was changed") from error
        finally:
            await session.close()

    @asynccontextmanager
    async def server_session(self) -> AsyncIterator[UndoSession]:
        """Connect like `session`, but to ``postgres`` if the default database was renamed or dropped."""
        async with AsyncExitStack() as stack:
            try:
                session = await stack.enter_async_context(self.session())
            except ThreefoldError as error:
                refusal = refusal_of(error)
                if self.pinned or refusal is None or refusal.kind is not RefusalKind.NO_DATABASE:
                    raise
                session = await stack.enter_async_context(self.session(maintenance.DATABASE))
            yield session

    async def _connect(self, server: str, database: str | None) -> UndoSession:
        """Connect to the chosen ``server``, with the supplied login, if any, in place of the role of the settings."""
        if self.login is None:
            return await UndoSession.connect(server, **({"dbname": database} if database else {}))
        address = {name: str(value) for name, value in conninfo_to_dict(server).items() if name not in _OWN_LOGIN}
        address["dbname"] = database or database_name(server)
        return await UndoSession.connect(make_conninfo(**address), **self.login.parameters())


def _connection_error(error: psycopg.Error, login: RoleLogin | None) -> ThreefoldError:
    """Explain a failed connection as an error with a hint. It is a `NeedsLogin` if another login can help."""
    cause = server_errors.of_connection(error)
    refusal = refusal_of(cause)
    kind = refusal.kind if refusal else None
    needs_login = RoleLoginRejected if isinstance(cause, BadInput) else AccessDenied
    if login and kind is RefusalKind.NO_PASSWORD:
        return PasswordRequired(f"role {login.role} needs a password", role=login.role, hint=_PASSWORD_HINT)
    if login and kind is RefusalKind.WRONG_PASSWORD:
        message = f"wrong password for role {login.role}, or the role does not exist"
        return RoleLoginRejected(message, role=login.role, hint=f"check --role; {_PASSWORD_HINT}")
    if kind in _NOT_ADMITTED:
        return needs_login(cause.message, remedy=_connection_hint(refusal))
    if login and kind in _BAD_LOGIN:
        message = f"cannot log in as role {login.role}: {server_errors.one_line(str(error))}"
        hint = f"check --role and the primary's pg_hba.conf; {_PASSWORD_HINT}"
        return needs_login(message, role=login.role, hint=hint)
    cause.hint = _connection_hint(refusal)
    return cause


def _connection_hint(refusal: LoginRefusal | None) -> str:
    """Return the advice for a failed connection, such as the line to add to pg_hba.conf."""
    if refusal and refusal.address:
        line = access_line(refusal.database, refusal.role, refusal.address, tls=refusal.tls)
        return f"add `{line}` to the primary's pg_hba.conf, then reload"
    if refusal and refusal.kind in _CONNECTION_HINTS:
        return _CONNECTION_HINTS[refusal.kind]
    return f"check that the server runs, and dsn and password {_OF_RECORDS}"


def error_text(error: psycopg.Error) -> str:
    """Return the main message of a PostgreSQL error on one line, without its detail and context."""
    return server_errors.one_line(error.diag.message_primary or str(error))
