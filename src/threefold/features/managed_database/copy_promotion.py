"""`threefold source promote`: turns a copy into the application's database.

It needs no answer from the source and leaves the slot, so it works after the loss of the source and in a drill.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from typing import Final

from psycopg import pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.features.managed_database import copy_state, table_catalog
from threefold.features.managed_database import sequence_values as sequences
from threefold.features.managed_database.assessment import INTERRUPTED, RESTARTED, assess_copy
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_databases import CopyDatabases
from threefold.features.managed_database.copy_facts import observe
from threefold.features.managed_database.copy_state import SourceCopyState
from threefold.features.managed_database.publication import wants
from threefold.features.managed_database.schema import copied_roles as roles
from threefold.features.managed_database.source_session import SourceSession, on_copy, on_source
from threefold.features.managed_database.subscription import catch_up
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound, Refused
from threefold.kernel.output.finding import Severity
from threefold.kernel.output.sql_text import identifier

_OBSERVE_TIMEOUT_S: Final = 30.0
_PING_TIMEOUT_S: Final = 5
_ADDRESS: Final = ("host", "hostaddr", "port", "service")


@dataclass(frozen=True, slots=True)
class PromotionResult:
    """The result of a promotion, for the user.

    ``complete_at`` is the time up to which the copy is known to have the source's commits. ``already`` says that it was
    promoted before. ``sequences`` counts the sequences that were advanced, and ``roles`` names those that got a
    password.
    """

    database: str
    complete_at: float | None
    already: bool = False
    sequences: int = 0
    roles: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


async def promote(config: SourceConfig, clock: Clock, *, planned: bool, force: bool) -> PromotionResult:
    """Stop the copy from following the source, and open it for the application's writes.

    With ``planned``, it first waits for everything that the source has. Otherwise it raises Refused while the source
    answers, unless ``force`` is set or the copy was recovered. Raises NotFound if the server has no complete copy.
    """
    async with on_copy(config) as control:
        await control.rows("SET synchronous_commit = local")
        databases = CopyDatabases(control, config, clock)
        found = await databases.state(config.database)
        if found is None:
            raise NotFound(
                f"this server has no complete copy named {config.database}",
                hint="name the recovered server with --host and --port",
            )
        if found.promoted:
            async with on_copy(config, config.database) as copy, copy.transaction():
                await copy.rows("SET synchronous_commit = local")
                await copy_state.replace_by_comment(copy, found)  # an earlier release kept the state's tables
            return PromotionResult(config.database, found.complete_at, already=True)
        if planned:
            found = replace(found, complete_at=await _take_last_changes(config, clock, found))
        elif not (force or found.recovered) and await _source_answers(config):
            raise Refused(
                "the source answers, and a promotion ends its protection",
                hint="stop the application and add --planned; --force does not wait for the last changes",
            )
        await _stop_following(databases)
        async with on_copy(config, config.database) as copy:
            done = await _open_for_writes(copy, config, found)
        await databases.end_sessions(config.database)  # they would stay read-only
        return done


async def _source_answers(config: SourceConfig) -> bool:
    """Check whether a PostgreSQL answers at the source's address, even if only with a refusal.

    A refused login, a full server and one that is starting all answer. So does one with an invalid certificate. The
    server is not verified, so it receives neither the role's name nor its password.
    """
    address = {name: value for name, value in conninfo_to_dict(config.source_dsn).items() if name in _ADDRESS}
    conninfo = make_conninfo(
        "user=threefold_ping password=none dbname=postgres sslmode=prefer gssencmode=disable",
        connect_timeout=_PING_TIMEOUT_S,
        **address,
    )
    return await asyncio.to_thread(pq.PGconn.ping, conninfo.encode()) != pq.Ping.NO_RESPONSE


async def _take_last_changes(config: SourceConfig, clock: Clock, found: SourceCopyState) -> float | None:
    """Wait until the copy has all commits and sequence values of the source, for a planned promotion.

    Returns the time by the source's clock up to which the copy is then complete. Raises Refused if the copy is not
    ready.
    """
    condition = assess_copy(await observe(config, clock, _OBSERVE_TIMEOUT_S), config)
    for fault in condition.faults_of_copy:
        if fault.severity is not Severity.WARNING:
            raise Refused(f"the copy is not ready: {fault.text}", hint="see `threefold source status`")
    if condition.facts.slot is None:
        raise Refused("the copy no longer follows the source", hint="see `threefold source status`")
    async with on_source(config) as source, on_copy(config, config.database) as copy:
        await catch_up(source, found.slot, clock)
        await sequences.copy_values(source, copy, config)
    return float(condition.facts.slot.clock)


async def _stop_following(databases: CopyDatabases) -> None:
    """Cut the copy off from the source: take the lock from the follower, and drop the subscriptions.

    An unfinished new copy is dropped too. The source is not contacted, so its slots stay.
    """
    config = databases.config
    if holder := await databases.lock_holder():
        await databases.control.rows(f"SELECT pg_terminate_backend({holder.pid})")
    await databases.lock()
    for name in (config.new_database, config.database):
        await databases.end_sessions(name)
    async with on_copy(config, config.database) as copy:
        # If the promotion is interrupted, the copy counts as recovered, and no follower replaces it.
        await copy.rows("SET synchronous_commit = local")
        await copy_state.update(copy, server="")
    for name in (config.new_database, config.database):
        await databases.disconnect(name)
    await databases.drop(config.new_database)


async def _open_for_writes(copy: SourceSession, config: SourceConfig, found: SourceCopyState) -> PromotionResult:
    """Make a disconnected copy ready for the application, and mark it as promoted.

    It fills the materialized views. One transaction then advances the sequences, sets the passwords, and allows writes.
    """
    await copy.rows("SET synchronous_commit = local; SET row_security = on")
    warnings = await _incomplete(copy, config, found) + await _refresh_views(copy)
    async with copy.transaction():
        count, unchecked = await sequences.advance(copy, config)
        if unchecked:
            warnings.append(f"only sequence_margin protects these sequences from reuse: {', '.join(unchecked)}")
        names = await roles.set_passwords(copy, config)
        await copy.rows(f"ALTER DATABASE {identifier(config.database)} RESET default_transaction_read_only")
        await copy_state.replace_by_comment(copy, found)
    return PromotionResult(config.database, found.complete_at, sequences=count, roles=names, warnings=warnings)


async def _incomplete(copy: SourceSession, config: SourceConfig, found: SourceCopyState) -> list[str]:
    """Return a warning for each reason why the copy may lack rows or schema changes of the source."""
    tables = await copy_state.tables(copy)
    warnings = [f"table {each.name} may lack changes: {each.pending_text}" for each in tables if each.pending]
    wanted = {each.oid for each in await table_catalog.tables(copy, config) if wants(each, config)}
    warnings += [
        f"table {each.name} lacks changes: it could not be copied"
        for each in tables
        if each.local_oid in wanted and not each.copied
    ]
    if found.source and found.source.interrupted:
        warnings.append(INTERRUPTED)
    if found.restarted and not found.recovered:
        warnings.append(RESTARTED)
    if found.problem or not found.fingerprint:
        warnings.append(f"the last migration is incomplete: {found.statement or found.problem or 'check the schema'}")
    if kept := await copy.value("SELECT count(*) FROM threefold_source.unapplied"):
        warnings.append(f"changes that did not fit the schema are in threefold_source.unapplied: {kept}")
    return warnings


async def _refresh_views(copy: SourceSession) -> list[str]:
    """Fill the materialized views, and return a warning for each one that cannot be filled.

    A view that reads another fails until that one is filled, so the failed ones are repeated while that helps.
    """
    left = dict(
        await copy.rows("SELECT oid::regclass::text, '' FROM pg_class WHERE relkind = 'm' ORDER BY pg_class.oid")
    )
    await copy.rows("SET search_path = DEFAULT")
    while left:
        failed = {name: error for name in left if (error := await copy.attempt(f"REFRESH MATERIALIZED VIEW {name}"))}
        if failed == left:
            break
        left = failed
    await copy.rows("SET search_path = pg_catalog")
    return [f"cannot refresh {name}: {error}" for name, error in left.items()]
