"""Gives the only store that answers the changes of the agent's sets (protect/guard/single_store.py).

A second keeper for each set does that, and confirms nothing. It needs the guard's folder on this machine: without two
stores, only the guard's own period shows that this folder is production's, and not a clone's.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Final

from threefold.kernel.errors import Unavailable
from threefold.kernel.process.tasks import first_to_end
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.components import Components, primary_of
from threefold.protect.files.reporting.set_observations import SetObservations
from threefold.protect.files.restoring.hold import hold_file_of
from threefold.protect.files.storing.keeper import Keeper
from threefold.protect.files.storing.primary_link import measure_ahead
from threefold.protect.files.watching.observer import ObservedPrimary, ProtectedSet
from threefold.protect.guard.folder import Period
from threefold.protect.guard.guard_session import GuardSession
from threefold.protect.guard.guard_wiring import guard_files, knowledge_in_folder
from threefold.protect.guard.single_store import SESSION, require_primary_of, while_single
from threefold.storage.files.single_files import SingleStores
from threefold.storage.stores.store import ObjectStore

_POLL_S: Final = 0.25


async def copy_files_while_single(parts: Components, site: str | None, sets: Callable[[], list[ProtectedSet]]) -> None:
    """Store the ``sets`` as single copies whenever that is needed. Runs until cancelled.

    ``site`` is the site that has to be active, or None if the files stay at a fail-over.
    """

    def periods() -> Sequence[Period]:
        found = guard_files(parts.settings).periods()
        if found and site is not None and knowledge_in_folder(parts.settings).site not in {"", site}:
            return ()
        return found

    await while_single(periods, parts.stores, parts.clock, partial(_copy, parts, sets))


async def _copy(parts: Components, sets: Callable[[], list[ProtectedSet]], period: str, store: ObjectStore) -> None:
    """Run a keeper of single copies for each set, and tell them the primary's position. Raises ThreefoldError."""
    known = knowledge_in_folder(parts.settings)
    address = primary_of(parts.settings, known.dsn)
    async with await ReplicationLink.connect(address.dsn, application_name=SESSION, clock=parts.clock) as link:
        server = await link.identify()
        require_primary_of(period, server.system_id, server.timeline)
        ahead_us = await measure_ahead(link, parts.clock)
    primary = ObservedPrimary(parts.clock, known.part, server.timeline, (), server.flushed, ahead_us)
    keepers = []
    for protected in sets():
        if await asyncio.to_thread(os.path.lexists, hold_file_of(parts.settings, protected.name)):
            raise Unavailable(f"the folder of {protected.name} may lack the recovered files")
        stores = SingleStores(store, parts.keyring, parts.clock, protected.name, period)
        observations = SetObservations(protected.location)
        keepers.append(Keeper(replace(protected, stores=stores), primary, observations, on_confirmed=lambda: None))

    async def follow_primary() -> None:
        async with aclosing(await GuardSession.open(address.dsn, address.slot, SESSION)) as session:
            while True:
                primary.position = (await session.read()).wal_end
                await parts.clock.sleep(_POLL_S)

    await first_to_end(follow_primary(), *(keeper.run() for keeper in keepers))
