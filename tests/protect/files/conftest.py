import os
import subprocess
from contextlib import closing

import psutil
import pytest

from threefold.protect.files.restoring import small_files as restore_workers
from threefold.protect.files.sources import plain_files
from threefold.protect.files.sources.workers import Worker
from threefold.protect.files.watching import event_watch
from threefold.protect.files.watching.fanotify import Group, handle_of


class Mounts:
    """Makes real mounts."""

    def __init__(self):
        self.places = []

    def bind(self, source, place):
        self._mount("--bind", source, place)

    def new_disk(self, place):
        self._mount("-t", "tmpfs", "disk", place)

    def remove(self, place):
        subprocess.run(["umount", "-l", place], check=True)
        self.places.remove(place)

    def _mount(self, *arguments):
        if subprocess.run(["mount", *arguments], capture_output=True, check=False).returncode:
            pytest.skip("a small file system needs the right to mount")
        self.places.append(arguments[-1])


@pytest.fixture
def fanotify(monkeypatch, tmp_path):
    """Makes fanotify watch every set. `pytest -o usefixtures=fanotify tests/protect/files` does so in all tests."""
    try:
        with closing(Group(2)) as group:
            group.mark(os.fsencode(tmp_path))
        handle_of(os.fsencode(tmp_path))
    except OSError:
        pytest.skip("needs root, and a file system that fanotify can mark")
    monkeypatch.setattr(event_watch, "_FANOTIFY_FROM", 0)


@pytest.fixture
def mounts():
    yield (made := Mounts())
    for place in made.places[::-1]:
        made.remove(place)


@pytest.fixture
def workers(monkeypatch):
    """Makes even a small restore or scan use two processes, and lists them. None may be left after the test."""
    started = []

    class Recorded(Worker):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            started.append(psutil.Process(self._process.pid))

    for module in (plain_files, restore_workers):
        monkeypatch.setattr(module, "MIN_FILES", 1)
        monkeypatch.setattr(module, "worker_count", lambda: 2)
        monkeypatch.setattr(module, "Worker", Recorded)
    yield started
    assert not [each for each in started if each.is_running()]
