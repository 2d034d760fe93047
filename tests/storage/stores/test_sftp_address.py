"""The url and the host key of an SFTP store."""

from __future__ import annotations

from urllib.parse import quote

import asyncssh
import pytest

from threefold.kernel.errors import BadInput
from threefold.storage.stores.address import ServerAddress, StoreConfig, server_address, shares_objects
from threefold.storage.stores.sftp.host_keys import fingerprints_of, host_keys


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


@pytest.mark.parametrize("kind", ["ssh-ed25519", "ecdsa-sha2-nistp256", "ecdsa-sha2-nistp384", "ssh-rsa"])
def test_all_notations_of_a_host_key_are_the_same_key(kind: str) -> None:
    key, other = asyncssh.generate_private_key(kind), asyncssh.generate_private_key("ssh-ed25519").get_fingerprint()
    fingerprint, public = key.get_fingerprint(), key.export_public_key().decode().strip()
    notations = [fingerprint, f"{kind} {fingerprint}", f"{fingerprint}=", f"256 {fingerprint} root@nas (ED25519)"]
    notations += [public, public.rstrip("="), f"{public} root@nas", f"{fingerprint}, {public}"]
    notations += [f"{hosts} {public}" for hosts in ("nas", "nas,[10.0.0.2]:23", "|1|c2FsdA==|aGFzaA==")]
    for each in (*notations, *map(quote, notations)):
        assert fingerprints_of(each) == fingerprint
        assert host_keys("S1", each)[0] == host_keys("S1", fingerprint)[0]
        assert fingerprints_of(f"{other},{each}") == fingerprints_of(f"{fingerprint},{other}") != fingerprint
    for invalid in (f"@revoked nas {public}", f"{fingerprint} {other}"):
        with pytest.raises(BadInput):
            host_keys("S1", invalid)
