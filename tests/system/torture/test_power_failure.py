"""Tests of the simulated power failure: it reverts any part of what no sync covers, and nothing else."""

from __future__ import annotations

import os
import random
import sys
from pathlib import Path

import pytest

from tests.system.torture.power_failure import SECTOR, DiskRecorder, fail_power

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc/self/fd")
SIZE = 4 * SECTOR


def prepared(folder: Path) -> tuple[DiskRecorder, Path]:
    (folder / "data" / "journal").mkdir(parents=True)
    return DiskRecorder(folder / "data", folder / "notes", None), folder / "data" / "journal"


def sync_folder(recorder: DiskRecorder, folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY)
    recorder.fsync(fd)
    os.close(fd)


def test_power_failure_reverts_only_unsynced_bytes(tmp_path: Path) -> None:
    left = set()
    for seed in range(60):
        recorder, journal = prepared(tmp_path / str(seed))
        fd = recorder.open(journal / "f", os.O_RDWR | os.O_CREAT, 0o600)
        recorder.pwrite(fd, b"a" * SIZE, 0)
        recorder.fdatasync(fd)
        sync_folder(recorder, journal)
        recorder.pwrite(fd, b"b" * (SIZE - 100), 100)
        recorder.pwrite(fd, b"c" * SECTOR, SECTOR)
        os.close(fd)
        fail_power(tmp_path / str(seed) / "data", tmp_path / str(seed) / "notes", random.Random(seed))
        data = (journal / "f").read_bytes()
        assert data[:100] == b"a" * 100
        sectors = [data[at : at + SECTOR] for at in range(0, SIZE, SECTOR)]
        assert all(len(set(sector[100:])) == 1 for sector in sectors)
        left.add(bytes(sector[-1] for sector in sectors))
    assert {b"aaaa", b"bcbb"} < left
    assert {state[1] for state in left} == set(b"abc")
    assert len(left) > 8


def test_power_failure_reverts_only_names_in_unsynced_folders(tmp_path: Path) -> None:
    left = set()
    for seed in range(40):
        recorder, journal = prepared(tmp_path / str(seed))
        for name in ("old", "kept.new"):
            fd = recorder.open(journal / name, os.O_RDWR | os.O_CREAT, 0o600)
            recorder.pwrite(fd, name.encode(), 0)
            recorder.fsync(fd)
            os.close(fd)
        recorder.rename(journal / "kept.new", journal / "kept")
        sync_folder(recorder, journal)
        os.close(recorder.open(journal / "made.new", os.O_RDWR | os.O_CREAT, 0o600))
        recorder.rename(journal / "made.new", journal / "made")
        recorder.unlink(journal / "old")
        fail_power(tmp_path / str(seed) / "data", tmp_path / str(seed) / "notes", random.Random(seed))
        left.add(" ".join(sorted(path.name for path in journal.iterdir())))
        assert (journal / "kept").read_bytes() == b"kept.new"
        assert not (journal / "old").exists() or (journal / "old").read_bytes() == b"old"
    assert left == {"kept made", "kept made old", "kept made.new old", "kept old"}
