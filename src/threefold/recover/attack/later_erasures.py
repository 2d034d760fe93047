"""Saves the CRM's erasures that have reached the stores after the time as of which a recovery reads them.

An attacker may have forged them, so they do not enter the ledger. The CRM hides those people until an administrator
decides. An attacker may also have deleted them, so the stores are read as they were just after each arrival.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.errors import ThreefoldError
from threefold.protect.components import Components
from threefold.recover.attack.attack_evidence import search_for_traces
from threefold.recover.attack.attack_traces import Sign
from threefold.settings.opened_stores import open_stores, store_configs
from threefold.storage.quorum.documents import StoredDocuments

_ARRIVAL: Final = timedelta(seconds=1)  # a bucket's times are whole seconds


async def save_later_erasures(parts: Components, as_of: datetime) -> int:
    """Write the ledger's entries into the system's folder. Returns how many could not be read. Raises OSError."""
    search = await search_for_traces(store_configs(parts.settings))
    arrivals = [trace.at for trace in search.additions if trace.sign is Sign.ERASURE_ADDED]
    bodies: dict[str, bytes] = {}
    for at in sorted({max(at, as_of) for at in arrivals}, reverse=True):
        if len(bodies) < len(arrivals):
            with suppress(ThreefoldError):
                await _read(parts, min(at + _ARRIVAL, parts.clock.now()), search.failed, bodies)
    if bodies:
        replace_file(parts.settings.folder / local_files.LATER_ERASURES, b"\n".join(bodies.values()), mode=READABLE)
    return max(len(arrivals) - len(bodies), 0)


async def _read(parts: Components, at: datetime, failed: Collection[str], bodies: dict[str, bytes]) -> None:
    """Add the entries that the stores had at this time to ``bodies``. One copy of each is enough."""
    system = parts.settings.system.model_copy(update={"as_of": at})
    async with open_stores(parts.settings.model_copy(update={"system": system})) as (stores, _, clock):
        answering = {name: stores[name] for name in parts.stores if name not in failed}
        documents = StoredDocuments(answering, parts.keyring, clock, "erasures")
        for name in set(await documents.names(at_least=1)) - bodies.keys():
            with suppress(ThreefoldError):
                if body := await documents.read(name):
                    bodies[name] = body
