"""Changes an existing primary on request, with a superuser's login that stays in this process's memory.

On a node of Patroni or CloudNativePG it changes only roles and databases, which the replicas receive.
The rest is the manager's.

`lacking_grants` finds the rights that the role lacks for queries: those for the files of rows, and those that feed a
desk. The role gets SELECT on exactly the columns that the queries read. It can read them through a base backup anyway.
Such a right does not keep a migration from changing or dropping a column, as a view or a function would.
"""

from __future__ import annotations

import asyncio
import json
import os
import pwd
import shlex
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from textwrap import shorten
from typing import Any, Final

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import dict_row

from threefold.host.postgres_setup import former_levels, primary_steps
from threefold.host.postgres_setup.existing_primary import COMMITS, RIGHTS, ExistingPrimary, commits_of
from threefold.host.postgres_setup.former_levels import FormerLevel
from threefold.host.postgres_setup.primary_steps import (
    CommitSettings,
    Rights,
    release_refusal,
    role_statements,
    setting_statements,
    wait_settings,
)
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.output.sql_text import identifier, literal
from threefold.kernel.parsing.json_records import from_json
from threefold.postgres import maintenance
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.hosts import login_dsn
from threefold.postgres.login_refusal import RefusalKind, read_refusal
from threefold.postgres.server import slot_limits, wal_room
from threefold.postgres.server_errors import one_line
from threefold.postgres.text_loader import with_text
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.applications.unlogged_table import UnloggedTable
from threefold.protect.primary.cluster_manager import SIGNS_QUERY, Manager, Tool, recognise
from threefold.protect.primary.commit_rules import canonical, wanted_standby_names
from threefold.protect.primary.manager_advice import RELOAD, admit, change, drop_slot, released_names
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.storage.vault.server_record import grant_rules, revoke_rules

_SOCKET_DIR: Final = "/var/run/postgresql"  # only PostgreSQL's user can write there, unlike /tmp
_THIS_HOST: Final = frozenset({"", "localhost", "127.0.0.1", "::1"})
_OWN_LOGIN: Final = frozenset({"user", "password", "passfile", "sslcert", "sslkey", "sslpassword", "options"})
# The commits of this session must return while Threefold is down.
_SESSION: Final = """
SET synchronous_commit = local; SET search_path = pg_catalog; SET statement_timeout = '60s';
SET default_transaction_read_only = off
"""
_RELOAD_POLLS: Final = 100
_POLL_S: Final = 0.1
_POLLS_PER_NOTE: Final = 300
_SIGNAL_S: Final = 0.5  # pg_reload_conf() only signals the postmaster, and logins may be under way
_ROLE_USE: Final = """
SELECT rolsuper AS is_superuser,
       EXISTS (SELECT FROM pg_shdepend WHERE refobjid = r.oid AND deptype = 'o') AS owns,
       EXISTS (SELECT FROM pg_stat_activity WHERE usesysid = r.oid) AS connected
FROM pg_roles r WHERE rolname = %s
"""
_OTHER_DATABASES: Final = """
SELECT DISTINCT datname FROM pg_shdepend JOIN pg_database d ON d.oid = dbid JOIN pg_roles r ON r.oid = refobjid
WHERE rolname = %s AND deptype = 'a' AND datname <> current_database() ORDER BY 1
"""
_STREAMS: Final = "SELECT 1 FROM pg_stat_replication WHERE usename = %s AND application_name !~ '^threefold'"
# PostgreSQL 15 has no column file_name, because it cannot include files.
_OWN_RULES: Final = """
SELECT file, line_number FROM pg_hba_file_rules r, current_setting('hba_file') AS file
WHERE user_name = ARRAY[%s] AND coalesce(to_jsonb(r)->>'file_name', file) = file
"""
_RETIRED: Final = "# threefold down --retire"  # ends each line that a retirement has added to pg_hba.conf
_READ_ONLY: Final = "default_transaction_read_only"
_RULES: Final = "SELECT current_setting('hba_file') AS file, pg_read_file(current_setting('hba_file')) AS text"
# pg_hba.conf cannot name a role with a control character, and reads a leading slash as a regular expression.
_OTHER_LOGINS: Final = """
SELECT rolname FROM pg_roles
WHERE rolcanlogin AND rolname NOT IN (session_user, %s) AND rolname !~ '^/|[[:cntrl:]]' ORDER BY 1
"""
_END_SESSIONS: Final = """
SELECT pid, pg_terminate_backend(pid) FROM pg_stat_activity
WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
"""

_Connection = psycopg.Connection[dict[str, Any]]

_SCHEMA: Final = """
SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND relname = ANY(%(tables)s)
GROUP BY 1 HAVING count(*) = cardinality(%(tables)s::text[]) ORDER BY nspname <> 'public', 1 LIMIT 1
"""
_READ: Final = """
SELECT nspname, relname, has_schema_privilege(%(role)s, n.oid, 'USAGE') AS usable,
       count(attname) = 0 AND NOT has_any_column_privilege(%(role)s, c.oid, 'SELECT') AS lacks_table,
       array_agg(attname::text ORDER BY attnum)
           FILTER (WHERE NOT has_column_privilege(%(role)s, c.oid, attnum, 'SELECT')) AS lacks_columns
FROM pg_rewrite r
JOIN pg_depend d ON (classid, objid, refclassid) = ('pg_rewrite'::regclass, r.oid, 'pg_class'::regclass)
JOIN pg_class c ON c.oid = refobjid AND c.oid <> ev_class
JOIN pg_namespace n ON n.oid = relnamespace AND nspname NOT IN ('pg_catalog', 'information_schema')
LEFT JOIN pg_attribute ON (attrelid, attnum) = (c.oid, refobjsubid)
WHERE ev_class = 'pg_temp.threefold_query'::regclass
GROUP BY n.oid, c.oid, nspname, relname ORDER BY 1, 2
"""
_CONNECT: Final = (
    "SELECT current_database() AS name WHERE NOT has_database_privilege(%s, current_database(), 'CONNECT')"
)


class Administrator:
    """Changes an existing primary through an administrator's login.

    ``login`` is a role's name, or a connection string whose keywords replace those of the primary's.
    """

    def __init__(self, login: str, clock: Clock, note: Callable[[str], None]) -> None:
        """Parse the value of --admin. Raises BadInput if it is invalid or contains a password.

        ``note`` is called with each change before it is made.
        """
        try:
            self._given = conninfo_to_dict(login) if "=" in login or "://" in login else {"user": login}
        except psycopg.ProgrammingError:
            raise BadInput("invalid --admin", hint='give a role, or a string like "host=db user=postgres"') from None
        if "password" in self._given or "@" in str(self._given.get("host", "")):
            raise BadInput(
                "--admin contains a password, which all users of this machine can see",
                hint="omit it: it is asked for, or read from PGPASSWORD or ~/.pgpass",
            )
        self.login = login
        self.name = str(self._given.get("user") or "postgres")
        self.password = os.environ.get("PGPASSWORD")
        self._clock = clock
        self._note = note

    def lacks_password(self, primary: ExistingPrimary) -> bool:
        """Whether the server asks for a password, and none was found."""
        try:
            self.connect(primary).close()
        except psycopg.Error as error:
            return error.pgconn is not None and error.pgconn.needs_password
        except ThreefoldError:  # the session reports it
            return False
        return False

    async def prepare_role(self, primary: ExistingPrimary) -> None:
        """Create the role, or grant what it lacks. An existing role keeps its password: others may use it."""
        async with self._session(primary) as connection:
            rights = await _rights(connection, primary)
            await _rows(connection, "BEGIN")  # a role without its password would not be repaired by the next start
            await self._apply(connection, role_statements(primary.role, primary.database, rights))
            if not rights.exists:
                await _set_password(connection, primary)
                rights = await _rights(connection, primary)
                await self._apply(connection, role_statements(primary.role, primary.database, rights))  # CONNECT
            await _rows(connection, "COMMIT")

    async def place_rule_grant(self, primary: ExistingPrimary) -> None:
        """Let the role read the access rules in ``postgres`` only, or in its own database if ``postgres`` refuses it.

        The role must be able to log in. postgres/rule_grants.py says why the database matters.
        """
        database = maintenance.DATABASE if await primary.admits(maintenance.DATABASE) else primary.database
        async with self._session(primary, database) as connection:
            if not (await _rights(connection, primary)).reads_rules:
                self._note(f"in database {database}:")
                await self._apply(connection, [grant_rules(primary.role)])
        for other in await primary.misplaced_grants():
            async with self._session(primary, other) as connection:
                self._note(f"in database {other}, so that its owner can restore a dump of it:")
                await self._apply(connection, [revoke_rules(primary.role)])

    async def allow_lookup(
        self,
        primary: ExistingPrimary,
        database: str,
        queries: Sequence[str],
        purpose: str = "look up the files of its rows",
    ) -> None:
        """Grant what the role lacks to run these queries in a database. Raises Refused, Unavailable."""
        async with self._session(primary, database) as connection:
            if statements := await asyncio.to_thread(lacking_grants, connection, primary.role, queries):
                self._note(f"in database {database}, so that Threefold can {purpose}:")
                await _rows(connection, "SET lock_timeout = '2s'")
                await self._apply(connection, statements)

    async def renew_password(self, primary: ExistingPrimary) -> bool:
        """Give an existing role the password of the settings, after its own was lost with the site.

        Returns False, and changes nothing, for a role that others need: a superuser, an owner of objects, or one with
        which a standby streams.
        """
        async with self._session(primary) as connection:
            use = await _rows(connection, _ROLE_USE, primary.role)
            if use and (use[0]["is_superuser"] or use[0]["owns"] or await _rows(connection, _STREAMS, primary.role)):
                return False
            if use:
                self._note(f"ALTER ROLE {identifier(primary.role)} PASSWORD '...';")
                await _set_password(connection, primary)
            return True

    async def streaming_standbys(self, primary: ExistingPrimary) -> frozenset[str]:
        """The names of the standbys that confirm on this server."""
        async with self._session(primary) as connection:
            return (await _commits(connection)).confirming

    async def admit(self, primary: ExistingPrimary, lines: Sequence[str]) -> None:
        """Put the lines at the top of pg_hba.conf, because the first line that matches a login decides."""
        async with self._session(primary) as connection:
            if manager := await _manager(connection):
                raise Refused(
                    f"pg_hba.conf does not admit the role {primary.role}, and {manager.tool} owns that file",
                    hint=f"add {admit(manager, lines)}\nThen start `threefold up` again.",
                )
            (row,) = await _rows(connection, "SELECT current_setting('hba_file') AS file")
            if wrong := await _rows(connection, "SELECT line_number, error FROM pg_hba_file_rules WHERE error <> ''"):
                raise Refused(
                    f"{row['file']} has an error in line {wrong[0]['line_number']}: {wrong[0]['error']}",
                    hint="correct it: PostgreSQL reloads the file only without errors",
                )
            for line in lines:
                self._note(f"{row['file']}: {line}")
            verbatim = "FORMAT csv, QUOTE E'\\x01', DELIMITER E'\\x02'"
            query = sql.SQL(f"COPY (SELECT unnest({{}}::text[])) TO PROGRAM {{}} ({verbatim})")
            await _rows(connection, query.format(list(lines), _rewrite_command(row["file"], "cat -")))
            await self._apply(connection, [RELOAD])

    async def make_commits_wait(
        self, primary: ExistingPrimary, standbys: Collection[str], agents: Sequence[str], *, sync: bool
    ) -> None:
        """Change the primary's settings so that commits wait for Threefold.

        Raises Refused unless all ``standbys`` confirm on the server of this login, which may be another one. Also
        raises Refused if a cluster manager owns the settings.
        """
        async with self._session(primary) as connection:
            commits = await _commits(connection)
            if absent := sorted(set(standbys) - commits.confirming):
                raise Refused(
                    f"{', '.join(absent)} does not confirm on the server of --admin, so saves would hang",
                    hint="check that --admin names the server of [system] dsn",
                )
            manager = await _manager(connection)
            changes = wait_settings(commits, agents, sync=sync, manager=manager)
            if manager is not None:
                raise Refused(f"{manager.tool} owns the settings of this server", hint=change(manager, changes))
            if former_levels.LEVEL in changes:
                (row,) = await _rows(connection, former_levels.OF_SERVER)
                await _remember(connection, primary, [FormerLevel(row["value"], is_of_server=True)])
            await self._set(connection, changes)

    async def reset_levels(self, primary: ExistingPrimary) -> None:
        """Remove each synchronous_commit of a role or a database that lets commits return early. Raises Refused."""
        async with self._session(primary) as connection:
            rows = await _rows(connection, former_levels.OVERRIDES)
            if levels := [FormerLevel(**row) for row in rows if canonical(row["value"]) in {"off", "local"}]:
                await _remember(connection, primary, levels)
                await self._apply(connection, [level.override.reset for level in levels])
                await self._clock.sleep(former_levels.LOGIN_S)

    async def end_former_sessions(self, primary: ExistingPrimary, note: Callable[[str], None]) -> None:
        """End the sessions that still have a value which `reset_levels` has removed. Raises Refused.

        Each ends between two transactions, however long that takes, so that no work is rolled back.
        """
        async with self._session(primary) as connection:
            levels = json.dumps([asdict(level) for level in await _former_levels(connection, primary)])
            polls = 0
            while sessions := await _rows(connection, former_levels.END_SESSIONS, primary.role, levels):
                if polls == 0:
                    note("ending the sessions whose saves do not wait, each between two transactions")
                elif polls % _POLLS_PER_NOTE == 0:
                    pid = sessions[0]["pid"]
                    note(f"still waiting for a transaction of the role {sessions[0]['usename']}")
                    note(f"to roll it back, run as a superuser: SELECT pg_terminate_backend({pid});")
                polls += 1
                await self._clock.sleep(_POLL_S)

    async def restore_levels(self, primary: ExistingPrimary) -> None:
        """Put back the values of synchronous_commit that were replaced, unless newer ones exist. Raises Refused."""
        async with self._session(primary) as connection:
            levels = await _former_levels(connection, primary)
            for level in levels:
                if level.is_of_server:
                    await self._apply(connection, [level.restoration, RELOAD])
                elif await _rows(connection, former_levels.IS_VACANT, level.role, level.database):
                    await self._apply(connection, [level.restoration])
            if levels:
                await _rows(connection, f"ALTER ROLE {identifier(primary.role)} RESET {former_levels.RECORD}")

    async def release(self, primary: ExistingPrimary) -> tuple[str, str]:
        """Let commits return without Threefold. Returns synchronous_standby_names before and afterwards."""
        async with self._session(primary) as connection:
            before = (await _commits(connection)).names
            after = released_names(before)
            if after is None:
                return before, before
            if manager := await _manager(connection):
                raise release_refusal(manager, after)
            await self._set(connection, {"synchronous_standby_names": after})
            return before, after

    async def retire(self, primary: ExistingPrimary, started: str, begins: Callable[[], None]) -> list[str]:
        """Keep every application from saving, and end its sessions. Returns the roles that can no longer log in.

        pg_hba.conf rejects all roles but this one and Threefold's. An application may use one of those, so transactions
        also begin read-only, and a commit that overrides this waits for Threefold. The wait never ends, because that
        would return the waiting commits as saved. PostgreSQL sends no result to a session that is terminated instead.

        ``started`` is the start of the replaced server. Raises Refused, and changes nothing, for any other server.
        ``begins`` is called after these checks, and before the first change.
        """
        async with self._session(primary) as connection:
            if (await _rows(connection, f"SELECT {STARTED_SQL} AS started"))[0]["started"] != started:
                hint = "--admin must name a superuser of the server that [system] dsn names"
                raise Refused("--admin leads to another server than the replaced one; nothing was changed", hint=hint)
            if manager := await _manager(connection):
                hint = f"stop the application, and stop this cluster with {manager.tool}"
                raise Refused(f"{manager.tool} owns the settings of this server; nothing was changed", hint=hint)

            roles = [row["rolname"] for row in await _rows(connection, _OTHER_LOGINS, primary.role)]
            present = (await _rows(connection, _RULES))[0]["text"].splitlines()
            begins()
            await self.admit(primary, [line for line in _rejections(roles) if line not in present])
            changes = {_READ_ONLY: "on"}
            if released_names(names := (await _commits(connection)).names) is None:  # after an earlier --release
                changes["synchronous_standby_names"] = wanted_standby_names(current=names)
            await self._set(connection, changes)

            await self._clock.sleep(_SIGNAL_S)
            self._note("ending the sessions of all clients")
            await _rows(connection, _END_SESSIONS)
            return roles

    async def unretire(self, primary: ExistingPrimary) -> bool:
        """Admit the applications again, and return whether the server was retired. Their commits still wait."""
        async with self._session(primary) as connection:
            (rules,) = await _rows(connection, _RULES)
            if was_retired := _RETIRED in rules["text"].splitlines():
                await self._apply(connection, [f"ALTER SYSTEM RESET {_READ_ONLY};"])
                self._note(f"{rules['file']}: deleting the lines that end in `{_RETIRED}`")
                command = _rewrite_command(rules["file"], f"sed '/{_RETIRED}$/d'")
                await _rows(connection, sql.SQL("COPY (SELECT WHERE false) TO PROGRAM {}").format(command))
            await self._apply(connection, [RELOAD])  # an interrupted run may have changed only the files
            await self._clock.sleep(_SIGNAL_S)
            return was_retired

    async def limit_slots(self, primary: ExistingPrimary) -> None:
        """Measure the WAL's disk, and set max_slot_wal_keep_size from that if it is unlimited. Raises Refused.

        The measurement is recorded for a guard that cannot see the disk, unless the tables grow on another one.
        """
        async with self._session(primary) as connection:
            await _rows(connection, "BEGIN; CREATE TEMPORARY TABLE df (line text)")
            await _rows(connection, "COPY pg_temp.df FROM PROGRAM 'LC_ALL=C df -Pk base/ pg_wal/'")
            lines = [row["line"] for row in await _rows(connection, "TABLE pg_temp.df")]
            await _rows(connection, "ROLLBACK")
            try:
                free = primary_steps.free_bytes(lines)
            except ValueError as error:
                raise Refused(f"cannot measure the primary's free space: {error}") from None
            capacity = "DEFAULT"
            if len({line.rpartition("% ")[2] for line in lines[1:]}) == 1:  # the mount points
                capacity = free + (await _rows(connection, wal_room.USED))[0]["used"]
            statements = [f"ALTER ROLE {identifier(primary.role)} SET {wal_room.CAPACITY} = {capacity};"]
            (slots,) = await _rows(connection, primary_steps.QUERY)
            if slots["unlimited"]:
                statements += setting_statements({primary_steps.NAME: slot_limits.slot_limit(free, slots["kept"])})
            await self._apply(connection, statements)

    async def make_logged(self, primary: ExistingPrimary, table: UnloggedTable) -> None:
        """Let PostgreSQL write WAL for a table. It is locked while that rewrites it. Raises Refused, Unavailable."""
        async with self._session(primary, table.database) as connection:
            self._note(f"in database {table.database}:")
            await _rows(connection, "SET statement_timeout = 0; SET lock_timeout = '10s'")
            await self._apply(connection, [f"ALTER TABLE {table.name} SET LOGGED;"])

    async def drop_slot(self, primary: ExistingPrimary, slot: str) -> bool:
        """Drop the DRaaS server's slot, and return whether it existed. Raises Refused while a server uses it."""
        async with self._session(primary) as connection:
            if (manager := await _manager(connection)) and manager.tool is Tool.PATRONI:
                self._note(f"Patroni creates a permanent slot again, until: {drop_slot(manager, slot)}")
            query = "SELECT active FROM pg_replication_slots WHERE slot_name = %s"
            if (found := await self._until_false(connection, "active", query, slot)) is None:
                return False
            if found["active"]:
                raise Refused(
                    f"a protection service still uses the slot {slot}",
                    hint="stop it on its host, and run this command again",
                )
            await self._apply(connection, [drop_slot(None, slot)])
            return True

    async def drop_role(self, primary: ExistingPrimary) -> bool:
        """Drop the role and the lines of pg_hba.conf that name only it. Returns whether the role existed.

        Raises Refused for a role that something else seems to use.
        """
        role = primary.role
        async with self._session(primary) as connection:
            if use := await self._until_false(connection, "connected", _ROLE_USE, role):
                signs = {"is a superuser": "is_superuser", "owns objects": "owns", "is still connected": "connected"}
                if reasons := [text for text, column in signs.items() if use[column]]:
                    hint = "stop Threefold on other hosts; if another program uses the role, omit --drop-role"
                    raise Refused(f"the role {role} is kept, because it {' and '.join(reasons)}", hint=hint)
                for row in await _rows(connection, _OTHER_DATABASES, role):
                    await self._revoke_all(primary, row["datname"])
                await _rows(connection, "BEGIN")  # a role that cannot be dropped keeps its rights on functions
                await self._apply(connection, [f"DROP {what} {identifier(role)};" for what in ("OWNED BY", "ROLE")])
                await _rows(connection, "COMMIT")
            await self._remove_rules(connection, role)
            return use is not None

    async def _revoke_all(self, primary: ExistingPrimary, database: str) -> None:
        """Take back the role's rights in another database, such as those of `allow_lookup`. It owns nothing there."""
        async with self._session(primary, database) as connection:
            self._note(f"in database {database}:")
            await self._apply(connection, [f"DROP OWNED BY {identifier(primary.role)};"])

    async def _remove_rules(self, connection: _Connection, role: str) -> None:
        if not (rules := await _rows(connection, _OWN_RULES, role)):
            return
        if manager := await _manager(connection):
            self._note(f"{manager.tool} owns pg_hba.conf: delete the lines of the role {role} in its configuration")
            return
        file, numbers = rules[0]["file"], [rule["line_number"] for rule in rules]
        self._note(f"{file}: deleting the lines of {role}: {', '.join(map(str, numbers))}")
        script = ";".join(rf"{number}{{/\\$/!d;}}" for number in numbers)  # half of a continued line is invalid
        command = _rewrite_command(file, f"sed {shlex.quote(script)}")
        await _rows(connection, sql.SQL("COPY (SELECT WHERE false) TO PROGRAM {}").format(command))
        await self._apply(connection, [RELOAD])

    async def _until_false(self, connection: _Connection, column: str, query: str, name: str) -> dict[str, Any] | None:
        """Return the query's row, once the column is false or after some seconds: a stopped process leaves slowly."""
        for _ in range(_RELOAD_POLLS):
            rows = await _rows(connection, query, name)
            if not rows or not rows[0][column]:
                break
            await self._clock.sleep(_POLL_S)
        return rows[0] if rows else None

    async def _set(self, connection: _Connection, changes: dict[str, str]) -> None:
        """Returns when the server uses the values. Raises Refused."""
        await self._apply(connection, setting_statements(changes))
        wanted = changes.get("synchronous_standby_names")
        for _ in range(_RELOAD_POLLS):
            if wanted is None or (await _commits(connection)).names == wanted:
                return
            await self._clock.sleep(_POLL_S)
        raise Refused(
            "the primary does not use the new synchronous_standby_names",
            hint=f"set it to {wanted!r} on PostgreSQL's command line, or in the tool that manages the server",
        )

    async def _apply(self, connection: _Connection, statements: Sequence[str]) -> None:
        for statement in statements:
            self._note(statement)
            await _rows(connection, statement)

    @asynccontextmanager
    async def _session(self, primary: ExistingPrimary, database: str = "") -> AsyncIterator[_Connection]:
        try:
            peer = self._peer(primary, database)
            connection: _Connection = (
                await asyncio.to_thread(self._by_password, primary, database) if peer is None else peer
            )
        except psycopg.Error as error:
            raise Unavailable(
                f"cannot log in to the primary as {self.name}: {one_line(str(error))}",
                hint="name a superuser with --admin, and set PGPASSWORD. If pg_hba.conf has `peer` for it, root on the "
                f"primary's host can name the folder of the server's socket: --admin 'host=/FOLDER user={self.name}'",
            ) from None
        try:
            if connection.info.parameter_status("is_superuser") != "on":
                raise Refused(f"{self.name} is not a superuser", hint="name one: --admin postgres")
            await _rows(connection, _SESSION)
            yield connection
        except psycopg.Error as error:
            text = "; ".join(filter(None, (error.diag.message_primary or str(error), error.diag.message_detail)))
            raise Refused(
                f"the primary refused a change: {one_line(text)}", hint="make the change that is shown above yourself"
            ) from None
        finally:
            connection.close()

    def connect(self, primary: ExistingPrimary, database: str = "") -> _Connection:
        """Log in without asking for a password. Call it from the event loop's thread. Raises psycopg.Error."""
        return self._peer(primary, database) or self._by_password(primary, database)

    def _parameters(self, primary: ExistingPrimary) -> dict[str, str]:
        shared = {name: value for name, value in primary.parameters.items() if name not in _OWN_LOGIN}
        given = {name: str(value) for name, value in self._given.items()}
        merged = shared | given | {"user": self.name, "application_name": "threefold administrator"}
        if "host" in given and "," not in given["host"] and "," in merged.get("port", ""):
            merged["port"] = _port_of(given["host"], shared)
        return merged

    def _by_password(self, primary: ExistingPrimary, database: str = "") -> _Connection:
        password = {"password": self.password} if self.password else {}
        return _open_first(self._parameters(primary) | password, self._databases(primary, database))

    def _databases(self, primary: ExistingPrimary, database: str) -> list[str]:
        """List the databases to try: the one that the caller or --admin names, or else all that are likely to exist."""
        if named := database or self._given.get("dbname"):
            return [str(named)]
        return list(dict.fromkeys((maintenance.DATABASE, primary.database, maintenance.TEMPLATE)))

    def _peer(self, primary: ExistingPrimary, database: str = "") -> _Connection | None:
        """Log in as the system user of the role's name, as `sudo -u postgres psql` does. None if that is impossible.

        Call it from the event loop's thread: no child process may start while this process has the other user's id.
        """
        parameters = self._parameters(primary)
        host = parameters.pop("hostaddr", "") or parameters.get("host", "")
        folder, port = host, parameters.get("port", "5432")
        if host in _THIS_HOST:
            folder = _SOCKET_DIR
            if found := _socket_folder(port):
                folder, parameters["requirepeer"] = found, self.name  # any user may write in a folder such as /tmp
        if not folder.startswith("/") or not Path(folder, f".s.PGSQL.{port}").exists():
            return None
        own = os.geteuid()
        with suppress(KeyError, PermissionError, psycopg.Error):
            os.seteuid(pwd.getpwnam(self.name).pw_uid)
            try:
                return _open_first(parameters | {"host": folder}, self._databases(primary, database))
            finally:
                os.seteuid(own)
        return None


def _rejections(roles: Iterable[str]) -> Iterator[str]:
    """Yield the lines of pg_hba.conf for a retired server. The first one marks it also if it has no such role."""
    yield _RETIRED
    for role in roles:
        name = role.replace('"', '""')
        yield f'local all "{name}" reject {_RETIRED}'
        yield f'host all "{name}" all reject {_RETIRED}'


def _port_of(host: str, parameters: dict[str, str]) -> str:
    """The port of one host in a connection string with several; the first port for another host."""
    ports = parameters.get("port", "").split(",")
    return next(
        (port for each, port in zip(parameters.get("host", "").split(","), ports, strict=False) if each == host),
        ports[0],
    )


def _socket_folder(port: str) -> str:
    """The folder of this port's socket; "" if it is the usual one, or unless this host has exactly one."""
    name = f".s.PGSQL.{port}"
    with suppress(OSError):
        lines = os.fsdecode(Path("/proc/net/unix").read_bytes()).splitlines()
        paths = {Path(line.split(None, 7)[-1]) for line in lines if line.endswith(f"/{name}")}
        folders = [str(each.parent) for each in paths if each.is_absolute()]
        if len(folders) == 1 and not Path(_SOCKET_DIR, name).exists():
            return folders[0]
    return ""


def _open_first(parameters: dict[str, str], databases: Sequence[str]) -> _Connection:
    """Log in to the first of these databases that admits the login. Raises psycopg.Error."""
    errors = []
    for database in databases:
        try:
            return _open(parameters | {"dbname": database})
        except psycopg.Error as error:
            if not maintenance.may_depend_on_database(error):
                raise
            errors.append(error)
    for failure in errors:
        refusal = read_refusal(failure)
        if refusal and refusal.kind in {RefusalKind.NO_PASSWORD, RefusalKind.WRONG_PASSWORD}:
            raise failure
    raise errors[0]


def _open(parameters: dict[str, str]) -> _Connection:
    dsn = login_dsn(checked_conninfo("", **parameters))
    return with_text(psycopg.connect(dsn, autocommit=True, row_factory=dict_row))


async def _rows(connection: _Connection, query: str | sql.Composed, *values: object) -> list[dict[str, Any]]:
    def run() -> list[dict[str, Any]]:
        cursor = connection.execute(query.encode() if isinstance(query, str) else query, values or None)
        return cursor.fetchall() if cursor.description else []

    return await asyncio.to_thread(run)


async def _set_password(connection: _Connection, primary: ExistingPrimary) -> None:
    if password := primary.parameters.get("password"):
        verifier = connection.pgconn.encrypt_password(password.encode(), b"", b"scram-sha-256").decode()
        await _rows(connection, sql.SQL("ALTER ROLE {} PASSWORD {}").format(sql.Identifier(primary.role), verifier))


async def _rights(connection: _Connection, primary: ExistingPrimary) -> Rights:
    """Read the role's rights. None is missing in template1, because each new database would inherit a grant."""
    found = await _rows(connection, RIGHTS, primary.database, primary.role)
    rights = Rights(True, **found[0]) if found else Rights()
    return replace(rights, reads_rules=True) if connection.info.dbname == maintenance.TEMPLATE else rights


async def _commits(connection: _Connection) -> CommitSettings:
    return commits_of((await _rows(connection, COMMITS))[0])


async def _former_levels(connection: _Connection, primary: ExistingPrimary) -> list[FormerLevel]:
    rows = await _rows(connection, former_levels.READ_RECORD, primary.role)
    return [from_json(FormerLevel, level) for row in rows for level in json.loads(row["option_value"])]


async def _remember(connection: _Connection, primary: ExistingPrimary, new: Sequence[FormerLevel]) -> None:
    """Record the ``new`` values, and the earlier ones that they do not replace."""
    levels = (*await _former_levels(connection, primary), *new)
    newest = {(level.is_of_server, level.role, level.database): asdict(level) for level in levels}
    value = literal(json.dumps(list(newest.values())))
    await _rows(connection, f"ALTER ROLE {identifier(primary.role)} SET {former_levels.RECORD} = {value}")


async def _manager(connection: _Connection) -> Manager | None:
    return recognise((await _rows(connection, SIGNS_QUERY))[0])


def _rewrite_command(file: str, program: str) -> str:
    """A shell command for the primary's host, which replaces a file by the output of ``program FILE``.

    It does so atomically, so a full disk cannot truncate the file.
    """
    return (
        f'f=$(readlink -f {shlex.quote(file)}) && n="$f.threefold-new" && cp -p "$f" "$n" && '
        f'{program} "$f" > "$n" && sync "$n" && mv "$n" "$f" || {{ rm -f "$n"; exit 1; }}'
    )


def lacking_grants(connection: _Connection, role: str, references: Iterable[str]) -> list[str]:
    """List the statements for these queries, and for those of the database's application. Blocks.

    ``connection`` is a superuser's, to that database. A database without a query needs no right. A query that fails
    gives an SQL comment with the reason, and the other queries still get their rights. Raises psycopg.Error.
    """
    if not (queries := [*references, *_elsewhere(connection)]):
        return []
    rights = [f"CONNECT ON DATABASE {identifier(row['name'])}" for row in connection.execute(_CONNECT, [role])]
    failures = []
    for query in queries:
        try:
            rights += [right for table in _tables_of(connection, role, query) for right in _lacking_on_table(table)]
        except psycopg.Error as error:
            if connection.broken:
                raise
            reason = error.diag.message_primary or str(error)
            failures.append(
                " ".join(f"-- no rights for the query `{shorten(query, 80)}`, which fails: {reason}".split())
            )
    return [*(f"GRANT {each} TO {identifier(role)};" for each in dict.fromkeys(rights)), *failures]


def _elsewhere(connection: _Connection) -> Iterator[str]:
    for preset in presets().values():
        if found := connection.execute(_SCHEMA, {"tables": list(preset.tables)}).fetchone():
            files = Application(preset, connection.info.dbname, found["nspname"]).files
            yield from (each.elsewhere for each in files if each.elsewhere)


def _tables_of(connection: _Connection, role: str, query: str) -> list[dict[str, Any]]:
    """Ask what a query reads, without running it as a superuser: a view that is rolled back depends on that."""
    view = f"CREATE TEMPORARY VIEW threefold_query AS SELECT FROM (\n{query.strip().rstrip('; ')}\n) q"
    encoding = connection.info.encoding.replace("ascii", "utf-8")  # SQL_ASCII takes any bytes
    with connection.transaction(force_rollback=True):
        connection.execute("SET LOCAL lock_timeout = '2s'; SET LOCAL search_path TO DEFAULT")
        connection.execute(view.encode(encoding), binary=True)  # the extended protocol accepts only one statement
        connection.execute("SET LOCAL search_path = pg_catalog")
        return connection.execute(_READ, {"role": role}).fetchall()


def _lacking_on_table(table: dict[str, Any]) -> Iterator[str]:
    schema = identifier(table["nspname"])
    if not table["usable"]:
        yield f"USAGE ON SCHEMA {schema}"
    if columns := table["lacks_columns"]:
        yield f"SELECT ({', '.join(map(identifier, columns))}) ON {schema}.{identifier(table['relname'])}"
    elif table["lacks_table"]:
        yield f"SELECT ON {schema}.{identifier(table['relname'])}"
