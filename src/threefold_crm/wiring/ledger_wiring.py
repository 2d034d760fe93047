"""Keeps the CRM's database and the erasure ledger in agreement.

`ledger_of` builds the ledger from the settings: its file, and the stores if the settings give access to them. The
stores are opened anew for each use. Erasures are rare, and so they follow a new key or a replaced store.

A ledger that cannot be read is unknown, and never empty. Yet a CRM must be able to restart while two stores are away.
So only a database that was recovered since it last had the whole ledger needs the stores to start.

A mark in the database says on which timeline it has had the whole ledger. Every recovery begins a new timeline, and so
makes the mark invalid. Each system identifier has its own mark. So a dump or a partial recovery, which has a new
identifier, still shows from which system it comes.

`reach_of` decides where the erasures of a database are recorded, so that a trial on a copy erases no customer of
production. The CRM's own connection is judged, and not only the primary of the settings: a copy is often served with
production's folder and another [crm] dsn. The system identifier and the start of the postmaster identify a server.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from enum import Enum, auto
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.report import log_event
from threefold.protect.components import Components, active_site_reader, open_parts
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.primary.primary_facts import STARTED_SQL
from threefold.protect.production.life import start_of_primary
from threefold.protect.production.primary_judgement import judge_primary, read_postmaster
from threefold.protect.production.standing import ProductionRole
from threefold.protect.reports.leader_beacon import find_leader
from threefold.settings import master_keys
from threefold.settings.opened_stores import store_configs
from threefold.settings.sections.sections import CrmSettings, load, read_tables
from threefold_crm.edge.edge_erasure import erase_from_edge
from threefold_crm.erasing import doubted_erasures, erasure
from threefold_crm.erasing.erasure_ledger import ErasureEntry, ErasureLedger
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.request_context import Connection, Tx
from threefold_crm.sql.crm_database import Database
from threefold_crm.wiring.stored_erasures import StoredErasures

_PREFIX: Final = "erasures-replayed-"
_CURRENT: Final = """
    SELECT %s::text || system_identifier, to_jsonb(left(pg_walfile_name(pg_current_wal_lsn()), 8))
    FROM pg_control_system()
"""
_IS_CURRENT: Final = f"SELECT name FROM edge.settings WHERE (name, value) = ({_CURRENT})"  # noqa: S608
_RENEW: Final = f"""
    INSERT INTO edge.settings (name, value) {_CURRENT}
    ON CONFLICT (name) DO UPDATE SET value = excluded.value, changed_at = now()
"""


_IDENTITY: Final = f"SELECT system_identifier, {STARTED_SQL} AS started FROM pg_control_system()"  # noqa: S608

_STEP_TIMEOUT_S: Final = 25.0  # an erasure has two steps, and its transaction may be idle for 60 s


HOOKS: Final = (erase_from_edge,)
_POLL_INTERVAL_S: Final = 1.0
_FIRST_RETRY_S: Final = 1.0
_MAX_RETRY_S: Final = 60.0
_INTERVAL_S: Final = 3600.0


async def mark_is_current(connection: Connection) -> bool:
    """Decide whether this primary has had the whole ledger since its last recovery or promotion."""
    cursor = await connection.execute(_IS_CURRENT, [_PREFIX])
    return await cursor.fetchone() is not None


async def mark_is_outdated(connection: Connection) -> bool:
    """Decide whether this database has had the stored ledger, but not since its last recovery or promotion."""
    cursor = await connection.execute("SELECT name FROM edge.settings WHERE starts_with(name, %s)", [_PREFIX])
    return await cursor.fetchone() is not None and not await mark_is_current(connection)


async def renew_mark(tx: Tx) -> None:
    """Set the mark in a transaction of its own. Its loss does no harm, so that commit waits for no store."""
    if not await mark_is_current(tx.connection):
        await tx.connection.execute("SET LOCAL synchronous_commit = local")
        await tx.connection.execute(_RENEW, [_PREFIX])


async def comes_from(connection: Connection, system_identifier: int) -> bool:
    """Decide whether this database was once served on a server with that system identifier."""
    name = f"{_PREFIX}{system_identifier}"
    cursor = await connection.execute("SELECT name FROM edge.settings WHERE name = %s", [name])
    return await cursor.fetchone() is not None


class Reach(Enum):
    """How far an erasure is recorded. Each value includes those before it."""

    DATABASE = auto()  # a copy, which may share the ledger's file with production
    FILE = auto()  # a database that the stores do not protect at present
    STORES = auto()  # production


_BY_ROLE: Final = {
    ProductionRole.PRODUCTION: Reach.STORES,
    ProductionRole.CANDIDATE: Reach.FILE,
    ProductionRole.REPLACED: Reach.FILE,
    ProductionRole.COPY: Reach.DATABASE,
}


async def reach_of(connection: Connection, parts: Components) -> Reach:
    """Judge the server of ``connection``. Raises a ThreefoldError if its standing is unknown."""
    (server,) = await (await connection.execute(_IDENTITY)).fetchall()
    leader, is_certain = await find_leader(parts.stores, parts.keyring)
    if not is_certain:
        raise _unknown()
    if leader is None:
        return Reach.FILE
    if server["system_identifier"] != leader.system_identifier:
        is_copy = await comes_from(connection, leader.system_identifier)
        return _reach_of_other_system(parts, is_copy=is_copy)
    if server["started"] == start_of_primary(leader):
        return Reach.STORES
    return await _reach_by_standing(server["started"], parts)


def _reach_of_other_system(parts: Components, *, is_copy: bool) -> Reach:
    """Judge a server whose system identifier is not the log's. ``is_copy``: its data comes from that system."""
    if parts.settings.source is not None:  # the CRM uses the managed database, and the log is that of its replica
        return _BY_ROLE[guard_files(parts.settings).role() or ProductionRole.PRODUCTION]
    return Reach.DATABASE if is_copy else Reach.FILE


async def _reach_by_standing(started: str, parts: Components) -> Reach:
    """Judge a server that the leader's beacon does not show, by asking the primary of the active site."""
    site = await active_site_reader(parts)()
    if site.primary is None or site.under_way:
        raise _unknown()
    postmaster = await read_postmaster(site.primary.dsn)
    if postmaster is None:
        raise _unknown()
    if postmaster.started != started:
        return Reach.DATABASE
    judgement = await judge_primary(site.primary, parts.stores, parts.keyring, parts.clock)
    if judgement.contested and not judgement.standing.needs_person:
        raise _unknown()
    return _BY_ROLE[judgement.standing.role]


def _unknown() -> Unavailable:
    return Unavailable("it is unknown whether this database is production", hint="see `threefold status`")


def has_protection(config: Path) -> bool:
    """Decide whether the settings describe the stores, and not only the CRM."""
    return {"store", "keys", "system"} <= read_tables(config).keys()


def ledger_of(settings: CrmSettings, config: Path, warn: Callable[[str], None]) -> ErasureLedger:
    """Build the ledger for the settings in the file ``config``. Warns if this process lacks the stores' keys."""
    ledger = _with_stores(settings.path(settings.crm.erasures), config, warn)
    ledger.doubted = settings.folder / local_files.LATER_ERASURES
    return ledger


def _with_stores(path: Path, config: Path, warn: Callable[[str], None]) -> ErasureLedger:
    if not has_protection(config):
        return ErasureLedger(path)
    try:
        whole = load(config)
        store_configs(whole)
        if not {master_keys.PASSPHRASE, master_keys.SHARE_FILES} & os.environ.keys():
            master_keys.keyring_from(whole)
    except ThreefoldError as error:
        warn(f"the erasure ledger in the stores is neither read nor written, only {path}: {error.message}")
        return ErasureLedger(path, lacks_keys=True)
    return StoredLedger(path, lambda: open_parts(load(config), two_suffice=True))


class StoredLedger(ErasureLedger):
    """The ledger in the stores, of which the file is a local copy."""

    is_stored = True

    def __init__(self, path: Path, open_stores: Callable[[], AbstractAsyncContextManager[Components]]) -> None:
        super().__init__(path)
        self._open_parts = open_stores

    async def record(self, connection: Connection, entries: Sequence[ErasureEntry]) -> None:
        async with _step("nothing was erased; try again when `threefold status` shows no fault"):
            reach = await self._reach(connection)
        if reach is not Reach.DATABASE:
            await self.append(entries)
        if reach is not Reach.STORES:
            log_event("erasure not written to the stores: they do not protect this database", level="warning")
            return
        hint = "repeat the erasure; otherwise the CRM completes it later"
        async with _step(hint), self._open_parts() as parts:
            await (await StoredErasures.open(parts)).put(entries)

    async def fetch(self) -> None:
        async with self._open_parts() as parts:
            await (await StoredErasures.open(parts)).fetch(self.entries(), self.fetched)

    async def publish(self, connection: Connection, unlisted: Sequence[ErasureEntry]) -> bool:
        if not unlisted and not self.entries():
            return True
        if await self._reach(connection) is not Reach.STORES:
            return False
        async with self._open_parts() as parts:
            await (await StoredErasures.open(parts)).put_missing([*self.entries(), *unlisted])
        self.fetched.extend(unlisted)
        return True

    async def is_copy(self, connection: Connection) -> bool:
        return await self._reach(connection) is Reach.DATABASE

    async def _reach(self, connection: Connection) -> Reach:
        async with self._open_parts() as parts:
            stored = await StoredErasures.open(parts)
            if stored.are_new:
                return Reach.FILE
            stored.require_quorum()
            return await reach_of(connection, parts)


@asynccontextmanager
async def _step(hint: str) -> AsyncIterator[None]:
    """Limit the time of a step of an erasure, and report its failure with this hint."""
    try:
        async with asyncio.timeout(_STEP_TIMEOUT_S):
            yield
    except (ThreefoldError, TimeoutError) as error:
        reason = error.message if isinstance(error, ThreefoldError) else "the stores do not answer"
        raise Unavailable(f"cannot write the erasure ledger: {reason}", hint=hint) from error


async def replay_erasures(database: Database, ledger: ErasureLedger) -> bool:
    """Erase the customers that a recovery has restored. Returns and raises as `read_ledger`."""
    is_complete = await read_ledger(database, ledger)
    await replay_known(database, ledger)
    if is_complete and ledger.is_stored:
        async with database.write(SYSTEM) as tx:
            await renew_mark(tx)
    return is_complete


async def replay_known(database: Database, ledger: ErasureLedger) -> None:
    """Repeat the erasures that this process knows without asking the stores."""
    async with ledger.replaying:
        erased = await erasure.replay(database, ledger, HOOKS)
        if ledger.doubted and ledger.doubted.exists():
            await doubted_erasures.hide(database, ledger.doubted)
    if erased:
        log_event("erasures replayed", people=len(erased))


async def read_ledger(database: Database, ledger: ErasureLedger) -> bool:
    """Fetch the ledger from the stores, and return whether that has succeeded.

    Raises Unavailable instead if a recovery may have restored an erased customer in this database.
    """
    if ledger.lacks_keys and not ledger.path.exists():
        await _refuse_recovered(database, ledger)
    try:
        await ledger.fetch()
    except ThreefoldError as error:
        async with database.read() as connection:
            is_safe = await mark_is_current(connection) or await _holds(connection, _IS_EMPTY)
        if not is_safe:
            raise Unavailable(
                f"cannot read the erasure ledger, so this database may show erased customers: {error.message}",
                hint="try again when two stores answer, or see docs/reference/crm-history.md#the-erasure-ledger",
            ) from error
        log_event("cannot read the erasure ledger in the stores", level="warning", reason=error.message)
        return False
    return True


async def _refuse_recovered(database: Database, ledger: ErasureLedger) -> None:
    """Keep a process that has neither the stores nor the file from using a recovered database."""
    async with database.read() as connection:
        if await mark_is_outdated(connection):
            raise Unavailable(
                "this recovered database may show erased customers, and the CRM lacks the stores' keys",
                hint=f"provide the key that the warning names, or copy the erasure ledger to {ledger.path}; "
                "if nobody was ever erased, create that file empty",
            )


async def refuse_restored_customers(database: Database, ledger: ErasureLedger) -> None:
    """Keep a process that writes nothing from showing erased customers. Raises Refused, and as `read_ledger`."""
    await read_ledger(database, ledger)
    erased = ledger.read()
    async with database.read() as connection:
        if erased and await _holds(connection, _HAS_RESTORED, erased):
            raise Refused(
                "this database has customers who were erased later",
                hint="start `threefold crm serve` once without --read-only, which erases them again",
            )


async def keep_in_agreement(database: Database, ledger: ErasureLedger, clock: Clock) -> None:
    """Loop: compare the database, the file and the stores, for each new primary and every hour."""
    retry_s = _FIRST_RETRY_S
    while True:
        writer = _writer_of(database)
        if writer is None or await _reconcile(database, ledger):
            due = clock.monotonic() + _INTERVAL_S
            retry_s = _FIRST_RETRY_S
        else:
            due = clock.monotonic() + retry_s
            retry_s = min(2 * retry_s, _MAX_RETRY_S)
        while clock.monotonic() < due and _writer_of(database) == writer:
            await clock.sleep(_POLL_INTERVAL_S)


async def _reconcile(database: Database, ledger: ErasureLedger) -> bool:
    """Give the database, the stores and the file the erasures that each lacks. Returns whether that is done."""
    try:
        if not await replay_erasures(database, ledger):
            return False
        async with database.read() as connection:
            is_published = await ledger.publish(connection, await _unlisted(connection, ledger))
    except ThreefoldError as error:
        log_event("cannot update the erasure ledger", level="warning", reason=error.message, hint=error.hint)
        return False
    await ledger.save_fetched()
    return is_published


async def _unlisted(connection: Connection, ledger: ErasureLedger) -> list[ErasureEntry]:
    """Return the erasures that only the database has: their file is lost, or the database was a copy at the time."""
    rows = await (await connection.execute(_UNLISTED, [ledger.read()])).fetchall()
    if not rows:
        return []
    # An erased e-mail need not name its contact, so the first entry gets all fingerprints that the ledger lacks.
    mails = await (await connection.execute(_ERASED_MAIL)).fetchall()
    messages = frozenset(bytes(mail["fingerprint"]) for mail in mails) - ledger.messages()
    first, *others = [(row["contact_id"], row["at"].isoformat()) for row in rows]
    return [ErasureEntry(*first, messages), *(ErasureEntry(*other) for other in others)]


async def _holds(connection: Connection, query: str, *values: object) -> bool:
    cursor = await connection.execute(query.encode(), values)
    return await cursor.fetchone() is not None


def _writer_of(database: Database) -> tuple[str, int] | None:
    writer = database.watch.found.writer if database.watch.found else None
    return (writer.address, writer.timeline) if writer else None


_IS_EMPTY: Final = "SELECT 1 WHERE NOT EXISTS (SELECT FROM crm.contacts)"
_HAS_RESTORED: Final = "SELECT id FROM crm.contacts WHERE id = ANY(%s) EXCEPT SELECT contact_id FROM crm.erasures"
_UNLISTED: Final = "SELECT contact_id, at FROM crm.erasures WHERE contact_id <> ALL(%s) ORDER BY at, contact_id"
_ERASED_MAIL: Final = "SELECT fingerprint FROM crm.incoming_mail WHERE outcome = 'erased'"
