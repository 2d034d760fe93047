"""Large writes bypass the page cache, and others use it."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import random
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from threefold.kernel.disk.bulk_file import PIECE_BYTES, BulkFile

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="O_DIRECT is Linux's")
LARGE = 256 * 1024
_REAL_PWRITE, _REAL_FCNTL = os.pwrite, fcntl.fcntl


@contextmanager
def _file(path: Path) -> Iterator[BulkFile]:
    file = BulkFile(path, os.O_WRONLY | os.O_CREAT)
    try:
        yield file
    finally:
        file.close()


def _check_write(folder: Path, size: int) -> None:
    """Write ``size`` bytes and check the file."""
    data = os.urandom(size)
    with _file(folder / "file") as file:
        file.write([data], 0)
    assert (folder / "file").read_bytes() == data


class _Writes:
    """Records each write: whether it bypassed the page cache, its position and its size."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.made: list[tuple[bool, int, int]] = []
        monkeypatch.setattr(os, "pwrite", self.pwrite)

    def pwrite(self, fd: int, data: memoryview, position: int) -> int:
        direct = bool(_REAL_FCNTL(fd, fcntl.F_GETFL) & os.O_DIRECT)
        self.made.append((direct, position, len(data)))
        return _REAL_PWRITE(fd, data, position)


@given(
    st.lists(st.tuples(st.integers(0, 600_000), st.lists(st.integers(0, 700_000), max_size=4)), max_size=4),
    st.booleans(),
)
@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_written_data_is_read_back(tmp_path: Path, writes: Sequence[tuple[int, list[int]]], aligned: bool) -> None:
    path, expected, chance = tmp_path / "file", bytearray(), random.Random(7)
    path.unlink(missing_ok=True)
    with _file(path) as file:
        for position, sizes in writes:
            at = position // 4096 * 4096 if aligned else position
            pieces = [chance.randbytes(size) for size in sizes]
            file.write(pieces, at)
            data = b"".join(pieces)
            if data:
                expected.extend(bytes(max(at + len(data) - len(expected), 0)))
                expected[at : at + len(data)] = data
    assert path.read_bytes() == expected


def test_only_large_aligned_pieces_bypass_the_page_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writes = _Writes(monkeypatch)
    with _file(tmp_path / "file") as file:
        if not _supports_direct_io(tmp_path):
            pytest.skip("the file system has a page cache only")
        file.write([os.urandom(PIECE_BYTES), os.urandom(LARGE + 100)], 0)
        file.write([os.urandom(LARGE)], 3 * PIECE_BYTES)
        file.write([os.urandom(LARGE - 4096)], 4 * PIECE_BYTES)
        file.write([os.urandom(LARGE)], 5 * PIECE_BYTES + 1)
    assert writes.made == [
        (True, 0, PIECE_BYTES),
        (True, PIECE_BYTES, LARGE),
        (False, PIECE_BYTES + LARGE, 100),
        (True, 3 * PIECE_BYTES, LARGE),
        (False, 4 * PIECE_BYTES, LARGE - 4096),
        (False, 5 * PIECE_BYTES + 1, LARGE),
    ]


def _supports_direct_io(folder: Path) -> bool:
    page = mmap.mmap(-1, 4096)
    try:
        fd = os.open(folder / "able", os.O_WRONLY | os.O_CREAT | os.O_DIRECT)
    except OSError:
        return False
    try:
        return _REAL_PWRITE(fd, page, 0) == len(page)
    except OSError:
        return False
    finally:
        os.close(fd)


def test_a_file_system_without_direct_io_is_supported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refusing(fd: int, command: int, argument: int = 0) -> int:
        if command == fcntl.F_SETFL and argument & os.O_DIRECT:
            raise OSError(errno.EINVAL, "Invalid argument")
        return _REAL_FCNTL(fd, command, argument)

    monkeypatch.setattr(fcntl, "fcntl", refusing)
    _check_write(tmp_path, 2 * PIECE_BYTES + 5)


def test_a_file_system_that_refuses_direct_writes_is_supported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refused = []

    def pwrite(fd: int, data: memoryview, position: int) -> int:
        if _REAL_FCNTL(fd, fcntl.F_GETFL) & os.O_DIRECT:
            refused.append(position)
            raise OSError(errno.EINVAL, "Invalid argument")
        return _REAL_PWRITE(fd, data, position)

    monkeypatch.setattr(os, "pwrite", pwrite)
    _check_write(tmp_path, 2 * PIECE_BYTES + 5)
    assert len(refused) == _supports_direct_io(tmp_path)  # only the first piece is tried


def test_a_partial_write_is_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwrite", lambda fd, data, position: _REAL_PWRITE(fd, data[: 4096 * 3], position))
    _check_write(tmp_path, PIECE_BYTES + 5)


def test_several_threads_write_adjacent_pieces_of_an_unaligned_file(tmp_path: Path) -> None:
    data = os.urandom(8 * PIECE_BYTES + 12_345)
    path = tmp_path / "file"
    path.touch()
    os.truncate(path, len(data))

    def write(at: int) -> None:
        with _file(path) as file:
            file.write([data[at : at + PIECE_BYTES]], at)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, reversed(range(0, len(data), PIECE_BYTES))))
    assert path.read_bytes() == data


def test_other_errors_are_raised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_fd: int, _data: memoryview, _position: int) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", full)
    with _file(tmp_path / "file") as file, pytest.raises(OSError, match="No space"):
        file.write([bytes(PIECE_BYTES)], 0)


@pytest.mark.parametrize("refused", [False, True])
def test_pieces_are_read_with_and_without_direct_io(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: bool
) -> None:
    def refusing(*_: object) -> int:
        raise OSError(errno.EINVAL, "Invalid argument")

    if refused:
        monkeypatch.setattr(os, "preadv", refusing)
    data = os.urandom(PIECE_BYTES + 5)
    (tmp_path / "file").write_bytes(data)
    with closing(BulkFile(tmp_path / "file", os.O_RDONLY)) as file:
        for direct in (True, False):
            pieces = [file.read_piece(number * PIECE_BYTES, direct=direct) for number in range(3)]
            assert pieces == [data[:PIECE_BYTES], data[PIECE_BYTES:], b""]
