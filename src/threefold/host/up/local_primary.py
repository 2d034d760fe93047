"""Creates and runs the PostgreSQL of `threefold up`.

`threefold up` configures this server itself. (An existing one is changed only on request: administrator.py.)
It sets ``synchronous_standby_names`` once the DRaaS server streams, because commits would hang before that. The setting
then stays: a commit that reaches no store does not return. After a fail-over, it runs the recovery site's server.
"""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.up.lost_primary import FolderContents, check_primary_folder
from threefold.host.up.supervised_child import accepts_connections
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import sync_folder
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.postgres.binaries import find_binaries, major_of
from threefold.postgres.server.process import Server
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.primary.commit_rules import wanted_standby_names
from threefold.recover.folder.durable_writes import disk_errors
from threefold.recover.folder.marker import MARKER_DRAFT
from threefold.settings.home import CRM_USER, REPLICATION_USER, Home
from threefold.storage.vault.server_record import grant_rules

_STREAMING_TIMEOUT_S = 60
_STOP_TIMEOUT_S = 20
_CHECKPOINT_TIMEOUT_S = 600  # after a long replay the shutdown checkpoint has a lot to write
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class PrimaryPlace:
    """Where the PostgreSQL of a site runs."""

    site: str
    folder: Path
    host: str
    port: int


def places_of(home: Home) -> list[PrimaryPlace]:
    """The first site, and the recovery site if it has a data folder."""
    first, second = home.settings.sites()
    places = [PrimaryPlace(first.name, home.primary, "127.0.0.1", home.primary_port)]
    if second.data_dir:
        host, _, port = second.listen.rpartition(":")
        places.append(PrimaryPlace(second.name, second.data_dir.resolve(), host, int(port)))
    return places


class LocalPrimary:
    """The server at ``place``. Until a fail-over, its data folder is ``primary/``."""

    def __init__(self, home: Home, clock: Clock) -> None:
        self._home = home
        self._clock = clock
        self._server: Server | None = None
        self._replaced: tuple[Server, int] | None = None  # a former primary that still ran, and its process id
        self.place = places_of(home)[0]

    @property
    def failed_over(self) -> bool:
        return self.place.folder != self._home.primary

    def conninfo(self, place: PrimaryPlace | None = None) -> str:
        """To log in as the superuser. Contains the password."""
        place = place or self.place
        return make_conninfo(self._home.superuser_conninfo(), host=place.host, port=place.port, connect_timeout=10)

    @property
    def server(self) -> Server:
        """The running server, or before it was started a server with the settings that it would get."""
        return self._server or self._server_on(self.place.folder)

    @property
    def pid(self) -> int | None:
        """Return PostgreSQL's process id, or None if this process did not start the server or it has ended."""
        return self._server.pid if self._server is not None else None

    async def start(self) -> bool:
        """Start the server, and create the database first if there is none. Returns True if it was created."""
        if self.failed_over and self._server_on(self.place.folder).pid is not None:
            self.adopt(self.place)  # the switch ended after the last `threefold up`
            return False
        new = check_primary_folder(self.place.folder) is FolderContents.NOTHING
        if new:
            await self._create()
        # The version of the programs depends on the data folder, which exists only now.
        server = self._server_on(self.place.folder)
        if server.pid is None:  # otherwise another process has started it, and `stop` must not end it
            self._server = server
        await server.start()
        return new

    def adopt(self, place: PrimaryPlace) -> None:
        """Take charge of a server that a recovery or a switch has started."""
        if place != self.place:
            pid = self.pid
            if pid is not None:
                self._replaced = self.server, pid
        self.place = place
        self._server = self._server_on(place.folder)

    def is_protected_at(self, place: PrimaryPlace) -> bool:
        """Whether a primary runs there, and the DRaaS server streams from it."""
        if not accepts_connections(f"{place.host}:{place.port}")():
            return False
        with suppress(OSError, ThreefoldError):  # the folder may be in the middle of its removal or restore
            is_primary = major_of(place.folder) is not None and not (place.folder / "standby.signal").exists()
            return is_primary and self._server_on(place.folder).ready() and self._draas_server(place)[0] == "streaming"
        return False

    async def stop(self) -> None:
        """Stop the server if it was started or adopted here. It is killed after a timeout: its WAL is in the stores."""
        if self._replaced is not None and self._replaced[0].pid == self._replaced[1]:
            self._replaced[0].kill()  # a clean shutdown would wait for a confirmation
        if self._server is not None:
            await _stop(self._server)

    async def stop_recovered(self) -> None:
        """Stop the server that `threefold recover --start` left running, so that `start` can run it normally."""
        if major_of(self._home.primary) is not None:
            await _stop(self._server_on(self._home.primary), within=_CHECKPOINT_TIMEOUT_S)

    def _server_on(self, folder: Path) -> Server:
        configured = self._home.settings.recovery.binaries
        binaries = self._home.settings.path(configured) if configured else None
        return Server(
            find_binaries(major_of(folder), binaries),
            folder,
            self.place.port,
            self.place.host,
            log_file=self._home.log_file("primary"),
            clock=self._clock,
        )

    async def _create(self) -> None:
        """Create the database under another name and rename it, so that an interruption leaves no incomplete one."""
        place = self._home.primary.resolve()  # the folder may be a link to another disk
        draft = place.with_name(place.name + local_files.DRAFT_SUFFIX)
        server = self._server_on(draft)
        server.kill()  # left by an earlier run that was killed
        with disk_errors(draft):
            await asyncio.to_thread(_remove, draft)
        try:
            await server.initdb(password=self._home.secret("postgres.password"))
            await server.start()
            await asyncio.to_thread(self._prepare)
            await server.stop()
        finally:
            server.kill()  # does nothing if it has stopped
        with disk_errors(place):
            (place / MARKER_DRAFT).unlink(missing_ok=True)  # the only file that `check_primary_folder` accepts there
            draft.rename(place)
            sync_folder(place.parent)

    def _prepare(self) -> None:
        role = sql.Identifier(REPLICATION_USER)
        password = self._home.secret(f"{REPLICATION_USER}.password")
        with psycopg.connect(self._home.superuser_conninfo(), autocommit=True) as connection:
            statement = sql.SQL("CREATE ROLE {} LOGIN REPLICATION PASSWORD {}")
            connection.execute(statement.format(role, sql.Literal(password)))
            connection.execute(sql.SQL("GRANT pg_monitor TO {}").format(role))
            connection.execute(grant_rules(REPLICATION_USER).encode())
            self._create_crm_database(connection)

    def _create_crm_database(self, connection: psycopg.Connection[Any]) -> None:
        """Create the CRM's database, and a role that owns only this database."""
        role = sql.Identifier(CRM_USER)
        password = sql.Literal(self._home.secret(f"{CRM_USER}.password"))
        connection.execute(sql.SQL("CREATE ROLE {} LOGIN PASSWORD {}").format(role, password))
        connection.execute(sql.SQL("CREATE DATABASE {} OWNER {}").format(role, role))

    async def wait_until_streaming(self) -> None:
        """Wait until the DRaaS server streams, however long it catches up over a slow line. Raises Unavailable."""
        deadline = self._clock.monotonic() + _STREAMING_TIMEOUT_S
        stored = 0
        while True:
            state, flushed = await asyncio.to_thread(self._draas_server, self.place)
            if state == "streaming":
                return
            if flushed > stored:
                stored = flushed
                deadline = self._clock.monotonic() + _STREAMING_TIMEOUT_S
            if self._clock.monotonic() > deadline:
                raise Unavailable(
                    f"the protection service does not stream after {_STREAMING_TIMEOUT_S} s",
                    hint="see its log for the reason",
                )
            await self._clock.sleep(_POLL_S)

    def _draas_server(self, place: PrimaryPlace) -> tuple[str, int]:
        """Return the state of the DRaaS server's connection, and the position that it has confirmed."""
        try:
            with psycopg.connect(self.conninfo(place)) as connection:
                row = connection.execute(
                    "SELECT state, coalesce(flush_lsn - '0/0', 0)::int8 FROM pg_stat_replication "
                    "WHERE application_name = %s ORDER BY state <> 'streaming'",
                    (APPLICATION_NAME,),
                ).fetchone()
        except psycopg.OperationalError:
            return "", 0  # a recovered server accepts no connections until it has replayed its WAL
        return (row[0], row[1]) if row else ("", 0)

    async def make_synchronous(self) -> None:
        """Make every commit wait for the DRaaS server from now on, and for each files agent that confirms.

        Commits continue to wait for an agent that they waited for before, if the settings still have it.
        """
        commits = await ExistingPrimary(self.conninfo()).commits()
        agents = [
            name for name in self._home.settings.files_standbys if name in {*commits.confirming, *commits.awaited}
        ]
        await asyncio.to_thread(self._make_synchronous, wanted_standby_names(agents, current=commits.names))

    def _make_synchronous(self, standbys: str) -> None:
        sync = self._home.settings.system.durability == "sync"
        with psycopg.connect(self.conninfo(), autocommit=True) as connection:
            names = sql.Literal(standbys)
            connection.execute(sql.SQL("ALTER SYSTEM SET synchronous_standby_names = {}").format(names))
            level = sql.Literal("on" if sync else "remote_write")
            connection.execute(sql.SQL("ALTER SYSTEM SET synchronous_commit = {}").format(level))
            connection.execute("SELECT pg_reload_conf()")

    def crm_is_empty(self) -> bool:
        """Whether the CRM has no accounts yet."""
        conninfo = make_conninfo(self._home.crm_conninfo(), host=self.place.host, port=self.place.port)
        with psycopg.connect(conninfo) as connection:
            made = connection.execute("SELECT to_regclass('crm.accounts')").fetchone()
            if made is None or made[0] is None:
                return True
            return connection.execute("SELECT 1 FROM crm.accounts LIMIT 1").fetchone() is None


async def _stop(server: Server, within: float = _STOP_TIMEOUT_S) -> None:
    try:
        with suppress(Unavailable):
            await server.stop("fast", timeout=within)
    finally:
        server.kill()  # does nothing if it has stopped


def _remove(folder: Path) -> None:
    if folder.exists():
        shutil.rmtree(folder)
