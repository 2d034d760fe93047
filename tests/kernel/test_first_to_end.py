"""The first coroutine that ends gives the outcome, and no other one outlives the call."""

from __future__ import annotations

import asyncio

import pytest

from threefold.kernel.process.tasks import first_to_end


async def _answer() -> int:
    return 1


async def _failure() -> int:
    raise OSError("failed")


async def test_the_other_coroutines_have_ended_at_the_return() -> None:
    before = asyncio.all_tasks()
    assert await first_to_end(asyncio.Event().wait(), _answer()) == 1
    assert asyncio.all_tasks() == before


async def test_of_two_that_end_together_the_first_counts() -> None:
    assert await first_to_end(_answer(), _failure()) == 1
    with pytest.raises(OSError, match="failed"):
        await first_to_end(_failure(), _answer())
