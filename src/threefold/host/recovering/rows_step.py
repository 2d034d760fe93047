"""Checks the rows of the recovered database against the restored files, and leaves the result for the files agent.

People wait for this step, so it has a few seconds for all sets together. It never makes a recovery fail.
Before a restore, the rows also decide which deleted files come back (recover/files/erased_files.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo

from threefold.host.init.from_stores.successor import at_server_of, local_address
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import first_line
from threefold.kernel.parsing.json_records import from_json
from threefold.postgres.server.pid_file import postmaster_of, read_pid_file
from threefold.postgres.text_loader import with_text
from threefold.protect.applications.database_pattern import includes, is_pattern, prefix_of
from threefold.protect.applications.known_applications import presets
from threefold.protect.components import Components, conninfo_of
from threefold.protect.files.rows.lacking_files import LackCause, lacking_file, write_lacking
from threefold.protect.files.rows.references import OWNERS_SEARCH_PATH, Connection, ReferencedFolder
from threefold.protect.files.rows.row_findings import RowSource
from threefold.protect.files.rows.row_queries import OPEN_DATABASES, has_tables, names_in
from threefold.protect.files.sources.file_source import excluding
from threefold.protect.files.wiring.files_rows import row_source
from threefold.protect.reports.files_beacon import find_agent
from threefold.recover.files.files_request import RecoveredSet
from threefold.recover.files.last_saves import LastSaves
from threefold.recover.files.recovered_rows import CheckedRows, LackEvidence, RowComparison, RowVisit
from threefold.recover.folder.marker import read_marker
from threefold.settings.sections.files_section import FileSet
from threefold.storage.stores.store import ObjectStore

_WITHIN_S: Final = 3.0
_ALL_ROWS_WITHIN_S: Final = 120.0
_LOGIN: Final = {"connect_timeout": "2", "application_name": "threefold recover"}
# The database's owner can set each of these for all sessions.
_SESSION: Final = "SET search_path = pg_catalog; SET ROLE NONE; SET default_transaction_read_only = off"


async def missing_before(parts: Components, stores: Mapping[str, ObjectStore]) -> dict[str, int]:
    """Read by set how many files the agent's last lookup missed. Call it before an agent runs for the new server."""
    found: dict[str, int] = {}
    for standby in {each.standby for each in parts.settings.files if each.references}:
        with suppress(ThreefoldError):
            agent, _ = await find_agent(stores, parts.keyring, standby)
            found |= {each.name: each.missing_files for each in (agent.sets if agent else ())}
    return found


@dataclass(frozen=True, slots=True)
class RowsStep:
    """The check of the server that runs in ``data_dir``. ``missed`` is the result of `missing_before`."""

    parts: Components
    data_dir: Path
    superuser: str
    missed: Mapping[str, int]

    async def run(self, sets: Sequence[RecoveredSet], progress: Progress) -> None:
        """Give each restored set that has `references` its ``rows``. Without a running server, nothing is checked."""
        settings, clock = self.parts.settings, self.parts.clock
        restored = {each.name: each for each in sets if each.into and each.written}
        wanted = [
            (each, rows) for each in settings.files if each.name in restored and (rows := row_source(each, settings))
        ]
        if not wanted or not postmaster_of(self.data_dir):
            return
        progress.step("rows", "comparing the rows with their files")
        marker, end = read_marker(self.data_dir), clock.monotonic() + _WITHIN_S
        for number, (own, rows) in enumerate(wanted):
            found = restored[own.name]
            saved = marker.required_files().last_saves.get(own.standby)
            saves = None if saved is None else from_json(LastSaves, saved)
            folder = ReferencedFolder(Path(str(found.into)), found.original, own.follow)
            comparison = RowComparison(own.name, rows.references, folder, saves, clock)
            await self._compare(comparison, rows, (end - clock.monotonic()) / (len(wanted) - number))
            found.rows = comparison.result
            found.rows.lacking = self._evidence(own, found, saves).causes(comparison.suspects)
            found.rows.has_limit = saves is not None and saves.has_limit
            if not marker.isolated:
                self._remember(found, found.rows)

    async def resolve_all(self, name: str, folder: ReferencedFolder) -> bool:
        """Let ``folder`` resolve the path of each row of a set, and return whether all rows could be read."""
        settings = self.parts.settings
        rows = next((row_source(own, settings) for own in settings.files if own.name == name), None)
        if rows is None or not postmaster_of(self.data_dir):
            return False
        visit = RowVisit(name, rows.references, folder, None, self.parts.clock)
        await self._compare(visit, rows, _ALL_ROWS_WITHIN_S)
        return visit.result.is_complete

    async def _compare(self, comparison: RowComparison, rows: RowSource, within_s: float) -> None:
        """Compare each database of a set. An error ends that, and is kept in the result."""
        clock = self.parts.clock
        end = clock.monotonic() + within_s
        try:
            databases = await self._databases(rows)
            for number, database in enumerate(databases):
                if clock.monotonic() >= end:
                    comparison.result.is_complete = False
                    break
                async with self._session(database) as (connection, as_role):
                    if is_pattern(rows.database) and not await has_tables(connection, rows.references):
                        continue
                    if as_role:
                        await connection.execute(OWNERS_SEARCH_PATH)
                    share_s = (end - clock.monotonic()) / (len(databases) - number)
                    await comparison.compare(connection, prefix_of(rows.database, database), share_s, as_role)
        except (ThreefoldError, psycopg.Error, OSError, ValueError) as error:
            comparison.result.is_complete = False
            comparison.result.error = error.message if isinstance(error, ThreefoldError) else first_line(error)

    async def _databases(self, rows: RowSource) -> list[str]:
        """List the databases that the set's `database` names."""
        if not is_pattern(rows.database):
            return [rows.database]
        async with self._session("") as (connection, _):
            names = [name for (name,) in await (await connection.execute(OPEN_DATABASES)).fetchall()]
        return [name for name in names if includes(rows.database, name, rows.without)]

    @asynccontextmanager
    async def _session(self, database: str) -> AsyncIterator[tuple[Connection, str]]:
        """Open a session, and yield it with the role as which it must run the query, or with "" if that is its own."""
        opened, as_role = await self._log_in(database)
        async with Connection(opened.pgconn) as connection:
            connection.prepare_threshold = None
            await connection.set_autocommit(True)
            if as_role:
                await connection.execute(_SESSION)
            yield with_text(connection), as_role

    async def _log_in(self, database: str) -> tuple[psycopg.Connection[Any], str]:
        """Log in as the superuser, or else as Threefold's role. No password is asked for. Raises ThreefoldError.

        Threefold's role often gets its password only later. The superuser's connection comes with that role's name.
        """
        settings, server = self.parts.settings, read_pid_file(self.data_dir)
        address = make_conninfo("", host=local_address(server), port=server.port)
        primary = ExistingPrimary(conninfo_of(settings, at_server_of(settings.system.dsn, address), **_LOGIN))
        login = make_conninfo("", user=self.superuser, host=server.socket_folder or local_address(server))
        with suppress(psycopg.Error):
            opened = Administrator(login, self.parts.clock, lambda _: None).connect(primary, database)
            if opened.info.parameter_status("in_hot_standby") != "on":  # a standby can have no `QueryFence`
                return opened, primary.role
            opened.close()
        try:
            dsn = make_conninfo(primary.dsn, dbname=database or primary.database)
            return await asyncio.to_thread(psycopg.connect, dsn), ""
        except psycopg.Error:
            raise Unavailable(f"neither {self.superuser} nor {primary.role} can log in") from None

    def _evidence(self, own: FileSet, found: RecoveredSet, saves: LastSaves | None) -> LackEvidence:
        """Collect what the stores and the settings show about a set."""
        words = set(names_in(own.references or ""))
        late_writers = (each for each in presets().values() if any(files.after_row for files in each.files))
        is_doubtful = found.incomplete or found.superseded or own.is_bucket or not own.wait
        return LackEvidence(
            saves=saves,
            is_excluded=excluding(own.exclude),
            known=found.lacking_before,
            unstored={each.path for each in found.unstored},
            gaps=[""] if is_doubtful else found.doubts.gaps,
            missing_before=self.missed.get(own.name),
            follows_row=any(words.intersection(each.tables) for each in late_writers),
        )

    def _remember(self, found: RecoveredSet, rows: CheckedRows) -> None:
        """Leave the uploads that never returned for the agent and for `threefold check`."""
        settings = self.parts.settings
        own = {path for path, cause in rows.lacking.items() if cause is LackCause.NEVER_RETURNED}
        file = lacking_file(settings.folder, settings.system.name, found.name)
        try:
            write_lacking(file, own.union(found.lacking_before))
        except OSError as error:
            found.notes.append(f"cannot write {file} ({error.strerror}), so drills will fail for these rows")
