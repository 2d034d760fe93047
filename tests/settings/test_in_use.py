"""Running processes of an earlier release publish digests of their settings, which this release compares."""

from __future__ import annotations

import hmac
from pathlib import Path

from tests.support.sites.settings_text import load_good, store_sections
from threefold.kernel.crypto.keys import Keyring
from threefold.settings.in_use import FOLDER, changed_parts, fingerprints

# Computed by commit e87582db5, before the classes of the sections were renamed.
_EARLIER = {
    "[recovery]": "20600196df6e",
    "[failover]": "90c622cf6f4a",
    "[snapshot]": "608bc208f849",
    "[locks]": "ffa238c2c81b",
    "[alerts]": "390891146f6c",
    "[catch_up]": "180f7266d9b0",
    "[source]": "79483bb7210e",
    "[records]": "5b953741d9eb",
    "[system]": "781f4635dc46",
    "store S1": "f7a61adeaf5b",
    "store S2": "4cca103063f6",
    "store S3": "a1fb2fce2f91",
    "the master key": "4ac9a5d14cdf",
}


def test_unchanged_settings_have_the_digests_of_the_earlier_release(tmp_path: Path) -> None:
    settings, keyring = load_good(tmp_path), Keyring(bytes(range(32)))
    found = fingerprints("protect", settings, keyring) | fingerprints("watch", settings, keyring)
    del found[FOLDER]
    assert found == _EARLIER


def test_an_earlier_release_has_the_digest_of_a_host_key_as_it_is_written(tmp_path: Path) -> None:
    host_key = f"ssh-ed25519 SHA256:{'a' * 43}"
    nas = f'[[store]]\nname = "S3"\nurl = "sftp://a@nas/dr"\nhost_key = "{host_key}"\npassword = "env:P"\n'
    settings, keyring = load_good(tmp_path, stores=store_sections(("a", "b")) + nas), Keyring(bytes(range(32)))
    present = fingerprints("protect", settings, keyring)
    key = keyring.subkey("settings in use", keyring.founding)
    earlier = {name: present[name] for name in _EARLIER.keys() & present.keys()}
    earlier["store S3"] = hmac.digest(key, repr(settings.store[2]).encode(), "sha256")[:6].hex()
    assert changed_parts(earlier, present) == []
