"""Restores whose small files are written by child processes."""

import os
import random
import signal
import subprocess
import sys

import psutil
import pytest

from tests.protect.files.restoring.test_restore import LARGE, TREE, _restore, _stored
from tests.support.postgres.cluster import small_disk
from tests.support.storage.written_versions import FOLDER, MTIME_NS, found_in
from tests.support.waiting import until
from threefold.kernel.errors import Unavailable
from threefold.protect.files.restoring import restore_room
from threefold.protect.files.restoring import small_files as restore_workers
from threefold.protect.files.restoring import target_disk as restore_disk
from threefold.protect.files.restoring.files_restore import Existing
from threefold.protect.files.restoring.writer import ContentWriter
from threefold.protect.files.sources.workers import Worker
from threefold.storage.files import extended_attributes
from threefold.storage.files.file_version import Flag

PARENT = """
import sys
from threefold.protect.files.sources.workers import Worker
worker = Worker("threefold.protect.files.sources.plain_files")
worker.begin(None)
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def by_threads(monkeypatch):
    """The names of the files that this process has written to."""
    names, write = set(), ContentWriter.write

    def recorded(self, read, content):
        names.update(piece.path.partition(b"/")[2] for _, piece in read)
        return write(self, read, content)

    monkeypatch.setattr(ContentWriter, "write", recorded)
    return names


async def test_processes_write_the_small_files_and_report_what_went_wrong(tmp_path, workers, by_threads):
    written = await _stored()
    lacking = extended_attributes.pack({extended_attributes.LEFT_OUT: b"user.large"})
    await written.store({b"marked": b"m"}, mode=0o640, flags=Flag.ATTRIBUTES_READ, attributes=lacking)
    await written.damage(b"1")
    await written.damage(b"22", "S1", "S2")
    done = await _restore(written, tmp_path)
    lost = [b"a/one", b"a/same"]
    assert found_in(tmp_path) == {path: each for path, each in TREE.items() if path not in lost} | {b"marked": b"m"}
    assert ([path for path, _ in done.failed.first], done.written) == (lost, 7)
    assert done.without_attributes.first == [(b"marked", "user.large (not stored)")]
    assert (len(workers), by_threads - {b"a/two"}) == (2, {b"large"})
    found = (tmp_path / "marked").stat()
    assert (found.st_mode & 0o7777, found.st_mtime_ns) == (0o640, MTIME_NS)


async def test_a_small_restore_starts_no_process(tmp_path, workers, monkeypatch):
    monkeypatch.setattr(restore_workers, "MIN_FILES", 6)
    assert ((await _restore(await _stored(), tmp_path)).complete, workers) == (True, [])


@pytest.mark.parametrize("program", ["/bin/false", "/no/such/program"])
async def test_threads_write_everything_if_no_process_starts(tmp_path, workers, monkeypatch, program):
    monkeypatch.setattr(sys, "executable", program)
    await _restore(await _stored(), tmp_path)
    assert found_in(tmp_path) == TREE


async def test_a_killed_process_fails_the_restore_and_the_next_run_continues(tmp_path, workers, monkeypatch):
    written, send = await _stored(), Worker.send

    def killing(self, request):
        if isinstance(request, tuple):
            self._process.send_signal(signal.SIGSTOP)
        send(self, request)
        if isinstance(request, tuple):
            self._process.kill()

    monkeypatch.setattr(Worker, "send", killing)
    with pytest.raises(Unavailable, match="a process that restores files has ended"):
        await _restore(written, tmp_path)
    monkeypatch.undo()
    assert (await _restore(written, tmp_path, existing=Existing.RESUME)).complete
    assert found_in(tmp_path) == TREE


async def test_a_process_inherits_no_secret_and_dies_with_its_parent():
    variables = os.environ | {"AWS_SECRET_ACCESS_KEY": "secret"}
    command = [sys.executable, "-c", PARENT]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables) as parent:
        parent.stdout.readline()
        (child,) = psutil.Process(parent.pid).children()
        inherited = {} if os.geteuid() else child.environ()  # only root may read it
        child.suspend()  # so that it cannot notice the end of its input
        parent.kill()

    def is_dead():
        try:
            return child.status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    await until(is_dead, "end of the worker")
    assert "secret" not in inherited.values()


@pytest.mark.slow
async def test_files_for_which_a_process_finds_no_room_are_named_and_leave_nothing(workers, by_threads, monkeypatch):
    monkeypatch.setattr(restore_room, "free_bytes", lambda _: None)  # so that only the writes find the disk full
    files = {b"%d" % number: random.Random(number).randbytes(20_000) for number in range(150)} | {b"large": LARGE}
    written = await _stored({b"": FOLDER, **files})
    with small_disk(2) as disk:
        done = await _restore(written, disk, all_must_fit=False)
        found = found_in(disk)
    failed = {path for path, _ in done.failed.first}
    assert found == {b"": FOLDER} | {path: each for path, each in files.items() if path not in failed}
    assert (done.no_room, done.written) == (len(failed), len(files) - len(failed))
    assert b"large" in failed
    assert 1 < len(by_threads) < len(files)


@pytest.mark.parametrize("has_renameat2", [True, False])
def test_a_new_file_never_replaces_one_that_has_appeared(tmp_path, monkeypatch, has_renameat2):
    if not has_renameat2:
        monkeypatch.setattr(restore_disk, "_RENAMEAT2", None)
    (tmp_path / "partial").write_bytes(b"restored")
    (tmp_path / "taken").write_bytes(b"newer")
    with restore_disk.opened_parent(tmp_path / "taken") as folder:
        with pytest.raises(FileExistsError):
            restore_disk.publish(folder, b"partial", b"taken", overwrite=False)
        restore_disk.publish(folder, b"partial", b"free", overwrite=False)
    assert found_in(tmp_path) == {b"": FOLDER, b"taken": b"newer", b"free": b"restored"}
