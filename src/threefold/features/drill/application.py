"""Lets the user's application log in to the copy, read and write: by a command, or by the URL of a test instance.

A check that succeeds without a login to the copy proves nothing, and may have used production. So the drill counts the
logins at its port and the transactions that committed a write in the copy, where nothing else writes.

The application's command gets the recovered files, and is kept away from production's. A mount namespace puts the
recovered sets at their original paths. Where the machine allows none, as in most containers, Landlock denies these
paths. Each way is tried with an empty command first, so the report states only what is in force.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
import subprocess
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self
from urllib.parse import quote

import psycopg

from threefold.features.drill.commands import running
from threefold.features.drill.drill_copy import Connection, DrillCopy, DrillLogin, rows_of
from threefold.features.drill.drill_result import DrillCheck, Isolation, TableResult
from threefold.features.drill.sandbox import Sandbox, with_mounts
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.network.http_client import HttpRequest, NoAnswer, RequestFault, ResponseReading, send
from threefold.kernel.output.words import first_line

HOST: Final = "127.0.0.1"
_AUTHENTICATION_OK: Final = b"R\0\0\0\x08\0\0\0\0"
_LOGIN_BYTES: Final = 4096  # more than the server sends before it
_PIECE_BYTES: Final = 65536

_VARIABLE: Final = "THREEFOLD_DRILL_FILES_"
_OTHER_PATHS: Final = "A hard link or a second mount of production's files is not covered."

_COMMAND: Final = "The application's command logs in and writes"
_URL: Final = "The test instance logs in and writes"
_OWNER: Final = "A database role, in place of the application, can read and write"
_WITHOUT_COPY_S: Final = 5.0
_RECONNECT_S: Final = 30.0  # for a pool that has just failed to connect
_RETRY_S: Final = 1.0
_CAUSE_LINES: Final = 20
_SENSITIVE_NAME: Final = r"[\w-]*(?:pass|pwd|secret|token|key|sig|auth|cookie|credential)[\w-]*"
_CREDENTIALS: Final = re.compile(
    r"""(://)(?:[^/@\s:]*:[^\s'"]*|[^/@\s]+)(?=@)"""  # in a URL
    rf"""|(['"]{_SENSITIVE_NAME}:\s*)[^'"]+"""  # a header
    rf"""|((?<![\w-])(?:{_SENSITIVE_NAME}=|--{_SENSITIVE_NAME}\s+(?!-)|(?:-u|--user)[\s=]*(?=\S+:)|Bearer\s+))"""
    r"""(?:'[^']*'|"[^"]*"|[^\s&;'"]+)""",
    re.IGNORECASE,
)
_READABLE: Final = """\
SELECT c.oid::regclass::text FROM pg_class c WHERE relkind = 'r' AND has_table_privilege(c.oid, 'SELECT')
AND has_schema_privilege(relnamespace, 'USAGE') ORDER BY c.oid < 16384, relpages DESC LIMIT 1"""

_COMMITTED: Final = """\
SELECT count(*) FROM generate_series(%s::bigint, pg_snapshot_xmax(pg_current_snapshot())::text::bigint - 1) AS id
WHERE id %% 4294967296 >= 3 AND pg_xact_status(id::text::xid8) = 'committed'"""
HINT: Final = "see the check's output in the report's appendix"
_ISOLATED_HINT: Final = (
    f"{HINT}. The command can connect only to the copy; if it needs more, set `command_ports` or `isolate_command` in "
    "[[drill.plan]]"
)


class CountingPort:
    """The port is reserved from the start, and accepts connections after `open`. ``port``: 0 for any."""

    def __init__(self, target: str, port: int = 0) -> None:
        self.logins = 0
        self._target = target
        self._socket = socket.socket()
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            self._socket.bind((HOST, port))
        except OSError as error:
            self._socket.close()
            raise Unavailable(
                f"cannot open port {port} for the copy: {error.strerror}",
                hint="give the test instance a port that no other server uses, and set it as `port` in [[drill.plan]]",
            ) from None
        self.port: int = self._socket.getsockname()[1]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._server is not None:
            self._server.close()
        self._socket.close()
        for writer in self._writers:
            writer.transport.abort()

    async def open(self) -> None:
        self._server = await asyncio.start_server(self._serve, sock=self._socket)

    async def _serve(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        own = {to_client}
        try:
            with suppress(OSError, asyncio.CancelledError):  # asyncio logs a handler that is cancelled
                from_copy, to_copy = await asyncio.open_unix_connection(self._target)
                own.add(to_copy)
                self._writers |= own
                await asyncio.gather(self._pass(from_client, to_copy), self._pass(from_copy, to_client, watch=True))
        finally:
            self._writers -= own
            for writer in own:
                writer.close()

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, watch: bool = False) -> None:
        seen = b""
        with suppress(OSError):
            while data := await reader.read(_PIECE_BYTES):
                if watch:
                    seen += data
                    self.logins += _AUTHENTICATION_OK in seen
                    watch = _AUTHENTICATION_OK not in seen and len(seen) < _LOGIN_BYTES
                writer.write(data)
                await writer.drain()
        writer.close()


@dataclass(frozen=True, slots=True)
class FileAccess:
    """Which files the drill's command sees: the recovered ones, and possibly those of production.

    ``recovered`` gives the recovered path for each set's name. ``mounted`` gives the recovered path for each original
    one, parents first. ``exposed`` holds production's paths that nothing protects.
    """

    recovered: Mapping[str, Path] = field(default_factory=dict)
    mounted: Mapping[Path, Path] = field(default_factory=dict)
    denied: tuple[Path, ...] = ()
    exposed: tuple[Path, ...] = ()

    @property
    def variables(self) -> dict[str, str]:
        return {_VARIABLE + name.upper().replace("-", "_"): str(path) for name, path in self.recovered.items()}

    def restriction(self, sandbox: Sandbox, ports: Collection[int] | None) -> Callable[[], None] | None:
        """What runs between fork and exec. ``ports``: None leaves the network open."""
        inner = None if ports is None else sandbox.for_command(ports, self.denied, self.recovered.values())
        return with_mounts(self.mounted, inner) if self.mounted else inner

    @property
    def measures(self) -> list[str]:
        found = [f"The application's command gets the recovered files in {', '.join(self.variables)}."]
        if self.mounted:
            found.append(
                f"A mount namespace gives it the recovered files in place of production's at {_listed(self.mounted)}, "
                "so it can neither read nor write production's there."
            )
        if self.denied:
            found.append(f"Landlock denies it reading and writing production's files in {_listed(self.denied)}.")
        return found

    @property
    def limits(self) -> list[str]:
        if self.exposed:
            return [f"The application's command could read and write production's files in {_listed(self.exposed)}."]
        if self.denied:
            seen = "The application's command can list the names of production's files, and change modes and times."
            return [seen, _OTHER_PATHS]
        return [_OTHER_PATHS] if self.mounted else []


def file_access(sets: Mapping[Path, Sequence[Path]], sandbox: Sandbox, *, isolate: bool, cwd: Path) -> FileAccess:
    """Choose how to keep the drill's command from production's files: by mounts, by denial, or not at all.

    ``sets`` gives production's paths for each recovered path, which has the set's name.
    """
    recovered = {path.name: path for path in sets}
    here = dict(sorted((old.resolve(), new) for new in sets for old in sets[new] if os.path.exists(old)))  # noqa: PTH110
    if not here:
        return FileAccess(recovered)
    hides_itself = any(new.is_relative_to(old) for new in sets for old in here)
    if isolate and not hides_itself and _starts(with_mounts(here, None), cwd):
        return FileAccess(recovered, mounted=here)
    denying = FileAccess(recovered, denied=tuple(here))
    if isolate and sandbox.limits_commands and _starts(denying.restriction(sandbox, ()), cwd):
        return denying
    return FileAccess(recovered, exposed=tuple(here))


def _starts(before_exec: Callable[[], None] | None, cwd: Path) -> bool:
    try:
        subprocess.run(["/bin/sh", "-c", ":"], preexec_fn=before_exec, cwd=cwd, env={}, check=True)
    except (OSError, subprocess.SubprocessError):
        return False
    return True


def _listed(paths: Collection[Path]) -> str:
    return ", ".join(map(str, paths))


@dataclass(frozen=True, slots=True)
class ApplicationCheck:
    """The settings of the check. ``folder``: the command's working directory."""

    database: str
    database_is_set: bool = False
    user: str | None = None
    command: str | None = None
    command_ports: tuple[int, ...] = ()
    isolate_command: bool = True
    url: str | None = None
    port: int = 0
    timeout_s: float = 300.0
    folder: Path = Path()

    def is_isolated(self, sandbox: Sandbox) -> bool:
        return self.isolate_command and sandbox.limits_commands

    def command_hint(self, sandbox: Sandbox) -> str:
        return _ISOLATED_HINT if self.is_isolated(sandbox) else HINT


def without_credentials(text: str) -> str:
    """A command or a URL for the report, which an auditor reads."""
    return _CREDENTIALS.sub(lambda found: f"{found[1] or found[2] or found[3]}[hidden]", text)


def with_application(found: Isolation, wanted: ApplicationCheck, sandbox: Sandbox) -> Isolation:
    """Add what restricts the user's checks, and what does not."""
    measures, limits = [], []
    if wanted.command and wanted.is_isolated(sandbox):
        measures.append(
            "Landlock and a seccomp filter deny the application's command all connections and datagrams, also to Unix "
            "sockets, except TCP to the number of the copy's port."
        )
        if wanted.command_ports:
            ports = ", ".join(map(str, wanted.command_ports))
            limits.append(f"The drill plan lets the application's command connect to these ports of any host: {ports}.")
        limits.append(
            "Unless a measure denies it, the application's command can read and write the files of the user who runs "
            "the drill."
        )
    elif wanted.command:
        why = "this machine cannot restrict it" if wanted.isolate_command else "the drill plan turns its isolation off"
        limits.append(f"The application's command can reach other servers and files, because {why}.")
    if wanted.url:
        limits.append("The test instance runs outside the drill, with its own access to the network and to files.")
    return replace(found, measures=(*found.measures, *measures), not_covered=(*found.not_covered, *limits))


async def check_command(
    copy: DrillCopy,
    wanted: ApplicationCheck,
    sandbox: Sandbox,
    files: FileAccess,
    clock: Clock,
    say: Callable[[str], None],
) -> DrillCheck:
    login = await copy.login(wanted.database, wanted.user)
    before, began = await _next_transaction(copy), clock.monotonic()
    async with CountingPort(copy.socket) as relay:
        await relay.open()
        arguments = ["/bin/sh", "-c", wanted.command or ""]
        variables, ports = _variables(login, relay.port) | files.variables, (relay.port, *wanted.command_ports)
        restriction = files.restriction(sandbox, ports if wanted.is_isolated(sandbox) else None)
        with running(arguments, copy.workspace, variables, cwd=wanted.folder, before_exec=restriction) as command:
            code = await command.wait(clock, wanted.timeout_s)
            output = command.output.replace(login.password, "[password]").strip()
    seconds = clock.monotonic() - began
    if output:
        say(output)
    if code != 0:
        ended = f"did not end within {wanted.timeout_s:g} s" if code is None else f"ended with exit code {code}"
        detail = ": ".join(filter(None, (f"the command {ended}", cause_in(output))))
        return DrillCheck(_COMMAND, passed=False, detail=detail, seconds=seconds)
    if not relay.logins:
        detail = "the command succeeded, but never logged in to the copy; it has to use PGHOST and PGPORT"
        return DrillCheck(_COMMAND, passed=False, detail=detail, seconds=seconds)
    writes = await _commits_since(copy, before)
    if not writes:
        return DrillCheck(
            _COMMAND, None, "the command logged in to the copy and succeeded, but committed no write", seconds
        )
    return DrillCheck(_COMMAND, passed=True, detail=f"exit code 0; {_use(relay.logins, writes)}", seconds=seconds)


def cause_in(output: str) -> str:
    """The last line that names an error, else the last one with a letter. psql ends with a hint or a caret."""
    lines = [line.strip() for line in output.splitlines()[-_CAUSE_LINES:] if any(map(str.isalpha, line))]
    errors = [line for line in lines if re.search(r"error|fatal|exception", line, re.IGNORECASE)]
    return (errors or lines or [""])[-1][:300]


def _variables(login: DrillLogin, port: int) -> dict[str, str]:
    url = f"postgresql://{quote(login.user, safe='')}:{login.password}@{HOST}:{port}/{quote(login.database, safe='')}"
    return {
        "PGHOST": HOST,
        "PGPORT": str(port),
        "PGUSER": login.user,
        "PGPASSWORD": login.password,
        "PGDATABASE": login.database,
        "PGSSLMODE": "disable",
        "DATABASE_URL": f"{url}?sslmode=disable",
    }


async def check_url(copy: DrillCopy, wanted: ApplicationCheck, clock: Clock, say: Callable[[str], None]) -> DrillCheck:
    """The page has to fail while the port is closed, and then to succeed with a login and a write in the copy."""
    url = wanted.url or ""
    async with CountingPort(copy.socket, wanted.port) as relay:
        worked, answer = await _request(url, min(_WITHOUT_COPY_S, wanted.timeout_s))
        say(f"without the copy: {answer}")
        if worked:
            detail = f"the page works without the copy ({answer}): the instance uses no database, or another one"
            return DrillCheck(_URL, passed=False, detail=detail)
        before, began = await _next_transaction(copy), clock.monotonic()
        await relay.open()
        while True:
            worked, answer = await _request(url, max(began + wanted.timeout_s - clock.monotonic(), _RETRY_S))
            if worked or clock.monotonic() + _RETRY_S - began > min(_RECONNECT_S, wanted.timeout_s):
                break
            await clock.sleep(_RETRY_S)
        seconds = clock.monotonic() - began
    say(f"with the copy: {answer}")
    if not worked:
        return DrillCheck(_URL, passed=False, detail=f"the page failed: {answer}", seconds=seconds)
    writes = await _commits_since(copy, before)
    if not (relay.logins and writes):
        detail = f"the page succeeded, but committed no write in the copy ({_use(relay.logins, writes)})"
        return DrillCheck(_URL, passed=False, detail=detail, seconds=seconds)
    detail = f"the page failed without the copy, and gave {answer} with it; {_use(relay.logins, writes)}"
    return DrillCheck(_URL, passed=True, detail=detail, seconds=seconds)


async def _request(url: str, timeout_s: float) -> tuple[bool, str]:
    """Whether a GET succeeds, and its answer. It follows no redirect and uses no proxy: they may lead to production."""
    try:
        response = await send(HttpRequest("GET", url, reading=ResponseReading.TO_END), timeout_s)
    except Unavailable as error:
        silent = isinstance(error, NoAnswer) and error.fault is RequestFault.TIMEOUT
        return False, f"no answer within {timeout_s:.0f} s" if silent else f"no answer ({error})"
    return response.accepted, f"status {response.status}"


async def check_owner(
    copy: DrillCopy, wanted: ApplicationCheck, clock: Clock, tables: Sequence[TableResult] = ()
) -> DrillCheck:
    """Where no application has written: a role logs in, reads a table, and commits a transaction.

    A failure in a database that the drill has chosen is only a deviation: the database may be an archive.
    """
    database = wanted.database
    if not wanted.database_is_set and not any(each.database == database for each in tables):
        fallback = database if database in copy.databases else copy.superuser.database
        database = max(tables, key=lambda each: each.rows).database if tables else fallback
    check = await _use_as(await copy.login(database, wanted.user), copy, clock)
    if check.passed or database == wanted.database:
        return check
    return replace(check, passed=None, detail=f"{check.detail}; set `database` and `user` in [[drill.plan]]")


async def _use_as(login: DrillLogin, copy: DrillCopy, clock: Clock) -> DrillCheck:
    name, database, began = _OWNER, login.database, clock.monotonic()
    try:
        async with await Connection.connect(copy.conninfo(login), autocommit=True) as connection:
            if await rows_of(connection, "SHOW transaction_read_only") == [("on",)]:  # 15 would write a large object
                return DrillCheck(name, passed=False, detail=f"{login.user} in {database}: transactions are read-only")
            ((table,),) = await rows_of(connection, _READABLE)
            await rows_of(connection, f"SELECT FROM ONLY {table} LIMIT 1")
            # A large object needs no privilege in a schema, and starts no trigger.
            ((written,),) = await rows_of(connection, "SELECT lo_from_bytea(0, 'drill')")
            same = await rows_of(connection, "SELECT lo_get(%s::oid)", written) == [(b"drill",)]
    except psycopg.Error as error:
        return DrillCheck(name, passed=False, detail=f"{login.user} in {database}: {first_line(error)}")
    back = "it" if same else "another one"
    detail = f"{login.user} read {table} in {database}, wrote a large object, and read {back} back"
    return DrillCheck(name, same, detail, clock.monotonic() - began)


async def _next_transaction(copy: DrillCopy) -> int:
    """Return the copy's next transaction id, which grows with every transaction that has written."""
    return int((await copy.rows("SELECT pg_snapshot_xmax(pg_current_snapshot())::text"))[0][0])


async def _commits_since(copy: DrillCopy, first: int) -> int:
    """A write that fails or is rolled back takes a number too, and psql can end with 0 after it."""
    return int((await copy.rows(_COMMITTED, first))[0][0])


def _use(logins: int, writes: int) -> str:
    return f"logins to the copy: {logins}; committed writes: {writes}"
