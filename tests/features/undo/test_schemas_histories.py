"""Forty random histories through `threefold records undo --apply`, while another connection writes."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from tests.support.undo.history import History, create_schemas
from tests.support.undo.whole_command import protected_site

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("major", "seeds"),
    [pytest.param(15, range(20), marks=pytest.mark.postgres15), (18, range(20, 40))],
)
async def test_no_newer_value_is_lost(major, seeds) -> None:
    async with protected_site(major) as command:

        async def undo(choice, writer):
            running = asyncio.ensure_future(command.write(choice))
            await writer.race(running)
            return await running

        create_schemas(command.client)
        seen: Counter[str] = Counter()
        for seed in seeds:
            seen += await History(command, seed).play(undo)
    print(dict(seen))
    assert seen["concurrent_writes"] > len(seeds)  # the first write of a history begins before the undo
    assert seen["met_a_lock"]
    assert all(seen[outcome] for outcome in ("updated_back", "inserted_back", "kept_newer"))
