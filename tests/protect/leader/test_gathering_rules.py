"""Under async, no WAL is held back if the primary's settings show that commits wait for the stores."""

from __future__ import annotations

import pytest

from threefold.protect.leader.group_commit import Gathering
from threefold.protect.primary.commit_wait import PrimaryState
from threefold.protect.primary.primary_facts import Override


@pytest.mark.parametrize(
    ("of_server", "of_role", "hold_s"),
    [("remote_write", "off", 5), ("on", "off", 0), ("remote_write", "on", 0), ("remote_write", "TRUE", 0)],
)
def test_a_level_that_waits_for_the_stores_prevents_the_gathering(of_server, of_role, hold_s):
    overrides = (Override(None, "payments", "synchronous_commit", of_role),)
    state = PrimaryState(
        in_recovery=False, standby_names="threefold", synchronous_commit=of_server, overrides=overrides
    )
    gathering = Gathering(10.0, 2**24, is_charged=False)
    gathering.observe(state, 0.0, is_holding=False)
    assert gathering.hold_s([b"wal"], 0, 3, 1.0) == hold_s
