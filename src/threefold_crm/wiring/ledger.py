"""Builds the erasure ledger from the settings: its file, and the stores if the settings give access to them.

The stores are opened anew for each use. Erasures are rare, and so they follow a new key or a replaced store.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Final

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.report import log_event
from threefold.settings import master_keys
from threefold.settings.components import Components, open_parts, store_configs
from threefold.settings.sections.sections import CrmSettings, load, read_tables
from threefold_crm.erasing.erasure_ledger import Entry, ErasureLedger
from threefold_crm.request_context import Connection
from threefold_crm.wiring.ledger_reach import Reach, reach_of
from threefold_crm.wiring.stored_erasures import StoredErasures

_STEP_TIMEOUT_S: Final = 25.0  # an erasure has two steps, and its transaction may be idle for 60 s


def has_protection(config: Path) -> bool:
    """Decide whether the settings describe the stores, and not only the CRM."""
    return {"store", "keys", "system"} <= read_tables(config).keys()


def ledger_of(settings: CrmSettings, config: Path, warn: Callable[[str], None]) -> ErasureLedger:
    """Build the ledger for the settings in the file ``config``. Warns if this process lacks the stores' keys."""
    path = settings.path(settings.crm.erasures)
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

    async def record(self, connection: Connection, entries: Sequence[Entry]) -> None:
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

    async def publish(self, connection: Connection, unlisted: Sequence[Entry]) -> bool:
        if not unlisted and not self.entries():
            return True
        if await self._reach(connection) is not Reach.STORES:
            return False
        async with self._open_parts() as parts:
            await (await StoredErasures.open(parts)).put_missing([*self.entries(), *unlisted])
        self.fetched.extend(unlisted)
        return True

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
