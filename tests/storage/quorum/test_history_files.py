"""PostgreSQL's .history files in the stores: encrypted, and with the same bytes from every writer."""

from __future__ import annotations

import pytest

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.storage.quorum.history_files import open_history, seal_history

_KEYRING = Keyring(bytes(range(32)))
_CONTENT = b"1\t0/3000000\tno recovery target specified\n"


def test_equal_files_are_encrypted_to_equal_objects() -> None:
    body = seal_history(_KEYRING, 2, _CONTENT)
    assert body == seal_history(_KEYRING, 2, _CONTENT)
    assert _CONTENT not in body
    assert open_history(_KEYRING, 2, body) == _CONTENT


def test_different_files_have_different_nonces() -> None:
    bodies = [seal_history(_KEYRING, timeline, _CONTENT + more) for timeline in (2, 3) for more in (b"", b"\n")]
    assert len({body[:12] for body in bodies}) == len(bodies)


@pytest.mark.parametrize("index", [0, 12, -1])
def test_changed_bytes_are_damage(index: int) -> None:
    body = bytearray(seal_history(_KEYRING, 2, _CONTENT))
    body[index] ^= 1
    with pytest.raises(Damaged):
        open_history(_KEYRING, 2, bytes(body))


def test_a_history_is_decrypted_only_for_its_own_timeline() -> None:
    with pytest.raises(Damaged):
        open_history(_KEYRING, 3, seal_history(_KEYRING, 2, _CONTENT))
    with pytest.raises(Damaged):
        open_history(_KEYRING, 2, b"short")
