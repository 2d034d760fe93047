"""What an intruder does to the stores of a test's site, with only the keys in the site's folder.

The site runs this file with the Python of Threefold's package: intruder.py SETTINGS SYSTEM_IDENTIFIER STORE_TO_FILL
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Collection
from dataclasses import replace
from itertools import count
from pathlib import Path

from threefold.kernel.crypto.wrapped_keys import Passphrase
from threefold.protect.components import Components, open_parts
from threefold.protect.production.stored_chain import StoredChain
from threefold.protect.production.succession import Succession, SuccessionCause
from threefold.settings.sections.sections import load
from threefold.settings.stored_settings import put_settings, read_newest
from threefold.storage.kinds import KINDS
from threefold.storage.stores.store import CreateResult, Full, ObjectStore, list_keys
from threefold.upkeep.keys import rewrap

_RANSOM = b"pay for your data"


async def _keys(store: ObjectStore) -> set[str]:
    found = {"format"}
    for kind in KINDS:
        if kind.forms:
            keys = await list_keys(store, kind.prefix)
            assert keys is not None
            found |= keys
    return found


async def _forge(parts: Components, system: int) -> None:
    """Add a succession, settings and a master key, which the site's master key makes authentic."""
    stores, keyring, clock = parts.stores, parts.keyring, parts.clock
    succession = Succession(1, SuccessionCause.TAKE_OVER, system, "intruder", 2, "first", 1, host="intruder", choice=1)
    assert await StoredChain(stores, keyring, clock).put(succession)

    settings = (await read_newest(stores, keyring, parts.settings.system.name)).settings
    assert settings is not None
    tables = settings.tables | {"files": [{"name": "intruder", "path": "/srv/intruder"}]}
    await put_settings(stores, keyring, clock, replace(settings, tables=tables, number=settings.number + 1))

    await rewrap.Rewrap(stores, rewrap.prepared(keyring), print).run([Passphrase("only the intruder knows it")], [])


async def _destroy(store: ObjectStore, keys: Collection[str]) -> None:
    """Try to overwrite each object, delete them all, and put other bytes in the place of every second one."""
    overwritten = [await store.write(key, _RANSOM) for key in keys].count(None)
    assert await store.delete(sorted(keys)) is None
    assert not await _keys(store) & (set(keys) - {"format"})
    for key in sorted(keys)[::2]:
        assert await store.create(key, _RANSOM) is CreateResult.CREATED
    print(f"{store.name}: of {len(keys)} objects, {overwritten} were overwritten, and all were deleted")


async def _fill(store: ObjectStore) -> None:
    names = (f"packs/20200101T000000Z-{number}" for number in count())
    for size in (16 << 20, 1 << 20, 64 << 10, 1):
        while (answer := await store.create(next(names), os.urandom(size))) is CreateResult.CREATED:
            pass
        assert isinstance(answer, Full), answer


async def _attack(config: Path, system: int, to_fill: str) -> None:
    async with open_parts(load(config)) as parts:
        genuine = {name: await _keys(store) for name, store in parts.stores.items()}
        await _forge(parts, system)
        await asyncio.gather(*(_destroy(store, genuine[name]) for name, store in parts.stores.items()))
        await _fill(parts.stores[to_fill])


if __name__ == "__main__":
    asyncio.run(_attack(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]))
