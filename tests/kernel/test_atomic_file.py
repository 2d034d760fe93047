"""The one atomic writer and the one file lock."""

from __future__ import annotations

import errno
import os
import stat

import pytest

from threefold.kernel.disk import file_lock
from threefold.kernel.disk.atomic_file import PRIVATE, READABLE, Owner, replace_file


@pytest.mark.parametrize(("mode", "expected"), [(PRIVATE, 0o600), (READABLE, 0o644), (None, 0o640)])
def test_only_a_file_without_a_mode_follows_the_umask(tmp_path, mode, expected) -> None:
    before = os.umask(0o027)
    try:
        replace_file(tmp_path / "a", "text", mode=mode)
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "a").stat().st_mode) == expected


def test_a_failed_write_keeps_the_old_content_and_leaves_no_draft(tmp_path, monkeypatch) -> None:
    def full(_descriptor) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    replace_file(tmp_path / "a", "old")
    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        replace_file(tmp_path / "a", "new")
    assert {each.name: each.read_text() for each in tmp_path.iterdir()} == {"a": "old"}


def test_a_link_in_the_place_of_the_draft_and_a_file_of_the_user_stay_untouched(tmp_path) -> None:
    (tmp_path / "a.new").write_text("theirs")
    (tmp_path / ".a.new").symlink_to("a.new")
    replace_file(tmp_path / "a", b"ours")
    assert {each.name: each.read_text() for each in tmp_path.iterdir()} == {"a": "ours", "a.new": "theirs"}


def test_a_lock_excludes_others_until_its_file_is_closed(tmp_path) -> None:
    path = tmp_path / "lock"
    assert not file_lock.is_locked(path)
    with file_lock.opened(path, os.O_CREAT | os.O_RDWR) as first, file_lock.opened(path) as second:
        assert file_lock.try_lock(first)
        assert not file_lock.try_lock(second)
        assert file_lock.is_locked(path)
    assert not file_lock.is_locked(path)


def test_a_file_that_cannot_be_given_away_is_written_only_on_request(tmp_path, monkeypatch) -> None:
    def unmapped(*_) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "fchown", unmapped)
    with pytest.raises(OSError, match="Invalid"):
        replace_file(tmp_path / "a", "text", owner=Owner(4711, 4711))
    replace_file(tmp_path / "a", "text", owner=Owner(4711, 4711), requires_owner=False)
    assert (tmp_path / "a").read_text() == "text"
