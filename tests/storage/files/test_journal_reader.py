"""A reader of the journal beside an agent that appends faster than it reads."""

from __future__ import annotations

from typing import Any

import pytest

from threefold.storage.files import journal_reader

_AT_THE_START = 1000


async def test_a_reader_that_does_not_follow_ends_although_the_journal_grows(monkeypatch: pytest.MonkeyPatch) -> None:
    async def spans(*_: Any) -> dict[int, None]:
        return {1: None}

    async def endless(_stores: Any, _run: int, slot: int) -> list[object]:
        assert slot < 10 * _AT_THE_START, "the reader follows the agent"
        return [object()]

    async def known_end(*_: Any) -> int:
        return _AT_THE_START

    monkeypatch.setattr(journal_reader, "_spans", spans)
    monkeypatch.setattr(journal_reader, "copies_of", endless)
    monkeypatch.setattr(journal_reader, "_known_end", known_end)
    stores: Any = None
    slots = [each.slot async for each in journal_reader.read_journal(stores, 1, 0, thorough=True, follows=False)]
    assert slots == list(range(len(slots)))
    assert len(slots) > _AT_THE_START
