"""Recognises a system with only one usable store, which no wait can protect again. It changes nothing."""

from __future__ import annotations

import shlex
from contextlib import suppress
from typing import Final

from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.settings.no_credentials import how_to_give, lacks_credentials
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.driver import Driver
from threefold.storage.quorum.store_status import NEW_LOG_PAGE, read_store_statuses
from threefold.storage.stores.store import Page
from threefold.storage.stores.time_limits import line_timeout

_TIMEOUT_S: Final = 10.0
_IF_EMPTY: Final = "check each url and prefix; after an attack, run `threefold store unhide`"
_RECOVER: Final = "recover from the remaining store, and then begin a new log: {page}"
_NEW_LOG: Final = """\
begin a new log, because one store cannot fill the others:
  threefold down {folder} --release --drop-slot --drop-role
  threefold init NEW_DIR --database DSN --store URL --store URL --store URL
  threefold up NEW_DIR --admin SUPERUSER
Give each URL a new prefix. See {page}"""


async def lone_store_refusal(settings: Settings, *, may_release: bool) -> Refused | None:
    """The error if all stores but one lack their credentials or the log. None also if that is unknown.

    ``may_release``: False if [system] dsn may name the primary of a living site, which `down` would leave unprotected.
    """
    keyless = [store for store in settings.store if lacks_credentials(settings, store)]
    usable = [store.name for store in settings.store if store not in keyless]
    empty = await _empty_beside_one(settings, usable) if len(usable) >= QUORUM else ()
    if len(usable) - len(empty) >= QUORUM:
        return None
    reasons = [f"{name} is empty" for name in empty] + [f"{store.name} has no credentials" for store in keyless]
    hint = (_NEW_LOG if may_release else _RECOVER).format(folder=shlex.quote(str(settings.folder)), page=NEW_LOG_PAGE)
    first = [_IF_EMPTY] * bool(empty) + [f"give its key: {how_to_give(settings, store)}" for store in keyless]
    steps = "".join(f"  {each}\n" for each in first)
    return Refused(
        f"protection needs two stores with the log, but {' and '.join(reasons)}",
        hint=f"a second store may still have the log:\n{steps}Only if both are permanently lost, {hint}",
    )


async def _empty_beside_one(settings: Settings, names: list[str]) -> tuple[str, ...]:
    """The empty stores, if exactly one has a log in use. A log whose creation was interrupted has no epoch."""
    with suppress(ThreefoldError, TimeoutError):
        async with line_timeout(_TIMEOUT_S), open_stores(settings) as (stores, _, clock):
            statuses = await Driver(stores, clock).run(read_store_statuses(tuple(names)))
            if len(statuses.members) == 1 and not statuses.silent:
                epochs = await stores[next(iter(statuses.members))].list(object_keys.EPOCHS, limit=1)
                return statuses.uninitialised if isinstance(epochs, Page) and epochs.objects else ()
    return ()
