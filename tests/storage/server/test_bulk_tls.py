"""Large creates over our own connections, with TLS to the real server process."""

from __future__ import annotations

import os

import pytest
from bench.tls import make_certificate

from tests.support.storage.server_process import BUCKET, KEY, SECRET
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import CreateResult, Unknown


@pytest.mark.parametrize("trusted", [True, False])
async def test_a_large_create_needs_a_trusted_certificate(launch, tmp_path, trusted):
    tls, body = make_certificate(tmp_path / "tls"), os.urandom(16 * 2**20)
    config = StoreConfig(
        name="S1",
        url=f"s3://{BUCKET}/S1",
        endpoint=launch(tls_cert=str(tls.certificate), tls_key=str(tls.key)).endpoint,
        access_key_id=KEY,
        secret_access_key=SECRET,
        ca_file=tls.authority if trusted else None,
    )
    store = open_store(config)
    try:
        results = [await store.create(key, body) for key in ("packs/a", "packs/a", "packs/b")]
        if trusted:
            assert results == [CreateResult.CREATED, CreateResult.EXISTS, CreateResult.CREATED]
            assert await store.read("packs/b") == body
        else:
            assert all(isinstance(result, Unknown) and "certificate" in result.reason for result in results), results
    finally:
        await store.close()
