"""Systems share a client only if everything but the store's name and prefix is equal."""

from dataclasses import replace

import pytest

from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.clients import open_clients, shared_clients

CRM = StoreConfig("S1", "s3://bucket/crm", "http://127.0.0.1:1", "key", "secret")


def clients(**changes):
    config = replace(CRM, **changes)
    return open_clients(config, location_of(config))


def test_prefixes_share_a_client_and_the_direct_connections():
    with shared_clients():
        crm, shop = clients(), clients(name="first", url="s3://bucket/shop")
    assert crm.client is shop.client
    assert crm.direct.pool is shop.direct.pool
    assert clients().direct.pool is not crm.direct.pool
    assert clients().client is not crm.client


@pytest.mark.parametrize(
    "change",
    [{"url": "s3://other/crm"}, {"endpoint": "http://127.0.0.1:2"}, {"secret_access_key": "new"}, {"region": "eu"}],
)
def test_other_settings_get_their_own_client(change):
    with shared_clients():
        assert clients().client is not clients(**change).client
        assert (clients().direct.pool is clients(**change).direct.pool) == change.keys().isdisjoint({"endpoint", "url"})
