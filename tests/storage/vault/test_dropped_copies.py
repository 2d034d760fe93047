"""A copy that is given up frees its pack at once. Otherwise a slow store would fill the memory."""

from __future__ import annotations

import gc
import socket
import sys

from tests.support.storage.stored_data import CLOCK
from tests.support.waiting import until
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import CreateResult
from threefold.storage.vault.uploads import Uploads


class _Sink:
    """A store that confirms objects without keeping them."""

    def __init__(self, name: str) -> None:
        self.name = name

    async def create(self, _key: str, _body: bytes) -> CreateResult:
        return CreateResult.CREATED


async def test_the_pack_for_a_silent_store_is_freed_without_a_garbage_collection() -> None:
    pack = bytes(2 * 2**20)
    references = sys.getrefcount(pack)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        store = open_store(
            StoreConfig("S3", "s3://bucket", endpoint=endpoint, access_key_id="a", secret_access_key="b")
        )
        gc.disable()
        try:
            async with Uploads({"S1": _Sink("S1"), "S2": _Sink("S2"), "S3": store}, CLOCK) as uploads:
                await uploads.put("packs/1", pack)
                await uploads.finish(grace_seconds=0.2)
            assert uploads.missing == {"S3": ["packs/1"]}
            await until(lambda: sys.getrefcount(pack) == references, "release of the pack")
        finally:
            gc.enable()
            await store.close()
