"""A switch names the one data folder that it promotes."""

from __future__ import annotations

import struct
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.failover.samples import switch_until
from threefold.features.failover.switching.copy_id import is_promoted_copy, mark_copy, require_current
from threefold.features.standby.standby_folder import editing_standby
from threefold.kernel.errors import Refused, Unavailable
from threefold.recover.folder.marker import MARKER


def test_a_folder_keeps_its_id_for_one_switch(tmp_path: Path) -> None:
    first = mark_copy(tmp_path, switch_until("fenced"), "a")
    assert mark_copy(tmp_path, switch_until("fenced"), "b") == first
    assert mark_copy(tmp_path, switch_until("fenced", 2), "a") != first


def test_only_the_folder_that_the_switch_names_is_its_copy(tmp_path: Path) -> None:
    earlier = switch_until("promoting")
    with editing_standby(tmp_path) as marker:
        marker.adapted = True
    assert not is_promoted_copy(tmp_path, earlier)
    step = replace(earlier.last, facts={"copy_id": mark_copy(tmp_path, earlier, "a")})
    switch = replace(earlier, steps=(*earlier.steps[:-1], step))
    assert is_promoted_copy(tmp_path, switch)
    (other := tmp_path / "other").mkdir()
    assert not is_promoted_copy(other, switch)
    mark_copy(other, switch, "b")
    assert not is_promoted_copy(other, switch)


@pytest.mark.parametrize(
    ("system", "files", "why"),
    [
        (7, ["pg_wal/00000002.history"], ""),
        (7, ["pg_wal/0000000A0000000000000003"], ""),
        (7, ["pg_wal/000000010000000000000003"], "on timeline 1, and the site on 2"),
        (7, ["pg_wal/00000002.history", "standby.signal"], "it is a standby"),
        (8, ["pg_wal/00000002.history"], "another database system"),
        (7, ["pg_wal/00000003.history", MARKER], "an isolated copy"),
        (7, ["pg_wal/00000002.history", MARKER], ""),
        (7, [], "cannot read the control file or pg_wal"),
    ],
)
def test_a_folder_is_compared_with_the_log(tmp_path: Path, system: int, files: list[str], why: str) -> None:
    for folder in ("global", "pg_wal"):
        (tmp_path / folder).mkdir()
    (tmp_path / "global" / "pg_control").write_bytes(struct.pack("=Q", system))
    for name in files:
        (tmp_path / name).write_text('{"isolated": true}')
    with pytest.raises(Refused if files else Unavailable, match=why) if why else nullcontext():
        require_current(tmp_path, "cloud", system=7, timeline=2)
