"""What a reader says about a declaration of reduced durability that it cannot read."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.lsn import Lsn
from threefold.storage.quorum import declarations, degraded
from threefold.storage.stores.store import Unknown


@pytest.mark.parametrize(("answer", "words"), [(Unknown("timed out"), "S1 did not return it"), (b"x", "damaged on S1")])
async def test_only_a_returned_copy_is_damaged(answer: object, words: str, monkeypatch: pytest.MonkeyPatch) -> None:
    key = degraded.Declaration(3, 1, Lsn(8), "noon", "dr1", 0).key
    monkeypatch.setattr(declarations, "list_keys", AsyncMock(return_value=[key]))
    store: Any = AsyncMock()
    store.read.return_value = answer
    declared = await declarations.list_declarations({"S1": store}, Keyring(bytes(32)))
    assert degraded.epoch_of(key) == 3
    assert words in (await declared.sentences(1, 1))[key]
