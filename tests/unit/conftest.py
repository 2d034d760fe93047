"""Unit tests use a fast key derivation for passphrases."""

from __future__ import annotations

import pytest
from tests.key_derivation import CachedScrypt


@pytest.fixture(autouse=True)
def quick_passphrases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CachedScrypt, "quick", True)
