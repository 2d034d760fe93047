"""A switch names the one data folder that it promotes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from tests.support.failover.samples import switch_until
from threefold.engine.failover.switching.copy_id import is_promoted_copy, mark_copy
from threefold.engine.standby.folder import update_marker


def test_a_folder_keeps_its_id_for_one_switch(tmp_path: Path) -> None:
    first = mark_copy(tmp_path, switch_until("fenced"), "a")
    assert mark_copy(tmp_path, switch_until("fenced"), "b") == first
    assert mark_copy(tmp_path, switch_until("fenced", 2), "a") != first


def test_only_the_folder_that_the_switch_names_is_its_copy(tmp_path: Path) -> None:
    earlier = switch_until("promoting")
    update_marker(tmp_path)
    assert not is_promoted_copy(tmp_path, earlier)
    step = replace(earlier.last, facts={"copy_id": mark_copy(tmp_path, earlier, "a")})
    switch = replace(earlier, steps=(*earlier.steps[:-1], step))
    assert is_promoted_copy(tmp_path, switch)
    (other := tmp_path / "other").mkdir()
    assert not is_promoted_copy(other, switch)
    mark_copy(other, switch, "b")
    assert not is_promoted_copy(other, switch)
