"""The file of the spool, which the next process continues, and its declaration in the stores."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged
from threefold.kernel.lsn import Lsn
from threefold.protect.leader.spool_manager import SpoolFile
from threefold.storage.quorum import degraded
from threefold.storage.quorum.degraded import Declaration

_KEYRING = Keyring(bytes(32))
_DECLARED = Declaration(3, 1, Lsn(1000), "2026-11-24T20:00:00+00:00", "here", 0)


def _spool(folder: Path) -> SpoolFile:
    spool = SpoolFile.begin(folder / "deep" / "crm.spool", 7, _DECLARED)
    for number in range(5):
        spool.append(spool.end, bytes([number]) * 10)
    return spool


def test_the_next_process_finds_all_appended_data(tmp_path: Path) -> None:
    before = _spool(tmp_path)
    found = SpoolFile.found(before.path)
    assert found is not None
    assert (found.log, found.declaration, found.start, found.end) == (7, _DECLARED, 1000, 1050)
    assert found.bytes(Lsn(1005), Lsn(1045)) == before.bytes(Lsn(1005), Lsn(1045))
    assert found.bytes(Lsn(1000), Lsn(1050)) == b"".join(bytes([number]) * 10 for number in range(5))
    found.append(Lsn(1050), b"more")
    assert found.read(Lsn(1050)) == b"more"
    assert found.read(Lsn(1054)) == b""
    assert before.path.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("cut", [1, 12, 20])
def test_an_incomplete_last_frame_is_overwritten(tmp_path: Path, cut: int) -> None:
    spool = _spool(tmp_path)
    os.truncate(spool.path, spool.size - cut)
    found = SpoolFile.found(spool.path)
    assert found is not None
    assert found.end == 1040
    found.append(Lsn(1040), b"more")
    again = SpoolFile.found(spool.path)
    assert again is not None
    assert again.bytes(Lsn(1030), Lsn(1044)) == bytes([3]) * 10 + b"more"


def test_data_after_a_gap_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="do not follow"):
        _spool(tmp_path).append(Lsn(1060), b"a gap")


def test_damaged_data_is_not_read(tmp_path: Path) -> None:
    spool = _spool(tmp_path)
    with spool.path.open("r+b") as file:
        file.seek(spool.size - 3)
        file.write(b"x")
    with pytest.raises(Damaged):
        spool.read(Lsn(1040))
    found = SpoolFile.found(spool.path)
    assert found is not None
    assert found.end == 1040


def test_damage_before_later_frames_matters_only_until_the_spool_is_drained(tmp_path: Path) -> None:
    spool = _spool(tmp_path)
    spool.append(spool.end, b"later")
    with spool.path.open("r+b") as file:
        file.seek(spool.path.read_bytes().index(b"\n") + 20)
        file.write(b"\xff")
    with pytest.raises(Damaged, match="saves after it"):
        SpoolFile.found(spool.path)
    assert SpoolFile.found(spool.path, drained=True).declaration == _DECLARED


def test_later_frames_are_found_although_the_first_line_and_the_first_frame_are_damaged(tmp_path: Path) -> None:
    spool = _spool(tmp_path)
    line, _, frames = spool.path.read_bytes().partition(b"\n")
    spool.path.write_bytes(line.replace(b"1000", b"9000") + b"\n" + bytes(20) + frames[20:])
    with pytest.raises(Damaged, match="saves after it"):
        SpoolFile.found(spool.path)


def test_wal_that_resembles_a_frame_does_not_make_an_incomplete_frame_damage(tmp_path: Path) -> None:
    spool = _spool(tmp_path)
    end = spool.end
    spool.append(end, bytes(11) + b"\x04" + b"\xff" * 20)  # the CRC-32 of ffffffff is ffffffff
    os.truncate(spool.path, spool.size - 1)
    assert SpoolFile.found(spool.path).end == end


def test_a_hole_that_is_larger_than_a_frame_is_not_taken_for_the_end(tmp_path: Path) -> None:
    spool = _spool(tmp_path)
    os.truncate(spool.path, spool.size + 20 * 2**20)
    with pytest.raises(Damaged, match="saves after it"):
        SpoolFile.found(spool.path)


def test_a_missing_spool_is_none_and_another_file_is_damage(tmp_path: Path) -> None:
    assert SpoolFile.found(tmp_path / "none") is None
    (tmp_path / "other").write_text("something else\n")
    with pytest.raises(Damaged):
        SpoolFile.found(tmp_path / "other")


def test_a_spool_is_set_aside_or_retired(tmp_path: Path) -> None:
    spool = _spool(tmp_path)
    aside = spool.set_aside("0a0a")
    assert aside.exists()
    assert not spool.path.exists()
    again = _spool(tmp_path)
    drained = again.retire()
    assert sorted(again.path.parent.iterdir()) == sorted([aside, drained])
    left = SpoolFile.found(drained)  # it shows the drained range if the process ends before it informs the stores
    assert left is not None
    assert (left.start, left.end) == (1000, 1050)


def test_a_declaration_applies_until_the_spool_is_drained() -> None:
    drained = replace(_DECLARED, end=Lsn(1050))
    assert degraded.active_declarations([_DECLARED.key]) == [_DECLARED.key]
    assert degraded.active_declarations([_DECLARED.key, drained.key]) == []
    body = degraded.encode(drained, _KEYRING, bytes(12))
    assert degraded.decode(body, drained.key, _KEYRING) == drained
    with pytest.raises(Damaged):
        degraded.decode(body, _DECLARED.key, _KEYRING)
    assert "changes from 0/3E8 on may be missing" in _DECLARED.sentence
