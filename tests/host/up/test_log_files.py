"""The log files of `threefold up` have a maximum size."""

from pathlib import Path

import pytest

from threefold.host.up.log_files import rotate_if_full


def test_a_full_log_is_replaced_while_its_writer_continues(tmp_path: Path) -> None:
    file, earlier = tmp_path / "primary.log", tmp_path / "primary.log.1"
    with file.open("ab", buffering=0) as writer:
        for number in range(100):
            writer.write(b"line %2d\n" % number)
            rotate_if_full(file, 64)
    assert sorted(tmp_path.iterdir()) == [file, earlier]
    assert (earlier.read_bytes() + file.read_bytes()) == b"".join(b"line %d\n" % number for number in range(91, 100))
    assert earlier.stat().st_mode & 0o077 == 0


def test_the_target_of_a_link_is_not_changed(tmp_path: Path) -> None:
    (other := tmp_path / "other").write_text("data of another program")
    (tmp_path / "primary.log").symlink_to(other)
    with pytest.raises(OSError, match="symbolic links"):
        rotate_if_full(tmp_path / "primary.log", 4)
    assert other.read_text() == "data of another program"
