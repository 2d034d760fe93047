"""`threefold keys verify` recognises forged and damaged copies, and checks the newest manifest."""

from __future__ import annotations

import resource
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.storage.stored_data import CLOCK, KEYRING, create_stored_data
from tests.support.storage.wrapped_copies import KEY, RIGHT, ROTATED_KEYRING, first_version, forged, stores_with
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput
from threefold.upkeep.keys.verify_keys import KeyTestResult, prove

pytestmark = pytest.mark.usefixtures("quick_passphrases")

MANIFEST = "newest manifest and a pack"


async def _found(stores: object, keyring: Keyring, what: str, opener: object = None) -> list[KeyTestResult]:
    proofs = await prove(stores, CLOCK, keyring, opener)  # type: ignore[arg-type]
    return [each.found for each in sorted(proofs.proofs, key=lambda each: each.store) if each.what == what]


async def test_without_a_passphrase_a_forged_copy_is_reported_as_damaged() -> None:
    stores = stores_with(S1=forged(sealed="AAAA"))
    assert await _found(stores, ROTATED_KEYRING, KEY) == [
        KeyTestResult.DAMAGED,
        KeyTestResult.OPENS,
        KeyTestResult.OPENS,
    ]


async def test_a_copy_of_the_first_version_is_checked_only_with_its_passphrase() -> None:
    keyring, key = Keyring(ROTATED_KEYRING.masters()[0]), f"keys/{ROTATED_KEYRING.founding}"
    stores = stores_with(key, S1=first_version(bit=1), S2=first_version(), S3=first_version())
    assert await _found(stores, keyring, key) == [KeyTestResult.NOT_CHECKED] * 3
    proofs = await prove(dict(stores), CLOCK, keyring, None)
    assert not proofs.complete
    assert await _found(stores, keyring, key, RIGHT) == [KeyTestResult.OTHER, KeyTestResult.OPENS, KeyTestResult.OPENS]


async def test_a_damaged_newest_manifest_is_reported_instead_of_an_older_one() -> None:
    system = await create_stored_data()
    newest = max(key for key in system.stores["S1"].objects if key.startswith("snapshots/"))
    system.stores["S1"].objects[newest] = system.stores["S1"].objects[newest][:-8] + bytes(8)
    assert await _found(system.stores, KEYRING, MANIFEST) == [
        KeyTestResult.DAMAGED,
        KeyTestResult.OPENS,
        KeyTestResult.OPENS,
    ]
    system.stores["S1"].objects[newest] = b"?" + system.stores["S1"].objects[newest][1:]
    assert await _found(system.stores, KEYRING, MANIFEST) == [
        KeyTestResult.DAMAGED,
        KeyTestResult.OPENS,
        KeyTestResult.OPENS,
    ]


async def test_manifests_with_an_unknown_key_are_not_reported_as_damaged() -> None:
    system = await create_stored_data()
    assert await _found(system.stores, Keyring(bytes(range(7, 39))), MANIFEST) == [KeyTestResult.OTHER] * 3


async def test_a_full_disk_leaves_no_incomplete_secret_file(tmp_path: Path) -> None:
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    old = tmp_path / "old"
    old.write_text("old")
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, before[1]))
    try:
        for write, name in ((secret_file.write_new, "new"), (secret_file.replace, "old")):
            with pytest.raises(BadInput, match="cannot write"):
                write(tmp_path / name, "a secret of many bytes")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert [path.name for path in tmp_path.iterdir()] == ["old"]
    assert old.read_text() == "old"


@pytest.mark.parametrize("statement", ["create_home(Path(sys.argv[1]) / 'home')", "keyring_from(settings)"])
def test_processes_with_a_key_are_not_dumpable(statement: str, tmp_path: Path) -> None:
    program = f"""
import ctypes, sys
from pathlib import Path
from types import SimpleNamespace
from threefold.settings.master_keys import keyring_from
from threefold.host.init.create import create_home
settings = SimpleNamespace(keys=SimpleNamespace(master=""), secret_bytes=lambda _: b"A" * 43 + b"=")
{statement}
print(ctypes.CDLL(None).prctl(3, 0, 0, 0, 0))
"""
    done = subprocess.run([sys.executable, "-c", program, str(tmp_path)], capture_output=True, text=True, check=True)
    assert done.stdout.split()[-1] == "0"
