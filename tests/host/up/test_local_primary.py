"""The PostgreSQL of `threefold up`: its creation is atomic, and its version follows the data directory."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from threefold.host.init.create import create_home
from threefold.host.up import local_primary
from threefold.host.up.lost_primary import FolderContents, check_primary_folder
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Unavailable
from threefold.settings.home import Home

pytestmark = pytest.mark.usefixtures("quick_passphrases")

done: list[str] = []


class _Server:
    """A stub of a PostgreSQL server, which records its operations in `done`."""

    interrupted = ""

    def __init__(self, binaries: int | None, data_dir: Path, *_: Any, **__: Any) -> None:
        self.binaries = binaries
        self.data_dir = data_dir
        self.pid: int | None = None

    def _do(self, what: str) -> None:
        done.append(f"{what} {self.data_dir.name}")
        if self.interrupted == what:
            raise asyncio.CancelledError

    async def initdb(self, *, password: str) -> None:
        assert password
        self.data_dir.mkdir()
        (self.data_dir / "PG_VERSION").write_text("18\n")
        self._do("initdb")

    async def start(self) -> None:
        self._do("start")
        self.pid = 1

    async def stop(self, *_: Any, **__: Any) -> None:
        self._do("stop")
        self.pid = None

    def kill(self) -> None:
        if self.pid is not None:
            done.append(f"kill {self.data_dir.name}")
        self.pid = None


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    done.clear()
    monkeypatch.setattr(local_primary, "Server", _Server)
    monkeypatch.setattr(local_primary, "find_binaries", lambda major, _: major)
    monkeypatch.setattr(local_primary.LocalPrimary, "_prepare", lambda _: done.append("prepare"))
    create_home(tmp_path / "crm")
    return Home.at(tmp_path / "crm")


def test_waiting_for_a_primary_that_never_streams_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_primary, "_STREAMING_TIMEOUT_S", 0.3)
    create_home(tmp_path / "crm")
    ours = local_primary.LocalPrimary(Home.at(tmp_path / "crm"), SystemClock())
    with pytest.raises(Unavailable, match=r"does not stream after 0\.3 s"):  # no server is running
        asyncio.run(ours.wait_until_streaming())


def test_a_draas_server_that_catches_up_has_no_time_limit(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [*(("catchup", position) for position in range(1, 8)), ("streaming", 8)]
    monkeypatch.setattr(local_primary, "_STREAMING_TIMEOUT_S", 0.3)
    monkeypatch.setattr(local_primary.LocalPrimary, "_draas_server", lambda *_: answers.pop(0))
    asyncio.run(local_primary.LocalPrimary(home, SystemClock()).wait_until_streaming())
    assert not answers


def test_the_binaries_match_the_version_of_the_data_directory(home: Home) -> None:
    ours = local_primary.LocalPrimary(home, SystemClock())
    assert ours.pid is None
    home.primary.mkdir()  # a recovery created it after the object
    (home.primary / "PG_VERSION").write_text("15\n")
    assert not asyncio.run(ours.start())
    assert ours.server.binaries == 15  # type: ignore[comparison-overlap]


@pytest.mark.parametrize("what", ["initdb", "start", "stop"])
def test_an_interrupted_creation_leaves_no_primary(home: Home, monkeypatch: pytest.MonkeyPatch, what: str) -> None:
    monkeypatch.setattr(_Server, "interrupted", what)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(local_primary.LocalPrimary(home, SystemClock()).start())
    assert check_primary_folder(home.primary) is FolderContents.NOTHING
    assert what != "stop" or done[-1].startswith("kill")  # nothing is left running

    done.clear()
    monkeypatch.setattr(_Server, "interrupted", "")
    assert asyncio.run(local_primary.LocalPrimary(home, SystemClock()).start())
    draft = "primary.threefold-new"
    assert done == [f"initdb {draft}", f"start {draft}", "prepare", f"stop {draft}", "start primary"]
    assert check_primary_folder(home.primary) is FolderContents.DATABASE
    assert not (home.folder / draft).exists()


def test_the_primarys_folder_may_be_a_symbolic_link(home: Home, tmp_path: Path) -> None:
    (tmp_path / "disk" / "database").mkdir(parents=True)
    home.primary.symlink_to(tmp_path / "disk" / "database")
    assert asyncio.run(local_primary.LocalPrimary(home, SystemClock()).start())
    assert (tmp_path / "disk" / "database" / "PG_VERSION").exists()
    assert [each.name for each in (tmp_path / "disk").iterdir()] == ["database"]


def test_a_server_that_was_already_running_is_not_stopped(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    home.primary.mkdir()
    (home.primary / "PG_VERSION").write_text("18\n")

    class RunningServer(_Server):
        def __init__(self, *arguments: Any, **more: Any) -> None:
            super().__init__(*arguments, **more)
            self.pid = 7

    monkeypatch.setattr(local_primary, "Server", RunningServer)
    ours = local_primary.LocalPrimary(home, SystemClock())
    asyncio.run(ours.start())
    asyncio.run(ours.stop())
    assert done == ["start primary"]
