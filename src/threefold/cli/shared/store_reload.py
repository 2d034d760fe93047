"""Lets a running process follow the tables [[store]] of its settings file, so that a replacement needs no restart.

Commits may wait for such a process. So it changes to a store's new login only after that has worked, and it keeps its
stores if the new tables do not fit the log's membership. The DRaaS server begins a replacement only on request
(settings/replacement_mark.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from threefold.cli.shared.settings_reload import SettingsReload
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import log_event
from threefold.protect.components import Components, read_membership
from threefold.settings.in_use import comparable
from threefold.settings.no_credentials import lacks_credentials
from threefold.settings.opened_stores import (
    config_of,
    config_without_login,
    named_stores,
    open_configured,
    store_configs,
)
from threefold.settings.replacement_mark import is_requested, mark_file
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.store_section import Store
from threefold.storage.stores.address import location_of
from threefold.storage.stores.new_keys import try_client


class StoreReload:
    """Follows the stores and the master keys for a process that reads its other settings only at its start."""

    def __init__(self, config: Path, settings: Settings) -> None:
        self._reload = SettingsReload(config, lambda _: None, SystemClock(), log_event, mark=mark_file(settings))

    async def run(self, work: Coroutine[Any, Any, None], parts: Components) -> Settings | None:
        """Run ``work`` until it ends. If the stores or the keys change first, cancel it, and return the settings."""
        working = asyncio.create_task(work)
        adopt = partial(_with_stores_of, parts)
        changed = asyncio.create_task(self._reload.wait(parts.settings, lambda: True, adopt, keys=parts.keyring))
        try:
            await asyncio.wait({working, changed}, return_when=asyncio.FIRST_COMPLETED)
            if changed.done() and not (working.done() and working.exception() is None):
                return changed.result()
            await working
            return None
        finally:
            await cancel_and_wait(changed, working)


async def _with_stores_of(parts: Components, file: Settings) -> Settings:
    """Return the settings in use with the stores of the ``file``. Raises BadInput, Refused, Unavailable."""
    used = parts.settings
    if file.system.name != used.system.name or [*map(comparable, file.store)] == [*map(comparable, used.store)]:
        return used
    new = used.model_copy(update={"store": file.store, "locks": file.locks})  # they are validated together
    announced = await read_membership(parts.all_stores, parts.keyring, parts.clock)
    now = announced if announced.generation > parts.membership.generation else parts.membership
    named = named_stores(new)
    is_begun = named.joining in {"", named_stores(used).joining, now.joining, *now.stores}
    if not (is_begun or is_requested(new, named.joining)):
        return used
    named.voters(now)
    named.following(now)
    tables = {each.name: each for each in new.store}
    for store in used.store:
        votes = store.name in (now.stores or parts.stores) and store.name != named.leaving
        # Such a change costs a copy of everything, and the edit may be unfinished.
        if votes and (store.name not in tables or _has_moved(store, tables[store.name])):
            raise Refused(
                f"{store.name} is missing in the settings, or has another address",
                hint=f"restart Threefold if that is intended; otherwise: threefold store replace {store.name} URL",
            )
    return await with_tested_logins(parts, new)


async def with_tested_logins(parts: Components, new: Settings) -> Settings:
    """Return ``new`` once each voting store that it reaches in another way has passed a test.

    A store that is being replaced may be dead, and is not tested. Raises BadInput, Refused, Unavailable.
    """
    for config in store_configs(new):
        await open_configured(new, config).close()
    used = {each.name: each for each in parts.settings.store if each.name in parts.stores}
    for store in new.store:
        before = used.get(store.name)
        if before is None or store.name == named_stores(new).leaving or _login(before) == _login(store):
            continue
        if not lacks_credentials(new, store):
            await _test_login(parts, new, store)
    return new


async def _test_login(parts: Components, new: Settings, store: Store) -> None:
    client = open_configured(new, config_of(new, store))
    try:
        await try_client(parts.stores[store.name], client, parts.clock)
    finally:
        await client.close()


def tables_in_use(settings: Settings, names: Iterable[str]) -> dict[str, Store]:
    """Describe the stores with these ``names`` without what has no effect on a process that only writes to them."""
    return {each.name: comparable(each, "replaces", "at_site") for each in settings.store if each.name in names}


def _login(store: Store) -> Store:
    return comparable(store, "replaces", "at_site", "provider", "lock", "folder")


def _has_moved(before: Store, now: Store) -> bool:
    return location_of(config_without_login(before)) != location_of(config_without_login(now))
