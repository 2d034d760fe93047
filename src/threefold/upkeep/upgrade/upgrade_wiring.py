"""Collects the `Situation` for `threefold upgrade` from the components of a process."""

from __future__ import annotations

import asyncio
import os
from typing import Final

from threefold.features.managed_database.source_wiring import copy_condition
from threefold.kernel.errors import ThreefoldError
from threefold.postgres.server.control import system_identifier_of
from threefold.settings.components import Components, active_site_reader, journal_of, primary_of
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.upgrade_notice import read_notice
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.upgrade.observe import alarmed_agents, running_cluster, stored_cluster
from threefold.upkeep.upgrade.situation import Situation

_COPY_TIMEOUT_S: Final = 5.0


async def situation_of(parts: Components, *, detailed: bool = False) -> Situation:
    """Observe the primary, the stores and the processes for the decisions of an upgrade.

    ``detailed`` adds the facts that no rule needs, which take some seconds. Raises NotFound if the stores have no log,
    and Unavailable if too few of them answer.
    """
    settings, stores, keyring, clock = parts.settings, parts.stores, parts.keyring, parts.clock
    active, switches = await asyncio.gather(active_site_reader(parts)(), journal_of(parts).read())
    primary, error = None, ""
    try:
        sync = settings.system.durability == "sync"
        primary = await running_cluster(active.primary or primary_of(settings), clock, sync=sync)
    except ThreefoldError as failure:
        error = failure.message
    processes, notice, stored, alarmed = await asyncio.gather(
        parts.registry.processes(watch=detailed),
        read_notice(stores, keyring),
        stored_cluster(Vault(stores, keyring, clock), primary),
        alarmed_agents((site.name for site in settings.sites()), stores, keyring, clock),
    )
    folder = next((site.data_dir for site in settings.sites() if site.name == active.site), None)
    # Both sites may use the same path. A standby's folder shows that this host is not the active site.
    local = folder is not None and not os.access(folder / "standby.signal", os.F_OK)
    return Situation(
        processes,
        notice,
        stored,
        primary,
        error,
        switching=switches.newest is not None and not switches.newest.concluded,
        alarmed_agents=alarmed,
        folder_system=system_identifier_of(folder) if folder and local else None,
        has_source=settings.source is not None,
        copy_ended=detailed and primary is not None and await _copy_ended(settings, active.site),
    )


async def _copy_ended(settings: Settings, site: str) -> bool:
    if settings.source is None:
        return False
    dsn = next((each.dsn for each in settings.sites() if each.name == site), None)
    state = (await copy_condition(settings, dsn, _COPY_TIMEOUT_S)).facts.state
    return state is not None and state.recovered and not state.promoted
