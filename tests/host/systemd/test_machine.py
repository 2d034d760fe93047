"""What a service needs from its machine: a back-off, a start after a reboot, and its share of the processors."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import psutil
import pytest

from tests.support.forked import children_of
from tests.support.postgres.cluster import cluster
from tests.support.service.command import threefold
from tests.support.sites.protect_process import PASSPHRASE, until
from threefold.host.systemd.backoff import back_off
from threefold.host.up.shutdown import names_folder
from threefold.host.up.stack import refuse_if_running
from threefold.host.up.up_lock import hold_up_lock
from threefold.kernel.clock import SystemClock
from threefold.kernel.machine.resources import compute_threads
from threefold.postgres.server.stale_locks import remove_if_stale
from threefold.settings.home import Home


class RecordingClock(SystemClock):
    def __init__(self) -> None:
        self.time, self.sleeps = 0.0, []

    def monotonic(self) -> float:
        return self.time

    async def sleep(self, seconds: float) -> None:
        self.sleeps.append(seconds)
        self.time += seconds


async def test_the_delay_grows_to_a_limit_and_ends_after_a_stable_run(tmp_path: Path) -> None:
    clock = RecordingClock()
    for run_s in (1, 1, 1, 1, 1, 1, 60, 3600, 1):
        clock.time += run_s
        await back_off(tmp_path / "state", clock)
    assert clock.sleeps == [0, 1, 2, 4, 8, 15, 15, 0, 1]


async def test_postgresql_starts_despite_the_lock_files_of_the_last_boot() -> None:
    async with cluster(18) as database:
        server = database.server
        locks = [server.data_dir / "postmaster.pid", server.socket_dir / f".s.PGSQL.{server.port}.lock"]
        for lock in locks:
            remove_if_stale(lock)
            assert lock.exists(), "the lock of a running server was removed"

        server.kill()
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd="/", **server.account.popen()) as other:
            for lock in locks:
                lock.write_text(f"{other.pid}\n" + lock.read_text().partition("\n")[2])
            await server.start()
        assert await database.sql("SELECT 1") == [(1,)]

        server.kill()
        locks[0].write_text("")
        remove_if_stale(locks[0])
        assert locks[0].exists(), "the lock of a starting server was removed"
        os.utime(locks[0], (0, 0))
        await server.start()
        assert await database.sql("SELECT 1") == [(1,)]


async def test_up_does_not_take_its_own_watcher_for_a_server_of_the_last_boot(tmp_path: Path) -> None:
    assert threefold("init", tmp_path / "crm", THREEFOLD_PASSPHRASE=PASSPHRASE).code == 0
    home = Home.at(tmp_path / "crm")
    with hold_up_lock(home.folder, None):
        watcher = max(children_of(os.getpid()), key=psutil.Process.create_time)
        await until(lambda: names_folder(watcher.pid, home.folder), "watcher")
        home.note_process("protect", watcher.pid)
        refuse_if_running(home.folder)


@pytest.mark.parametrize(
    ("groups", "files", "threads"),
    [
        ("0::/", {"cpu.max": "150000 100000"}, 2),
        ("0::/", {"cpu.max": "max 100000"}, 6),
        ("0::/a/b", {"a/b/cpu.max": "400000 100000", "a/cpu.max": "5000 100000"}, 1),
        ("2:cpuset:/\n1:cpu,cpuacct:/docker/x", {"cpu/cpu.cfs_quota_us": "300", "cpu/cpu.cfs_period_us": "100"}, 3),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, 6),
    ],
)
def test_threads_respect_the_quota_of_the_cgroup(groups, files, threads, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(6))
    for name, text in {"proc/self/cgroup": groups, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert compute_threads(tmp_path) == threads
