"""Destroys what the keys in a machine's settings allow, through the product's own clients. Run it on a life's machine.

It overwrites some objects where a store lets it, and deletes all others. Then it puts noise under some of the
deleted names.
"""

import asyncio
import os
import sys
from pathlib import Path

from threefold.settings.opened_stores import store_configs
from threefold.settings.sections.sections import load
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ObjectStore, list_keys

_NOISE_BYTES = 3000
_OVERWRITTEN = 20  # objects of each store, spread over all kinds


async def destroy(store: ObjectStore) -> None:
    keys = sorted(await list_keys(store, ""))
    chosen = keys[:: len(keys) // _OVERWRITTEN + 1]
    overwritten = {key for key in chosen[::2] if await store.write(key, os.urandom(_NOISE_BYTES)) is None}
    failure = await store.delete([key for key in keys if key not in overwritten])
    assert failure is None, failure
    for key in chosen[1::2]:
        await store.create(key, os.urandom(_NOISE_BYTES))
    print(f"{store.name}: {len(overwritten)} of {len(keys)} objects are overwritten, and the others deleted")
    await store.close()


async def main(settings: Path) -> None:
    await asyncio.gather(*(destroy(open_store(each)) for each in store_configs(load(settings))))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[2])))
