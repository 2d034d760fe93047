"""The url and the host key of an SFTP store."""

from __future__ import annotations

import pytest

from threefold.kernel.errors import BadInput
from threefold.storage.stores.address import ServerAddress, StoreConfig, server_address, shares_objects
from threefold.storage.stores.sftp.host_keys import host_keys


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("sftp://ann@NAS.example/volume1//dr/", ServerAddress("ann", "nas.example", 22, "/volume1/dr")),
        ("sftp://ann%40firm@[::1]:23/~/my%20dr", ServerAddress("ann@firm", "::1", 23, "my dr")),
        ("sftp://ann@nas/~", ServerAddress("ann", "nas", 22, ".")),
        ("sftp://ann@nas", ServerAddress("ann", "nas", 22, "/")),
    ],
)
def test_a_url_is_parsed(url: str, address: ServerAddress) -> None:
    assert server_address("S1", url) == address


@pytest.mark.parametrize("rest", ["nas/dr", "a:hidden@nas/dr", "a@nas:dr", "a@nas:0/dr", "a@nas/../dr", "a@nas/%00"])
def test_an_invalid_url_is_refused_and_not_repeated(rest: str) -> None:
    with pytest.raises(BadInput, match="the url of store S1") as refusal:
        server_address("S1", f"sftp://{rest}")
    assert "hidden" not in refusal.value.message


@pytest.mark.parametrize("setting", ["", "yes", "SHA256:short", "MD5:12:34", f"SHA256:{'a' * 43},"])
def test_an_invalid_host_key_is_refused(setting: str) -> None:
    with pytest.raises(BadInput, match="host_key of store S1"):
        host_keys("S1", setting)


@pytest.mark.parametrize(("other", "shared"), [("a@NAS:22/dr/old", True), ("a@nas/dr2", False), ("a@box/dr", False)])
def test_a_folder_in_another_store_is_noticed(other: str, shared: bool) -> None:
    assert shares_objects(StoreConfig("S1", "sftp://a@nas/dr"), StoreConfig("S2", f"sftp://{other}")) is shared
