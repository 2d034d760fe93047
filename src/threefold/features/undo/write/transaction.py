"""The one transaction in which the live database is written. A preview runs it, too, and rolls it back.

`advance_sequences` moves sequences past the returned rows. After TRUNCATE ... RESTART IDENTITY they would repeat their
numbers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final, NamedTuple

import psycopg
from psycopg import errors

from threefold.features.undo.application_rules import ApplicationRules
from threefold.features.undo.audit_trail import AuditFile
from threefold.features.undo.merge import UPDATED
from threefold.features.undo.records_results import AuditEntry, Author, RowOutcome, WriteReport
from threefold.features.undo.tables import INTEGERS
from threefold.features.undo.undo_session import NeedsLogin, UndoSession, error_text
from threefold.features.undo.undo_words import summary_of_write
from threefold.features.undo.write.apply_rule import MergeResult, merge
from threefold.features.undo.write.gone_files import GoneFiles, Returned, references_before
from threefold.features.undo.write.live_rows import LiveRows
from threefold.features.undo.write.side_effects import unplanned_notes
from threefold.features.undo.write.stage import StageTable, among
from threefold.features.undo.write.write_preparation import PreparedStages, WriteScope, prepare
from threefold.features.undo.write.write_report import application_notes, left_out, preview_code, table_report
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.output.sql_text import literal

# The write is repeated after a deadlock, or when a row has moved to another partition during the wait for its lock.
_ATTEMPTS: Final = 6
_NOT_SHOWN: Final = "nothing was changed, because the rows have edits that no preview has shown; this is a new preview"
# The application's search_path, which triggers rely on: the one that is set for this session's role, for the tables'
# owner or for the database; then the tables' schemas; then the default; then those of other roles that write
# the tables. The schemas of extensions come last, for the operators of their types.
_SEARCH_PATH: Final = """
    WITH tables AS (
        SELECT oid, relowner, relnamespace::regnamespace::text AS schema FROM pg_class WHERE oid = ANY ($1::oid[]))
    SELECT set_config('search_path', string_agg(path, ', ' ORDER BY rank, path), true) FROM (
        SELECT CASE WHEN source IN ('client', 'user', 'database user') THEN 1 WHEN source = 'default' THEN 6 ELSE 4 END,
               setting FROM pg_settings WHERE name = 'search_path'
        UNION SELECT CASE WHEN setrole NOT IN (SELECT relowner FROM tables) THEN 7
                          WHEN setdatabase = 0 THEN 3 ELSE 2 END,
               substr(line, 13) FROM pg_db_role_setting, unnest(setconfig) line
              WHERE starts_with(line, 'search_path=')
                AND EXISTS (SELECT FROM tables WHERE has_table_privilege(setrole, oid, 'INSERT, UPDATE, DELETE'))
                AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
        UNION SELECT 5, schema FROM tables WHERE schema <> 'public'
        UNION SELECT 8, extnamespace::regnamespace::text FROM pg_extension
              WHERE extnamespace <> 'pg_catalog'::regnamespace
    ) paths (rank, path) WHERE path <> ''"""

_SEQUENCES: Final = """
    SELECT attname, seqrelid::regclass::text, seqmax, has_sequence_privilege(seqrelid, 'UPDATE'),
           CASE WHEN has_sequence_privilege(seqrelid, 'SELECT, USAGE')
                THEN coalesce(pg_sequence_last_value(seqrelid), 0) END
    FROM pg_depend JOIN pg_sequence ON seqrelid = objid
    JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid
    WHERE classid = 'pg_class'::regclass AND refobjid = $1 AND seqincrement > 0 AND NOT seqcycle"""


@dataclass(frozen=True, slots=True)
class Timeouts:
    """The time limits of the writing transaction: for the wait for a lock, and for one statement."""

    lock: timedelta
    statement: timedelta

    def settings(self) -> dict[str, str]:
        """Return the limits as PostgreSQL's lock_timeout and statement_timeout, in milliseconds."""
        limits = {"lock_timeout": self.lock, "statement_timeout": self.statement}
        return {name: str(min(round(limit.total_seconds() * 1000), 2**31 - 1)) for name, limit in limits.items()}


@dataclass(frozen=True, slots=True)
class WriteOrder:
    """Everything that the writing transaction needs to carry out one undo or restore, or its preview.

    ``action`` is its description for the audit. ``transaction`` is the one that is taken back, or None for a restore.
    ``at`` is the time of its commit, or the moment that is restored.
    """

    scope: WriteScope
    action: str
    author: Author
    apply: bool
    transaction: int | None
    at: datetime
    notes: Sequence[str] = ()
    confirm: str | None = None  # the code of a restore's preview
    rows: int | None = None  # the number of examples for each outcome
    files: GoneFiles | None = None

    def allows(self, code: str | None, merged: MergeResult) -> bool:
        """Tell whether a write is what its preview has shown. One that overwrites no edit needs no preview."""
        if self.confirm is None:
            return not (self.scope.restore and any(plan.written for plan in merged.plans.values()))
        return code == self.confirm


@dataclass(frozen=True, slots=True)
class WriteTransaction:
    """Runs an undo or a restore as one transaction in the live database, and records it in the audit."""

    session: UndoSession
    rules: ApplicationRules
    audit: AuditFile
    timeouts: Timeouts

    async def run(self, order: WriteOrder) -> WriteReport:
        """Write the rows of ``order``, commit if it is an apply or else roll back, and return the report.

        The transaction is repeated after a deadlock or a serialization failure. No row has changed if this raises,
        unless the message says that the commit is not confirmed.
        """
        attempts = _ATTEMPTS
        while True:
            attempts -= 1
            try:
                report, returned = await self._write(order)
                order = replace(order, apply=report.applied)
                report = await self._with_files(order, report, returned)
                return await self._commit(order, report) if order.apply and report.rows_written else report
            except psycopg.Error as error:
                if not (attempts and isinstance(error, errors.DeadlockDetected | errors.SerializationFailure)):
                    raise _failure(order.scope, error) from error
            finally:
                with suppress(psycopg.Error):
                    await self.session.connection.rollback()

    async def _write(self, order: WriteOrder) -> tuple[WriteReport, list[Returned]]:
        """Begin the transaction, and stage, compare and write the rows, without ending it.

        Returns the report, and for each set the files that the write brings back into use.
        """
        session, live = self.session, LiveRows(self.session)
        await session.run("BEGIN ISOLATION LEVEL READ COMMITTED, READ WRITE")
        await session.configure({**self.timeouts.settings(), "work_mem": "32MB"}, local=True)
        await session.run(_SEARCH_PATH, [table.oid for table in order.scope.live_tables.values()])
        await self.rules.begin(session, order.action, order.author)
        returned = await references_before(session, order.files.sets if order.files else ())
        prepared = await prepare(live, order.scope, self.rules)
        merged = await merge(live, prepared.stages, prepared.removing)
        code = await preview_code(live, merged.plans) if order.scope.restore else None
        if order.apply and not order.allows(code, merged):
            order = replace(order, apply=False, notes=[_NOT_SHOWN, *order.notes])
        report = replace(await self._report(live, order, prepared, merged), code=code)
        if report.rows_written:
            await self.rules.finish(session, order.action, order.author, report.rows_written)
            for each in returned:
                await each.read_after(session)
        return report, returned

    async def _with_files(self, order: WriteOrder, report: WriteReport, returned: list[Returned]) -> WriteReport:
        """Check the files of the written rows, restore gone ones if that is wanted, and add the result to the report.

        An apply does this before its commit. A preview is rolled back first.
        """
        if order.files is None or not report.rows_written:
            return report
        if order.apply:
            await self.session.configure({"idle_in_transaction_session_timeout": "0"}, local=True)
        else:
            await self.session.connection.rollback()  # a preview keeps no lock while it reads files
        found = [await order.files.settle(each, apply=order.apply, limit=order.rows) for each in returned]
        notes = order.files.notes() if any(table.inserted_back for table in report.tables) else []
        return replace(report, files=tuple(filter(None, found)), notes=(*report.notes, *notes))

    async def _report(
        self, live: LiveRows, order: WriteOrder, prepared: PreparedStages, merged: MergeResult
    ) -> WriteReport:
        """Build the report on the write within its transaction, and move sequences past the returned rows.

        A preview only reports the sequences.
        """
        tables, sequences, notes = [], [], [*order.notes, *prepared.notes, *merged.notes]
        for stage, plan in merged.plans.items():
            left = merged.left_to_triggers[stage]
            table = await table_report(live, stage, plan, left, values=self.rules.shows(stage.table), limit=order.rows)
            worth_listing = self.rules.shows(stage.table) or table.counts().keys() - {RowOutcome.CREATED_KEPT}
            if worth_listing and (table.counts() or (left and stage.chosen(UPDATED))):
                tables.append(table)
            returned, emptied = plan.outcomes[RowOutcome.INSERTED_BACK], stage in prepared.replaced
            sequences += await advance_sequences(self.session, stage, returned, emptied=emptied, apply=order.apply)
        notes += sequence_notes(sequences)
        notes += unplanned_notes(filter(self.rules.writes, order.scope.catalog), merged.unplanned)
        if not self.rules.records_writes:
            notes += application_notes(merged.plans, merged.left_to_triggers)
        shown = [stage for stage in prepared.stages if self.rules.shows(stage.table)]
        omitted = [each for stage in shown if (each := await left_out(live, stage, order.rows))]
        database = await self.session.value("SELECT current_database()")
        report = WriteReport(
            order.transaction, order.at, database, order.apply, None, tuple(tables), tuple(notes), tuple(omitted)
        )
        return replace(report, summary=summary_of_write(tables, order.scope.catalog))

    async def _commit(self, order: WriteOrder, report: WriteReport) -> WriteReport:
        """Commit the write, with an audit entry before and after, and add the new transaction's id to the report.

        Raises Unavailable if the commit is not confirmed.
        """
        number = int(await self.session.value("SELECT pg_current_xact_id()::text"))
        now, by = self.audit.clock.now(), order.author.name
        entry = AuditEntry(now, by, report.database, order.action, number, report.rows_written, False, order.at)
        self.audit.append(entry)
        if problem := await self._send_commit():
            raise Unavailable(
                f"the commit of transaction {number} is not confirmed: {problem}",
                hint="check `threefold status`, then run the same command again: it writes only what is still missing",
            )
        with suppress(BadInput):  # the entry from before the commit already records the write
            self.audit.append(replace(entry, confirmed=True))
        return replace(report, new_transaction=number)

    async def _send_commit(self) -> str:
        """Send COMMIT, and return "" if it is confirmed, or else the reason why it is not.

        Any warning counts as such a reason, because PostgreSQL only warns if its wait for the stores is cancelled.
        """
        warnings: list[str] = []

        def collect(notice: errors.Diagnostic) -> None:
            """Keep each warning that the server sends during the commit."""
            if notice.severity_nonlocalized == "WARNING":
                warnings.append(notice.message_primary or "a warning")

        await self.session.configure({"statement_timeout": "0", "client_min_messages": "warning"}, local=True)
        self.session.connection.add_notice_handler(collect)
        try:
            await self.session.run("COMMIT")
        except psycopg.OperationalError as error:
            return error_text(error)
        finally:
            self.session.connection.remove_notice_handler(collect)
        return "; ".join(warnings)


def _failure(scope: WriteScope, error: psycopg.Error) -> ThreefoldError:
    """Translate a PostgreSQL error that has ended the write into an error for the user, with a hint."""
    tables = error.diag.table_name or ", ".join(table.name for table in scope.live_tables.values())
    message = f"cannot write {tables}: {error_text(error)}"
    if isinstance(error, errors.InsufficientPrivilege):
        return NeedsLogin(message)
    if isinstance(error, psycopg.OperationalError):
        return Unavailable(message, hint="nothing was changed; try again, or raise the timeouts in [records]")
    return ThreefoldError(
        message, hint="nothing was changed; remove the cause, or choose records with --table and --key"
    )


class Behind(NamedTuple):
    """A sequence that is behind ``highest``, the highest number in the returned rows.

    ``statement`` is the SQL that its owner has to run, or "" if this role may move the sequence itself.
    """

    name: str
    highest: int
    statement: str


async def advance_sequences(
    session: UndoSession, stage: StageTable, rows: Collection[int], *, emptied: bool, apply: bool
) -> list[Behind]:
    """Move the table's sequences past the highest numbers in the returned ``rows``, and return those that were behind.

    A sequence is not rolled back, so it is moved only with ``apply``, and not in a preview. A sequence that this role
    cannot read counts as behind only if the table was ``emptied``.
    """
    found = []
    for name, sequence, limit, may_set, last in await session.rows(_SEQUENCES, stage.table.oid) if rows else ():
        if name not in stage.places or stage.table.columns[name].type not in INTEGERS or (last is None and not emptied):
            continue
        highest = await session.value(f"SELECT max({stage.before(name)}::int8) FROM {stage.sql} s WHERE {among(rows)}")
        if highest is None or not (last or 0) < highest <= limit:
            continue
        statement = f"SELECT setval({literal(sequence)}, greatest({highest}, nextval({literal(sequence)})))"
        if may_set and apply:
            await session.run(statement)
        found.append(Behind(sequence, highest, "" if may_set else statement))
    return found


def sequence_notes(sequences: Sequence[Behind]) -> Iterator[str]:
    """Yield the report's notes on the sequences that are moved, and on those that their owner has to move."""
    if moved := ", ".join(f"{each.name} past {each.highest}" for each in sequences if not each.statement):
        yield f"sequences are moved past the highest returned number: {moved}"
    if statements := " ".join(f"{each.statement};" for each in sequences if each.statement):
        yield f"if sequences were restarted, INSERTs will fail until their owner runs: {statements}"
