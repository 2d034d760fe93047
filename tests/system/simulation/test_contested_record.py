"""A read of the chain returns the record that two stores hold, and needs no third store for it."""

from __future__ import annotations

import random

import pytest

from tests.system.simulation.production.stores import KEYRING, Line, Stores
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.protect.production.stored_chain import StoredChain
from threefold.protect.production.succession import Succession

WINNER, LOSER = Succession(1, server="winner"), Succession(1, server="loser")


async def _line_with(record: Succession) -> Line:
    line = Line(Stores(random.Random(1), lambda *_: None))
    assert await StoredChain(line.stores, KEYRING, SystemClock()).put(record)
    return line


@pytest.mark.usefixtures("virtual_time")
async def test_a_record_that_has_lost_its_number_is_never_read() -> None:
    line, other = await _line_with(WINNER), await _line_with(LOSER)
    line.target.contents["S1"].objects = other.target.contents["S1"].objects
    chain = StoredChain(line.stores, KEYRING, SystemClock())
    line.slow = {"S2", "S3"}
    assert await chain.read() == (WINNER,)
    line.cut = {"S1"}
    assert await chain.read() == (WINNER,)
    line.cut = {"S2"}
    with pytest.raises(Unavailable, match="differ"):
        await chain.read()
