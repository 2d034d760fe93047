"""A recovery that a released build has left unfinished is continued, and its marker keeps its meaning."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.support.sites.protect_process import site
from tests.support.sites.upgrading import Build, earlier_build
from threefold.features.standby.standby_rules import FolderAction, choose_action
from threefold.features.standby.warm_standby import inspect_folder
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.recover.files.files_request import only_files_remain
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.marker import MARKER, Marker, editing_marker, read_marker
from threefold.recover.machine.first_checks import was_used
from threefold.recover.plan.targets import Latest
from threefold.recover.reuse.old_folder import find_old_folder
from threefold.storage.vault.manifest import Tablespace

RELEASES = ("3e737fb", "900c2b04", "72964a72", "7689363a")
# The fields that all four releases write for a recovery, and for a standby.
RECOVERY = {
    "what": "created by threefold recover; run the same command again to continue an unfinished recovery",
    "snapshot": "s",
    "system_identifier": 7,
    "target": "latest",
    "timeline": 1,
    "wal_end": "0/3000000",
}
STANDBY = {"what": "a warm standby", "standby": True, "snapshot": "s", "system_identifier": 7}
# What each release adds to an unfinished recovery's `finished` and `tablespaces`, by the time that its server starts.
REPLAYING = {"wal": "", "replay_end": "0/3000000", "segment_size": 2**24}
FILES = {"target": "latest", "moment": {"part": 0, "timeline": 1, "forks": []}, "reuse": False}
ADDED = {
    "3e737fb": {},
    "900c2b04": {},
    "72964a72": REPLAYING,
    "7689363a": REPLAYING | {"files_if_used": FILES, "isolated": False},
}


def _write(folder: Path, marker: dict[str, Any]) -> Path:
    folder.mkdir()
    (folder / MARKER).write_text(json.dumps(marker))
    return folder


@pytest.mark.parametrize("release", RELEASES)
def test_an_unfinished_folder_of_a_release_is_claimed_again_with_its_tablespace(tmp_path: Path, release: str) -> None:
    fast = tmp_path / "fast"
    (fast / "PG_18_202506291").mkdir(parents=True)
    data = _write(tmp_path / "data", RECOVERY | {"finished": False, "tablespaces": [str(fast)]} | ADDED[release])
    assert read_marker(data).replay_end == (Lsn(0x3000000) if ADDED[release] else None)
    destination = Destination.of(data, (Tablespace(16400, "/srv/old"),), {16400: fast})
    assert destination.claim(Marker()) is True

    (data / MARKER).write_text(json.dumps(RECOVERY | {"finished": True, "finished_at": "2026-01-01T00:00:00+00:00"}))
    with pytest.raises(Refused, match="not empty"):
        destination.claim(Marker())


@pytest.mark.parametrize(("added", "is_used"), [({}, True), ({"wal": ""}, False)])
def test_only_the_first_two_releases_let_a_server_run_without_noting_its_replay(
    tmp_path: Path, added: dict[str, str], is_used: bool
) -> None:
    data = _write(tmp_path / "data", RECOVERY | {"finished": False, "tablespaces": []} | added)
    (data / "global").mkdir()
    (data / "global/pg_control").touch()
    with editing_marker(data):
        pass  # an empty "wal" differs from a missing one, also after the marker is written again
    assert was_used(data) is is_used


def test_an_interrupted_reuse_of_a_release_keeps_the_old_servers_folders(tmp_path: Path) -> None:
    reused = {"tablespaces": {"16400": str(tmp_path / "fast")}, "wal": str(tmp_path / "wal")}
    data = _write(tmp_path / "data", RECOVERY | {"reused": reused, "finished": False, "tablespaces": [], "wal": ""})
    old = find_old_folder(data, {}, reuse=False)
    assert old.system_identifier == 7
    assert old.folders == Destination(data, {16400: tmp_path / "fast"}, tmp_path / "wal")


def test_the_unfinished_files_of_a_release_are_continued(tmp_path: Path) -> None:
    files = FILES | {"taken": {"/srv/uploads": "uploads"}, "done": [], "occupied": ["/srv/uploads"]}
    data = _write(tmp_path / "data", RECOVERY | {"finished": True, "isolated": False, "files": files})
    assert only_files_remain(data, Latest())
    assert read_marker(data).required_files().occupied == ["/srv/uploads"]

    (data / MARKER).write_text(json.dumps(RECOVERY | {"finished": True, "files": None}))
    assert not only_files_remain(data, Latest())


def test_an_unfinished_standby_of_a_release_is_restored_again(tmp_path: Path) -> None:
    data = _write(tmp_path / "data", STANDBY | {"finished": False, "tablespaces": []})
    assert choose_action(inspect_folder(data), rebuild=False) is FolderAction.RESTORE


def test_a_change_keeps_the_fields_that_other_builds_need(tmp_path: Path) -> None:
    saved = RECOVERY | REPLAYING | {"finished": False, "reused": {"tablespaces": {}, "wal": ""}, "of_a_later_build": 1}
    saved["files"] = FILES | {"reuse": True, "of_a_later_build": 2}
    data = _write(tmp_path / "data", saved)
    with editing_marker(data) as marker:
        marker.isolated = True
    assert json.loads((data / MARKER).read_text()) == saved | {"isolated": True}


@pytest.mark.parametrize("damage", [{"replay_end": "0/30000?0"}, {"replay_start": 7}, {"reused": []}])
def test_a_marker_with_a_damaged_field_is_invalid_and_its_folder_is_kept(
    tmp_path: Path, damage: dict[str, Any]
) -> None:
    data = _write(tmp_path / "data", RECOVERY | REPLAYING | {"finished": False} | damage)
    assert read_marker(data) == Marker()
    with pytest.raises(Refused, match="not empty"):  # its server may have been used
        Destination.of(data, (), {}).claim(Marker())


# Runs before the released build's command, and kills it when it has opened a hundred files of the databases.
_KILL_DURING_RESTORE = """
import os, signal, sys
opened = set()
def watch(event, arguments):
    if event == "open" and "/data/base/" in str(arguments[0]):
        opened.add(str(arguments[0]))
        if len(opened) >= 100:
            os.kill(os.getpid(), signal.SIGKILL)
sys.addaudithook(watch)
"""


@pytest.mark.slow
async def test_a_killed_recovery_of_each_release_is_continued(tmp_path: Path) -> None:
    async with site() as here:
        protecting = await here.protect()
        await here.done("snapshot")
        await here.primary.sql("CREATE TABLE notes AS SELECT generate_series(1, 1000) AS id")
        await here.caught_up()
        protecting.kill()
        for release in RELEASES:
            here.destroy_primary()
            into = here.home / release / "data"
            released = Build(here, earlier_build(release, tmp_path))
            killed = released.start("recover", "--into", into, prelude=_KILL_DURING_RESTORE)
            assert await killed.ended() == -signal.SIGKILL, killed.output
            assert json.loads((into / MARKER).read_text())["finished"] is False

            result = await here.recover(into=into)
            assert any("unfinished recovery" in note for note in result["notes"])
            assert await here.primary.sql("SELECT count(*) FROM notes") == [(1000,)]
