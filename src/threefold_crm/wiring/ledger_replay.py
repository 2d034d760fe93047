"""Keeps the CRM's database and the erasure ledger in agreement.

A ledger that cannot be read is unknown, and never empty. Yet a CRM must be able to restart while two stores are away.
So only a database that was recovered since it last had the whole ledger (ledger_mark.py) needs the stores to start.
"""

from __future__ import annotations

from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused, ThreefoldError, Unavailable
from threefold.kernel.report import log_event
from threefold_crm.edge.erasure import erase_from_edge
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import Entry, ErasureLedger
from threefold_crm.model.actor import SYSTEM
from threefold_crm.request_context import Connection
from threefold_crm.sql.database import Database
from threefold_crm.wiring import ledger_mark

HOOKS: Final = (erase_from_edge,)
_POLL_INTERVAL_S: Final = 1.0
_FIRST_RETRY_S: Final = 1.0
_MAX_RETRY_S: Final = 60.0
_INTERVAL_S: Final = 3600.0


async def replay_erasures(database: Database, ledger: ErasureLedger) -> bool:
    """Erase the customers that a recovery has restored. Returns and raises as `read_ledger`."""
    is_complete = await read_ledger(database, ledger)
    await replay_known(database, ledger)
    if is_complete and ledger.is_stored:
        async with database.write(SYSTEM) as tx:
            await ledger_mark.renew(tx)
    return is_complete


async def replay_known(database: Database, ledger: ErasureLedger) -> None:
    """Repeat the erasures that this process knows without asking the stores."""
    async with ledger.replaying:
        erased = await erasure.replay(database, ledger, HOOKS)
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
            is_safe = await ledger_mark.is_current(connection) or await _holds(connection, _IS_EMPTY)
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
        if await ledger_mark.is_outdated(connection):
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


async def _unlisted(connection: Connection, ledger: ErasureLedger) -> list[Entry]:
    """Return the erasures that only the database has: their file is lost, or the database was a copy at the time."""
    rows = await (await connection.execute(_UNLISTED, [ledger.read()])).fetchall()
    if not rows:
        return []
    # An erased e-mail need not name its contact, so the first entry gets all fingerprints that the ledger lacks.
    mails = await (await connection.execute(_ERASED_MAIL)).fetchall()
    messages = frozenset(bytes(mail["fingerprint"]) for mail in mails) - ledger.messages()
    first, *others = [(row["contact_id"], row["at"].isoformat()) for row in rows]
    return [Entry(*first, messages), *(Entry(*other) for other in others)]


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
