"""The folders of temporary copies are locked while in use, and are removed with their processes afterwards."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from threefold.features.drill.workspace import Workspace
from threefold.features.undo.past.past_folders import remove_abandoned


def test_an_abandoned_past_copy_is_removed_with_its_server_and_links_are_not_followed(tmp_path: Path) -> None:
    work, other = tmp_path / "work", tmp_path / "other"
    data = work / "threefold-past-k3x9" / "data"  # as every release names it
    data.mkdir(parents=True)
    (other / "data").mkdir(parents=True)
    (data / "link").symlink_to(other)
    (work / "threefold-past-link").symlink_to(other)
    (tmp_path / "alias").symlink_to(work)
    with subprocess.Popen(["cat"], cwd=data, stdin=subprocess.PIPE, start_new_session=True) as server:
        remove_abandoned(tmp_path / "alias")
        assert server.poll() is not None
    assert [each.name for each in work.iterdir()] == ["threefold-past-link"]
    assert (other / "data").is_dir()


def test_a_locked_folder_has_one_holder_until_it_is_removed(tmp_path: Path) -> None:
    first, second = Workspace(tmp_path, "shop"), Workspace(tmp_path, "shop")
    assert first.path.name == f"threefold-drill-shop-{os.geteuid()}"
    first.data.mkdir(parents=True)
    assert (first.lock(""), second.lock("")) == (True, False)
    assert first.remove()
    assert not second.lock("")
