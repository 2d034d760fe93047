"""`threefold source check`: what prevents a copy, and what a copy will lack. It changes nothing.

`rehearse` finds what `threefold source init` would refuse after its preflight, by trying it. The roles and the schema
are created in ``template1`` of the copy's server, in a transaction that is rolled back.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from threefold.features.managed_database import copy_state, sequence_values, subscription, table_catalog
from threefold.features.managed_database.assessment import WITHOUT_STORES, promoted_refusal
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_databases import LOCALE, LOCALE_HINT, CopyDatabases
from threefold.features.managed_database.copy_state import OTHER_SYSTEM, OTHER_SYSTEM_HINT, identify
from threefold.features.managed_database.publication import Publication
from threefold.features.managed_database.schema import copied_roles
from threefold.features.managed_database.schema.dump import DumpEntry, dump_copy, dump_source
from threefold.features.managed_database.schema.schema_pass import Equivalents, SchemaPass, SourceSchema
from threefold.features.managed_database.schema.sync import SchemaSync, omitted_extensions
from threefold.features.managed_database.source_session import SourceSession, on_copy, on_source
from threefold.features.managed_database.subscription import refuse_if_synchronous, slots_of
from threefold.features.managed_database.table_catalog import CatalogTable
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.sql_text import identifier, literal
from threefold.kernel.report import discard_event
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.known_build import require_known_server
from threefold.protect.primary.active_site import APPLICATION_NAME

_MIN_MAJOR: Final = 15
_MAX_NAMED: Final = 20
_ADD_KEY: Final = "add a primary key: each update scans the copy's table"
_FILL_TABLES: Final = "fill those tables after a promotion"
_INSTALL: Final = "install those that the application needs on the copy's server"
_SERVER: Final = """
SELECT current_setting('server_version_num')::int / 10000 AS major, current_setting('wal_level') AS wal_level,
  pg_is_in_recovery() AS standby,
  has_database_privilege(current_database(), 'CREATE') AS may_create,
  pg_has_role('pg_read_all_stats', 'USAGE') AS reads_statistics,
  current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots) AS free_slots,
  current_setting('max_slot_wal_keep_size') = '-1' AS keeps_all_wal,
  current_setting('synchronized_standby_slots', true) = ''
    AND EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical') AS outruns_standbys,
  current_setting('max_logical_replication_workers')::int AS workers"""
_FOREIGN_KEYS: Final = """
SELECT format('%I of %s', conname, conrelid::regclass) AS name, conrelid AS child, confrelid AS parent
FROM pg_constraint WHERE contype = 'f' ORDER BY 1"""

_DATABASE: Final = "template1"
_MAX_REFUSALS_NAMED: Final = 10
_CONSEQUENCE: Final = re.compile("^(GRANT|COMMENT) | OWNER TO ")
_HINT: Final = (
    "if it needs something excluded, take that out of exclude_schemas or exclude_extensions in [source] "
    "(exclude_tables omits only rows); otherwise install it on the copy's server"
)


async def check(config: SourceConfig, find_pg_dump: Callable[[int], Path], clock: Clock) -> list[Finding]:
    """Examine both servers, and return what prevents a copy and what a copy will lack, the blocking findings first.

    Raises Unavailable, and UnknownVersion if the copy's server could not be protected.
    """
    async with on_source(config) as source, on_copy(config) as control:
        theirs, ours = await source.row(_SERVER), await control.row(_SERVER)
        login = checked_conninfo(control.info.dsn, password=control.info.password)
        await require_known_server(login, ours.major, "the copy's server")
        found = list(_of_servers(source, theirs, ours))
        if not await subscription.is_required_standby(control, APPLICATION_NAME):
            found.append(Finding("source-without-stores", Severity.NOTE, WITHOUT_STORES.text, WITHOUT_STORES.remedy))
        if theirs.major >= _MIN_MAJOR:
            tables = await table_catalog.tables(source, config)
            found += await Publication(source, config).gaps(tables)
            found += [each async for each in _of_slots(source, CopyDatabases(control, config, clock), theirs)]
            found += [each async for each in _of_content(source, control, config, tables)]
            found += _of_roles(
                await copied_roles.read(source), await copied_roles.read(control), config, source.info.user
            )
            try:
                await dump_source(source, find_pg_dump(ours.major), config, [e.name for e in tables if not e.readable])
            except ThreefoldError as error:
                found.append(Finding("source-dump", Severity.CRITICAL, error.message, error.hint))
    return sorted(found, key=lambda each: not each.is_fault)


def _of_servers(source: SourceSession, theirs: Any, ours: Any) -> Iterator[Finding]:
    """Yield the findings about the versions and settings of both servers, and about the rights of the source's role.

    ``theirs`` is the source's row of `_SERVER`, and ``ours`` that of the copy's server.
    """
    role, database = identifier(source.info.user), identifier(source.info.dbname)
    if not _MIN_MAJOR <= theirs.major <= ours.major:
        text = f"the source has PostgreSQL {theirs.major}, the copy's server {ours.major}"
        yield Finding(
            "source-version",
            Severity.CRITICAL,
            text,
            f"the source needs {_MIN_MAJOR} or newer, and the copy's server the same or newer",
        )
    if theirs.wal_level != "logical":
        yield Finding(
            "source-wal-level",
            Severity.CRITICAL,
            f"the source has wal_level = {theirs.wal_level}",
            "enable logical replication at the provider",
        )
    if theirs.standby:
        yield Finding(
            "source-is-replica", Severity.CRITICAL, "the source is a read replica", "set dsn in [source] to its primary"
        )
    if not theirs.may_create:
        yield Finding(
            "source-publication",
            Severity.CRITICAL,
            f"{role} may not create a publication",
            f"GRANT CREATE ON DATABASE {database} TO {role}",
        )
    if ours.standby or not ours.workers:
        hint = "it must be a primary with max_logical_replication_workers of 1 or more"
        yield Finding("source-subscription", Severity.CRITICAL, "the copy's server cannot run a subscription", hint)
    if not theirs.reads_statistics:
        text = f"{role} cannot see whether the source's saves wait for the copy"
        yield Finding("source-monitoring", Severity.NOTE, text, f"GRANT pg_monitor TO {role}")
    if theirs.keeps_all_wal:
        text = "while the copy is away, its slot can fill the source's disk"
        yield Finding("source-slot-unlimited", Severity.NOTE, text, "set max_slot_wal_keep_size on the source")
    if theirs.outruns_standbys:
        text = "the copy can get ahead of the source's standbys, and is then made again after a fail-over"
        yield Finding("source-standby-slots", Severity.NOTE, text, "set synchronized_standby_slots on the source")
    if not source.pgconn.used_password:
        text = "the source asks for no password, so a restarted or recovered copy can use the slot by itself"
        yield Finding("source-without-password", Severity.NOTE, text, f"require a password for {role}")


async def _of_slots(source: SourceSession, databases: CopyDatabases, server: Any) -> AsyncIterator[Finding]:
    """Yield the findings about replication: its login, the free slots, other copies' slots, and a taken database name.

    ``server`` is the source's row of `_SERVER`.
    """
    config = databases.config
    if source.pgconn.used_password and not config.source_password:
        yield Finding(
            "source-password",
            Severity.CRITICAL,
            "the subscription needs the source's password",
            "set password in [source]",
        )
    try:
        async with on_source(config, replication="database"):
            pass
    except Unavailable as error:
        hint = f"ALTER ROLE {identifier(source.info.user)} REPLICATION, or grant it the provider's role for replication"
        yield Finding("source-replication", Severity.CRITICAL, error.message, hint)
    current, new = await databases.state(config.database), await databases.state(config.new_database)
    if current is None and await databases.exists(config.database):
        text = f"the copy's server has a database {config.database} that is not a copy"
        yield Finding(
            "source-database-taken", Severity.CRITICAL, text, "rename or drop it, or set another `database` in [source]"
        )
    slots, own = set(await slots_of(source, config)), {each.slot for each in (current, new) if each}
    if server.free_slots + len(slots & own) < 2:
        yield Finding(
            "source-free-slots",
            Severity.CRITICAL,
            "the source has fewer than two free replication slots",
            "raise max_replication_slots",
        )
    for slot in sorted(slots - own):
        hint = f"if that copy is gone: SELECT pg_drop_replication_slot('{slot}')"
        yield Finding(
            f"source-other-slot/{slot}", Severity.NOTE, f"the slot {slot} of another copy keeps WAL on the source", hint
        )


async def _of_content(
    source: SourceSession, control: SourceSession, config: SourceConfig, tables: list[CatalogTable]
) -> AsyncIterator[Finding]:
    """Yield notes about the tables, extensions and sequences that the copy leaves out or handles specially."""
    copied = list(filter(Publication(source, config).copies, tables))
    of_extensions = await source.rows("SELECT unnest(extconfig)::regclass::text FROM pg_extension")
    empty = {each.oid for each in tables if config.excludes(each.schema, each.bare_name)}
    keyless = [each.name for each in copied if not each.has_key]
    unlogged = [each.name for each in tables if each.unlogged]
    excluded = [each.name for each in tables if each.oid in empty]
    dangling = [
        each.name for each in await source.rows(_FOREIGN_KEYS) if each.parent in empty and each.child not in empty
    ]
    omitted = await omitted_extensions(source, control, config)
    unreadable = [each.name for each in await sequence_values.read(source, config) if not each.readable]
    notes = [
        *_note("keyless-tables", "tables without a key use REPLICA IDENTITY FULL", keyless, _ADD_KEY),
        *_note("unlogged-tables", "unlogged tables stay empty", unlogged, "ALTER TABLE ... SET LOGGED"),
        *_note("excluded-tables", "excluded tables get no rows", excluded),
        *_note("foreign-keys", "foreign keys refer to tables that get no rows", dangling, _FILL_TABLES),
        *_note("extension-tables", "tables of extensions get no rows", [name for (name,) in of_extensions]),
        *_note("extensions", "extensions are left out", omitted, _INSTALL),
        *_note(
            "sequences",
            "sequences cannot be read",
            unreadable,
            f"GRANT pg_read_all_data TO {identifier(source.info.user)}",
        ),
    ]
    if config.replica_identity != "all" and any(not each.full_identity and each.has_key for each in copied):
        text = "a migration that drops a table's key cannot update or delete its rows until it has a new one"
        yield Finding(
            "source-replica-identity",
            Severity.NOTE,
            text,
            'set replica_identity = "all" in [source], which writes more WAL',
        )
    for note in notes:
        yield note


def _of_roles(theirs: dict[str, Any], ours: dict[str, Any], config: SourceConfig, user: str) -> Iterator[Finding]:
    """Yield notes about the roles that will not log in to the copy as they do to the source.

    ``theirs`` has the source's roles, ``ours`` those of the copy's server, and ``user`` is the role that makes the
    copy.
    """
    own = {name for name, role in ours.items() if role.privileged}
    logins = {name for name, role in theirs.items() if role.login} - {user}
    provider = [name for name, role in theirs.items() if role.provider]
    without_password = sorted(logins - own - set(config.passwords))
    yield from _note("provider-roles", "the provider's roles cannot log in to the copy", provider)
    yield from _note(
        "role-passwords", "roles have no password on the copy", without_password, "add them to [source.passwords]"
    )
    yield from _note(
        "shared-roles", "roles of the copy's server keep their own password and rights", sorted(logins & own)
    )
    yield from _note(
        "unknown-roles", "[source.passwords] names unknown roles", sorted(set(config.passwords) - set(theirs))
    )


def _note(kind: str, text: str, names: list[str], hint: str = "") -> Iterator[Finding]:
    """Yield one finding that does not block, with the first ``names`` after its text, or none without names."""
    if names:
        more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
        yield Finding(f"source-{kind}", Severity.NOTE, f"{text}: {', '.join(names[:_MAX_NAMED])}{more}", hint)


async def rehearse(config: SourceConfig, find_pg_dump: Callable[[int], Path], clock: Clock) -> list[Finding]:
    """Return the reasons for which `threefold source init` would fail, by trying the schema without keeping it.

    The schema is not tried if a copy without a problem exists.
    """
    async with on_source(config) as source, on_copy(config) as control:
        databases = CopyDatabases(control, config, clock)
        current = await databases.state(config.database)
        found = await databases.state(config.new_database) or current
        try:
            if current and current.promoted:
                raise promoted_refusal(config)
            if found is None:
                await refuse_if_synchronous(source, config)
            elif found.source and not (await identify(source)).continues(found.source.identity):
                raise Refused(OTHER_SYSTEM, hint=OTHER_SYSTEM_HINT)
        except Refused as error:
            return [Finding("source-refused", Severity.CRITICAL, error.message, error.hint)]
        if found and not found.problem:  # the copy has the schema, and `run` may be changing its roles
            return []
        if await control.value("SELECT pg_is_in_recovery()") or source.info.server_version < 150000:
            return []  # the preflight names these
        try:
            return await _try_schema(source, config, find_pg_dump(control.info.server_version // 10000))
        except ThreefoldError as error:
            return [_not_tried(error.message)]


async def _try_schema(source: SourceSession, config: SourceConfig, pg_dump: Path) -> list[Finding]:
    """Create the source's roles and schema in template1 of the copy's server, roll back, and return what failed."""
    async with on_copy(config, _DATABASE) as copy:
        theirs, ours = await source.row(LOCALE), await copy.row(LOCALE)
        if theirs.encoding != ours.encoding:
            return [_not_tried(f"{_DATABASE} of the copy's server has the encoding {ours.encoding}")]
        if (schema := await SchemaSync(source, copy, config, pg_dump, discard_event).read()) is None:
            return [_not_tried("a migration is running")]
        have = await dump_copy(pg_dump, config, _DATABASE)
        async with copy.transaction(force_rollback=True):
            locale = f"LC_COLLATE = {literal(theirs.datcollate)}, LC_CTYPE = {literal(theirs.datctype)}"
            if refusal := await copy.attempt(f"CREATE COLLATION pg_temp.threefold ({locale})"):
                return [
                    Finding(
                        "source-locale", Severity.CRITICAL, f"cannot create the copy's database: {refusal}", LOCALE_HINT
                    )
                ]
            await copy_state.create(copy, "", await identify(source))
            await copied_roles.update(source, copy, config)
            return _findings(await _failures(copy, config, schema, have))


async def _failures(
    copy: SourceSession, config: SourceConfig, want: SourceSchema, have: list[DumpEntry]
) -> dict[str, str]:
    """Apply the source's schema, and return the statements that keep failing, each with the server's message.

    The failed statements are repeated as long as they become fewer.
    """
    equivalents, before = Equivalents({}), None
    while True:
        await (attempt := SchemaPass(copy, config, want, have, equivalents)).run()
        if not attempt.failed or (before is not None and len(attempt.failed) >= before):
            return attempt.failed
        want = replace(want, entries=[each for each in want.entries if each.create.strip() in attempt.failed])
        have, before = [], len(attempt.failed)


def _findings(failed: dict[str, str]) -> list[Finding]:
    """Turn the failed statements into findings for the user, at most `_MAX_REFUSALS_NAMED` of them.

    It omits the owners, privileges and comments of objects that could not be created.
    """
    causes = {each: message for each, message in failed.items() if not _CONSEQUENCE.search(each)} or failed
    texts = [
        f"the copy cannot get the schema: {why}, in: {' '.join(each.split())[:200]}" for each, why in causes.items()
    ]
    if len(texts) > _MAX_REFUSALS_NAMED:
        texts[_MAX_REFUSALS_NAMED:] = [
            f"{len(texts) - _MAX_REFUSALS_NAMED} more statements of the schema fail on the copy"
        ]
    return [Finding("source-schema", Severity.CRITICAL, each, _HINT) for each in texts]


def _not_tried(reason: str) -> Finding:
    """Return the note that the schema could not be tried on the copy's server, which does not block a copy."""
    return Finding("source-schema-untried", Severity.NOTE, f"the schema was not tried on the copy's server: {reason}")
