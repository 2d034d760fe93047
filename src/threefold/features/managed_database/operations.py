"""`threefold source compare` and `remove`: compares all tables on request, and ends the replication."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Final

from threefold.features.managed_database import copy_state, table_catalog
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.copy_databases import CopyDatabases
from threefold.features.managed_database.publication import Publication, wants
from threefold.features.managed_database.rows.compare import TableComparison
from threefold.features.managed_database.rows.table_check import TableCheck
from threefold.features.managed_database.source_session import on_copy, on_source
from threefold.features.managed_database.subscription import drop_slot, refuse_if_synchronous, slot_status, slots_of
from threefold.kernel.clock import Clock
from threefold.kernel.errors import NotFound, Unavailable
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.sql_text import identifier
from threefold.kernel.report import discard_event

_ATTEMPTS: Final = 3
_RELEASE_POLLS: Final = 20


async def compare_all(
    config: SourceConfig, clock: Clock, progress: Progress
) -> tuple[list[TableComparison], list[str]]:
    """Compare the row counts and checksums of all copied tables with the source, and record the results in the copy.

    Returns the results, and the names of the source's tables that could not be compared. Raises NotFound if no complete
    copy follows the source.
    """
    async with on_copy(config) as control:
        found = await CopyDatabases(control, config, clock).state(config.database)
    if found is None or found.promoted or found.recovered:
        raise NotFound("no complete copy follows the source", hint="see `threefold source status`")
    async with on_source(config) as source, on_copy(config, config.database) as copy:
        names = [each.name for each in await table_catalog.tables(source, config) if wants(each, config)]
        check = TableCheck(source, copy, config, found.slot, clock, discard_event, progress)
        progress.step("compare", "comparing row counts and checksums", total=len(names), unit="tables")
        results: dict[str, TableComparison] = {}
        for _ in range(_ATTEMPTS):
            while batch := await check.compare([e for e in await copy_state.tables(copy) if _is_left(e, results)]):
                results |= {each.table: each for each in batch}
                progress.advance(len(batch))
    return list(results.values()), [name for name in names if name not in results]


def _is_left(table: copy_state.TrackedTable, results: dict[str, TableComparison]) -> bool:
    """Return whether a table still has to be compared: it is copied and loaded, and has no result yet."""
    return table.copied and table.pending != copy_state.NOT_LOADED and table.name not in results


async def remove(config: SourceConfig, clock: Clock, *, dry_run: bool) -> list[str]:
    """End the replication: drop the subscription, the slots and the publication. The copy's data stays.

    Returns the slots and the publication that the source had; with ``dry_run``, nothing is dropped. It also works when
    the copy's server is lost. Raises Refused while the source's commits wait for the copy.
    """
    async with on_source(config) as source, AsyncExitStack() as stack:
        slots = await slots_of(source, config)
        removed = [f"slot {each}" for each in slots]
        if await Publication(source, config).exists():
            removed.append(f"publication {config.publication}")
        await refuse_if_synchronous(source, config)
        if dry_run:
            return removed
        try:
            databases = CopyDatabases(await stack.enter_async_context(on_copy(config)), config, clock)
        except Unavailable:
            pass  # the slot of a lost copy would fill the source's disk; PostgreSQL keeps a slot that is in use
        else:
            await databases.lock()
            for name in (config.new_database, config.database):
                await databases.disconnect(name)
        for slot in slots:
            for _ in range(_RELEASE_POLLS):
                if (status := await slot_status(source, slot)) and status.active_pid:
                    await clock.sleep(0.25)
            await drop_slot(source, slot)
        await source.rows(f"DROP PUBLICATION IF EXISTS {identifier(config.publication)}")
    return removed
