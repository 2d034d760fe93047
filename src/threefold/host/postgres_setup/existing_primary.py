"""Asks an existing primary, with the role of [system], what it still needs and what its commits wait for. Read-only."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import psutil
from psycopg.conninfo import conninfo_to_dict

from threefold.health.requirements.nodes import manager_in
from threefold.host.postgres_setup.primary_steps import CommitSettings, Rights
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.installation import in_image
from threefold.postgres.conninfo import database_name
from threefold.postgres.login_refusal import SOCKET, access_line, is_by_access_rule, is_refusal, refusal_of
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.rule_grants import admits, misplaced_grants, rules_database
from threefold.postgres.sql import read_only_session
from threefold.protect.components import active_site_reader, open_parts, primary_of
from threefold.protect.primary.agent_links import STAND_IN
from threefold.protect.primary.cluster_manager import Manager
from threefold.recover.folder.running_mark import system_id
from threefold.settings.home import Home

_NAME: Final = "threefold up"  # never a standby's name: commits could wait for this connection
_POLL_S: Final = 0.5
_FIRST_NOTE_S: Final = 15.0
_NOTE_INTERVAL_S: Final = 300.0
RIGHTS: Final = """
SELECT (rolreplication OR rolsuper) AND rolcanlogin AS replication,
       NOT EXISTS (SELECT FROM pg_database d
           WHERE datname = %s AND NOT has_database_privilege(r.oid, d.oid, 'CONNECT')) AS connect,
       pg_has_role(oid, 'pg_monitor', 'USAGE') AS monitor,
       has_table_privilege(oid, 'pg_hba_file_rules', 'SELECT')
           AND has_function_privilege(oid, 'pg_hba_file_rules()', 'EXECUTE') AS reads_rules
FROM pg_roles r WHERE rolname = %s
"""
# An agent that has not confirmed yet reports no flush position. The guard uses our names, but stores nothing.
COMMITS: Final = f"""
SELECT current_setting('synchronous_standby_names') AS names,
       (SELECT reset_val FROM pg_settings WHERE name = 'synchronous_commit'
           AND source NOT IN ('global', 'user', 'database', 'database user', 'client')) AS level,
       ARRAY(SELECT application_name FROM pg_stat_replication
           WHERE state = 'streaming' AND flush_lsn IS NOT NULL
               AND replay_lsn IS DISTINCT FROM '0/{STAND_IN}') AS confirming,
       EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting
           WHERE lower(setting) = 'synchronous_commit=remote_apply') AS some_apply,
       pg_is_in_recovery() AS replays
"""  # noqa: S608 - a constant


@dataclass(frozen=True, slots=True)
class RoleAccess:
    """Whether the role can work. ``rights``: None if it cannot log in. ``lines``: those that pg_hba.conf lacks.

    ``manager``: None also if the role cannot log in. ``misplaced_grants``: see postgres/rule_grants.py.
    """

    rights: Rights | None
    lines: tuple[str, ...]
    error: ThreefoldError | None
    manager: Manager | None = None
    misplaced_grants: tuple[str, ...] = ()

    @property
    def sufficient(self) -> bool:
        return self.error is None and self.rights is not None and self.rights.monitor

    @property
    def complete(self) -> bool:
        return self.sufficient and self.rights is not None and self.rights.reads_rules and not self.misplaced_grants


def commits_of(row: dict[str, Any]) -> CommitSettings:
    """Convert the row of the query `COMMITS` into what the primary's commits wait for.

    Raises Unavailable for a standby: its settings say nothing about the primary's commits.
    """
    if row["replays"]:
        raise Unavailable(
            "the server is a standby, not the primary",
            hint='after a fail-over, name the primary: --admin "host=HOST port=PORT user=postgres"',
        )
    return CommitSettings(row["names"], row["level"], frozenset(row["confirming"]), row["some_apply"])


class ExistingPrimary:
    """Queries an existing database with the role of [system] dsn. ``dsn`` contains the role's password."""

    def __init__(self, dsn: str) -> None:
        self.dsn = dsn
        self.parameters = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
        self.database = database_name(dsn)

    @property
    def role(self) -> str:
        """Return the role that the dsn names. Raises BadInput if it names none."""
        if "user" not in self.parameters:
            raise BadInput("[system] dsn names no role", hint="add user=threefold to it")
        return self.parameters["user"]

    @property
    def port(self) -> str:
        return self.parameters.get("port", "").partition(",")[0] or "5432"

    async def commits(self) -> CommitSettings:
        """Ask the primary which standbys its commits wait for, and which confirm. Raises ThreefoldError."""
        return commits_of((await self.rows(COMMITS))[0])

    async def manager(self) -> Manager | None:
        """Return the cluster manager, such as Patroni, that runs the primary, or None. Raises ThreefoldError."""
        async with read_only_session(self.dsn, application_name=_NAME) as sql:
            return await manager_in(sql)

    async def waits_for_us(self) -> bool:
        """Decide whether the primary's commits wait for Threefold. Returns False if that is unknown.

        It uses a replication connection, which max_connections does not limit.
        """
        with suppress(ThreefoldError):
            async with await ReplicationLink.connect(self.dsn, application_name=_NAME) as link:
                if await link.show("in_hot_standby") == "off":
                    return bool(CommitSettings(await link.show("synchronous_standby_names"), None, frozenset()).awaited)
        return False

    async def admits(self, database: str) -> bool:
        """Try whether the role can log in to this database. Raises ThreefoldError if that is unknown."""
        return await admits(self.dsn, database, _NAME)

    async def misplaced_grants(self) -> tuple[str, ...]:
        """List the databases whose grant on the access rules belongs into ``postgres``. Raises ThreefoldError."""
        return await misplaced_grants(self.dsn, _NAME)

    async def has_slot(self, slot: str) -> bool:
        """Ask the primary whether it has this replication slot. Raises ThreefoldError."""
        return bool(await self.rows("SELECT 1 FROM pg_replication_slots WHERE slot_name = %s", slot))

    async def rows(self, query: str, *values: object, database: str | None = None) -> list[dict[str, Any]]:
        """Run a query in a database, or else in that for questions about the server. Raises ThreefoldError."""
        async with read_only_session(self.dsn, dbname=database, application_name=_NAME) as sql:
            return await sql.rows(query, *values)

    async def until_confirming(
        self, standbys: Collection[str], clock: Clock, note: Callable[[str], None]
    ) -> CommitSettings:
        """Wait until all these standbys confirm, however long the first copy of the files takes."""
        next_note = clock.monotonic() + _FIRST_NOTE_S
        while True:
            try:
                commits = await self.commits()
                if not (absent := sorted(set(standbys) - commits.confirming)):
                    return commits
                reason = f"{', '.join(absent)} does not confirm yet"
            except ThreefoldError as error:
                reason = error.message
            if clock.monotonic() > next_note:
                note(f"still waiting: {reason}")
                next_note = clock.monotonic() + _NOTE_INTERVAL_S
            await clock.sleep(_POLL_S)

    async def access(self, *, password_is_right: bool = False) -> RoleAccess:
        """Try both kinds of connection, for which pg_hba.conf has separate lines. Raises Unavailable.

        ``password_is_right``: every refusal then calls for a line, also that of a rule that wants a certificate.
        """
        rights, manager, errors = None, None, {}
        misplaced: tuple[str, ...] = ()
        try:
            async with read_only_session(self.dsn, application_name=_NAME) as sql:
                if (await sql.rows("SELECT pg_is_in_recovery() AS replays"))[0]["replays"]:
                    raise Unavailable("the server of [system] dsn is a standby, or is being recovered")
                rights = Rights(True, **(await sql.rows(RIGHTS, self.database, self.role))[0])
                manager = await manager_in(sql)
            rights = replace(rights, reads_rules=await rules_database(self.dsn, _NAME) is not None)
            misplaced = await self.misplaced_grants()
        except ThreefoldError as error:
            if not is_refusal(error):
                raise
            errors["all"] = error
        try:
            async with await ReplicationLink.connect(self.dsn, application_name=_NAME):
                pass
        except ThreefoldError as error:
            if is_refusal(error):  # `threefold check` reports the others, such as max_wal_senders
                errors["replication"] = error
        refused = {
            name: refusal_of(each) for name, each in errors.items() if password_is_right or is_by_access_rule(each)
        }
        seen = next((each.address for each in refused.values() if each and each.address), None)
        address = seen or await asyncio.to_thread(self._own_address) if refused else ""
        if address and in_image():
            address = _own_network(address) or address
        tls = self.parameters.get("sslmode", "").startswith(("require", "verify"))
        lines = tuple(access_line(database, self.role, address, tls=tls) for database in refused if address)
        return RoleAccess(rights, lines, next(iter(errors.values()), None), manager, misplaced)

    def _own_address(self) -> str:
        """The address from which this machine reaches the primary; empty if it is unknown. Sends nothing."""
        host = (self.parameters.get("hostaddr") or self.parameters.get("host", "")).partition(",")[0]
        if not host or host.startswith("/"):
            return SOCKET
        with suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(host, self.port, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)
                return str(probe.getsockname()[0])
        return ""


def _own_network(address: str) -> str | None:
    """The network of this container, if that is its address: it gets another one at each start."""
    for name, each in ((name, each) for name, known in psutil.net_if_addrs().items() for each in known):
        if each.address == address and each.netmask and not (_is_of_host(name) or address.startswith("127.")):
            prefix = int(ipaddress.ip_address(each.netmask)).bit_count()
            return str(ipaddress.ip_network((address, prefix), strict=False))
    return None


def _is_of_host(interface: str) -> bool:
    """Whether the container uses the host's network, whose address stays. Its own interface has a peer outside."""
    with suppress(OSError):
        folder = Path("/sys/class/net", interface)
        return (folder / "iflink").read_text() == (folder / "ifindex").read_text()
    return False


def configured_primary(home: Home) -> ExistingPrimary:
    """Return the primary that [system] dsn names."""
    return ExistingPrimary(primary_of(home.settings).dsn)


async def active_primary(home: Home, timeout_s: float) -> tuple[str, ExistingPrimary | None]:
    """Ask the stores for the system's id and the primary of the active site. Empty and None if they do not answer."""
    system = ""
    with suppress(ThreefoldError, TimeoutError):
        async with asyncio.timeout(timeout_s), open_parts(home.settings, verb="look") as parts:
            system = system_id(parts)
            if active := (await active_site_reader(parts)()).primary:
                return system, ExistingPrimary(active.dsn)
    return system, None
