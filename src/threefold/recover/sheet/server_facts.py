"""Collects what the recovery sheet says about the protected server.

Every role may run the queries, because `threefold init` often has only the application's login.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.sql import read_only_session
from threefold.protect.primary.cluster_manager import SIGNS_QUERY, Manager, recognise, recorded_manager
from threefold.protect.reports.survival import Kept
from threefold.protect.snapshot.database_needs import read_needs
from threefold.recover.machine.needs import MachineNeed, machine_needs
from threefold.storage.vault.server_record import ServerRecord, Setting

TIMEOUT_S: Final = 10.0
_APPLICATION: Final = "threefold sheet"
_ANY_ADDRESS: Final = frozenset({"*", "0.0.0.0", "::"})  # noqa: S104 - values of PostgreSQL's setting
_UNKNOWN_SERVER: Final = MachineNeed(
    "PostgreSQL of the old server's major version, which the first command of step 3 shows"
)
_FIRST_WITH_VERSION_IN_PATH: Final = 18
_SERVER: Final = """\
SELECT current_setting('server_version_num')::int / 10000 AS major, rolname::text AS superuser
  FROM pg_roles ORDER BY (rolsuper AND rolcanlogin) DESC, oid LIMIT 1"""
# The view leaves out the settings that the role may not read.
_SETTINGS: Final = """\
SELECT name, setting FROM pg_settings
 WHERE name IN ('data_directory', 'listen_addresses', 'synchronous_standby_names') OR name ~ '_preload_libraries$'"""


@dataclass(frozen=True, slots=True)
class ServerFacts:
    """What is known about the protected server. ``major`` is 0 if nothing is.

    ``superuser`` is the oldest one that may log in. In a container, it is often not postgres. ``keeping`` is what the
    leader's beacon says about the stores.
    """

    major: int = 0
    superuser: str = "postgres"
    record: ServerRecord = ServerRecord()  # noqa: RUF009 - frozen
    manager: Manager | None = None
    keeping: tuple[Kept, ...] = ()

    @classmethod
    def of(cls, record: ServerRecord, major: int, superuser: str) -> ServerFacts:
        """Take the facts from the record of a snapshot."""
        return cls(major, superuser or "postgres", record, recorded_manager(record))

    @property
    def needs(self) -> list[MachineNeed]:
        """List the programs, locales and extensions that a machine needs for this server."""
        return machine_needs(self.record, self.major) if self.major else [_UNKNOWN_SERVER]

    @property
    def listens_everywhere(self) -> bool:
        return not _ANY_ADDRESS.isdisjoint(setting_list(self.record.value("listen_addresses") or ""))

    @property
    def folder_in_container(self) -> str:
        """Return the data folder. If the login may not read it, this is the default of PostgreSQL's official image."""
        if self.record.data_directory:
            return self.record.data_directory
        if self.major >= _FIRST_WITH_VERSION_IN_PATH:
            return f"/var/lib/postgresql/{self.major}/docker"
        return "/var/lib/postgresql/data"


async def read_server(dsn: str, timeout_s: float = TIMEOUT_S) -> ServerFacts:
    """Ask the primary, in one session and without looking into its databases. Raises ThreefoldError."""
    async with read_only_session(dsn, application_name=_APPLICATION, timeout_s=timeout_s) as sql:
        (server,) = await sql.rows(_SERVER)
        (signs,) = await sql.rows(SIGNS_QUERY)
        values = {row["name"]: row["setting"] for row in await sql.rows(_SETTINGS)}
    settings = tuple(Setting(name, value) for name, value in values.items())
    record = ServerRecord(data_directory=values.get("data_directory", ""), settings=settings)
    return ServerFacts(server["major"], server["superuser"], record, recognise(signs))


async def with_databases(facts: ServerFacts, dsn: str) -> ServerFacts:
    """Add the locales and extensions that the databases use. Raises ThreefoldError."""
    databases, installation = await read_needs(dsn, _APPLICATION)
    return replace(facts, record=replace(facts.record, databases=databases, installation=installation))
