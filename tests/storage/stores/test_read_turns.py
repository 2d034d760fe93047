"""A burst of reads begins a few at a time, and unanswered reads do not block the others."""

from __future__ import annotations

import asyncio

from threefold.storage.stores.read_turns import READS_AT_ONCE, ReadTurns, taking_turns


async def test_reads_wait_for_a_turn_but_not_for_an_answer() -> None:
    turns, all_begun = ReadTurns(), asyncio.Barrier(3 * READS_AT_ONCE)

    async def read() -> None:
        async with turns.turn():
            await all_begun.wait()

    async def begun_at_once() -> int:
        return all_begun.n_waiting

    for _ in range(2):  # a turn whose time was over is returned only once
        with taking_turns():
            *_, count = await asyncio.gather(*(read() for _ in range(all_begun.parties)), begun_at_once())
        assert count == READS_AT_ONCE


async def test_other_reads_all_begin_at_once() -> None:
    turns, begun = ReadTurns(), []

    async def read() -> int:
        async with turns.turn():
            begun.append(None)
            await asyncio.sleep(0)
            return len(begun)

    assert set(await asyncio.gather(*(read() for _ in range(128)))) == {128}
