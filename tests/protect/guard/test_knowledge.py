"""What the guard keeps of its earlier knowledge."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from threefold.protect.guard.folder import GuardFolder
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.production.standing import DescribedServer
from threefold.protect.production.succession import Succession, SuccessionCause

SUCCESSION = Succession(
    1, SuccessionCause.RECOVERY, system=7, server="new", predecessor="first", at="2026-11-22T10:00:00Z"
)
REPLACED = Knowledge(system=7, timeline=2, epoch=5, chain=(SUCCESSION,), stores=("a", "b", "c"))


@pytest.mark.parametrize(("stores", "is_deposed"), [(("a", "b", "d"), True), (("x", "y", "z"), False)])
def test_only_entirely_other_stores_end_a_succession(tmp_path: Path, stores: tuple[str, ...], is_deposed: bool) -> None:
    folder = GuardFolder(tmp_path, "crm")
    folder.learn(REPLACED)
    known = folder.learn(replace(REPLACED, timeline=1, epoch=1, chain=(), stores=stores))
    assert bool(known.deposed(DescribedServer(7, 1))) is is_deposed
    assert folder.knowledge() == known


def test_a_succession_is_kept_when_later_reads_lack_it_or_find_it_damaged(tmp_path: Path) -> None:
    before = replace(REPLACED, timeline=1, epoch=1, chain=())
    for name, first in (("read", replace(before, chain=(SUCCESSION,))), ("heard", before.with_heard([SUCCESSION]))):
        folder = GuardFolder(tmp_path, name)
        folder.learn(first)
        for chain in ((), (Succession(1),)):
            assert "was replaced" in folder.learn(replace(before, chain=chain)).deposed(DescribedServer(7, 1))


def test_a_server_from_before_an_upgrade_goes_on_only_as_a_copy_that_was_not_replaced() -> None:
    upgraded = Knowledge(system=8, timeline=1, epoch=9)
    assert "another database system" in upgraded.deposed(DescribedServer(7, 1))
    assert not upgraded.deposed(DescribedServer(7, 1, met_production=True))
    assert "was replaced" in replace(upgraded, chain=(SUCCESSION,)).deposed(DescribedServer(7, 1, met_production=True))
