"""PostgreSQL servers that Threefold manages: create, start, kill, promote, and find a running one again."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import psutil
import psycopg
import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import BOTH, binaries, cluster, folder
from tests.support.processes import has_ended
from tests.support.waiting import until
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.postgres.server.process import Server

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root has to run PostgreSQL as another user")


@pytest.fixture
def home() -> Iterator[Path]:
    made = folder()
    yield made
    shutil.rmtree(made)


async def test_server_does_not_inherit_secrets(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A database superuser can read the server's environment, so it must not contain the secrets of the stores."""
    monkeypatch.setenv("THREEFOLD_PASSPHRASE", "horse staple")
    monkeypatch.setenv("S1_SECRET", "of the store")
    monkeypatch.setenv("PGDATA", "/elsewhere")
    server = Server(binaries(18), home / "data", free_port(), socket_dir=home / "s", settings={"fsync": "off"})
    await server.initdb(password="p", sync=False)
    await server.start()
    try:
        assert server.pid is not None
        environment = psutil.Process(server.pid).environ()
        assert not {"THREEFOLD_PASSPHRASE", "S1_SECRET", "PGDATA"} & environment.keys()
        assert environment["PATH"]
    finally:
        server.kill()


@pytest.mark.parametrize("major", BOTH)
async def test_new_cluster_has_the_requested_settings(major: int, home: Path) -> None:
    server = Server(binaries(major), home / "data", free_port(), socket_dir=home / "s", settings={"fsync": "off"})
    await server.initdb(superuser="boss", password="two words'", wal_segment_size=2**20, sync=False)
    assert (home / "data").stat().st_uid == server.account.uid
    await server.start()
    try:
        address = {"host": "127.0.0.1", "port": server.port, "dbname": "postgres", "user": "boss"}
        with pytest.raises(psycopg.OperationalError):
            psycopg.connect(**address, password="wrong")
        with psycopg.connect(**address, password="two words'") as connection:
            for setting, value in {
                "wal_segment_size": "1MB",
                "data_checksums": "on",
                "server_encoding": "UTF8",
                "password_encryption": "scram-sha-256",
            }.items():
                assert connection.execute(f"SHOW {setting}").fetchone() == (value,)
            assert connection.execute("SELECT upper('ä'), 'a' < 'B' COLLATE \"default\"").fetchone() == ("Ä", False)
        with psycopg.connect(host=str(home / "s"), port=server.port, dbname="postgres", user="boss") as connection:
            assert connection.execute("SELECT 1").fetchone() == (1,)
        assert server.log_file.stat().st_mode & 0o777 == 0o600  # the log may contain data
    finally:
        await server.stop("immediate")
    assert server.status() is None


async def test_initdb_does_not_change_an_existing_folder(home: Path) -> None:
    (home / "data").mkdir()
    (home / "data" / "precious").touch()
    server = Server(binaries(18), home / "data", 1)
    before = (home / "data").stat()
    with pytest.raises(Refused):
        await server.initdb()
    after = (home / "data").stat()
    assert (after.st_mtime_ns, after.st_mode, after.st_uid) == (before.st_mtime_ns, before.st_mode, before.st_uid)
    assert [path.name for path in (home / "data").iterdir()] == ["precious"]


async def test_cancelled_initdb_ends_with_its_child_processes(home: Path) -> None:
    """The real initdb's children end too soon to be observed. This one's child stays until it is killed."""
    server, named, popen = Server(binaries(18), home / "data", 1), home / "data/processes", subprocess.Popen
    command = ["sh", "-c", 'sleep 600 & echo $$ $! > "$0"; wait', named]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess, "Popen", lambda _, **options: popen(command, **options))
        initialising = asyncio.create_task(server.initdb(sync=False))
        await until(lambda: named.exists() and named.read_text().endswith("\n"), "child of initdb")
    processes = [psutil.Process(int(pid)) for pid in named.read_text().split()]
    initialising.cancel()
    with pytest.raises(asyncio.CancelledError):
        await initialising
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            assert process.status() == psutil.STATUS_ZOMBIE


@pytest.mark.parametrize("major", BOTH)
async def test_killed_server_has_no_processes_left_and_recovers_all_commits(major: int) -> None:
    async with cluster(major) as primary:
        server = primary.server
        await primary.sql("CREATE TABLE t (x int)")
        await primary.sql("INSERT INTO t VALUES (1)")
        assert server.pid is not None
        processes = [psutil.Process(server.pid), *psutil.Process(server.pid).children(recursive=True)]
        assert len(processes) > 3
        server.kill()
        assert all(map(has_ended, processes))
        assert (server.data_dir / "postmaster.pid").exists()
        assert (server.pid, server.status(), server.ready()) == (None, None, False)
        await server.start()
        assert await primary.sql("SELECT x FROM t") == [(1,)]
        with pytest.raises(Refused):
            await server.start()


async def test_server_starts_while_the_killed_postmaster_is_a_zombie_but_not_while_a_backend_lives() -> None:
    async with cluster(18) as primary:
        old = primary.server
        await primary.sql("CREATE TABLE t AS SELECT 1 AS x")
        await primary.sql("CHECKPOINT")  # so that the checkpointer has started
        ((pid,),) = await primary.sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
        postmaster, survivor = psutil.Process(old.pid), psutil.Process(pid)
        new = Server(old.binaries, old.data_dir, old.port, socket_dir=old.socket_dir, settings=old.settings)
        postmaster.suspend()  # so that it neither starts nor reaps a child
        survivor.suspend()
        killed = [*(each for each in postmaster.children() if each != survivor), postmaster]
        try:
            for process in killed:
                process.kill()  # not `old.kill`, which collects the exit code
            await until(lambda: all(map(has_ended, killed)), "end of the killed processes")
            with pytest.raises(Unavailable, match=r'lock file "postmaster\.pid" already exists'):
                await new.start()
        finally:
            survivor.kill()
        await until(lambda: has_ended(survivor), "end of the last process")
        await new.start()  # `cluster` stops it
        assert postmaster.status() == psutil.STATUS_ZOMBIE
        assert await primary.sql("SELECT x FROM t") == [(1,)]


@pytest.mark.parametrize("mode", ["fast", "smart", "immediate"])
async def test_stop_waits_until_the_server_has_stopped(mode: str) -> None:
    async with cluster(18) as primary:
        await primary.server.stop(mode)
        assert primary.server.pid is None
        assert not (primary.server.data_dir / "postmaster.pid").exists()
        await primary.server.stop(mode)


async def test_failed_start_reports_the_reason() -> None:
    async with cluster(18) as primary, cluster(18, start=False) as second:
        second.server.port = primary.server.port
        with pytest.raises(Unavailable, match=r"could not create any TCP"):
            await second.server.start()
        second.server.port = free_port()
        second.server.settings["shared_buffers"] = "nonsense"
        with pytest.raises(Unavailable, match="shared_buffers"):
            await second.server.start()


@pytest.mark.parametrize("major", BOTH)
async def test_promoted_server_accepts_writes_immediately(major: int) -> None:
    async with cluster(major) as primary:
        await primary.server.stop()
        (primary.server.data_dir / "standby.signal").touch()
        await primary.server.start()
        assert not primary.server.in_production()
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            await primary.sql("CREATE TABLE t (x int)")
        await primary.server.promote()
        await primary.sql("CREATE TABLE t (x int)")
        await primary.server.promote()
    with pytest.raises(Unavailable):
        await primary.server.promote()


async def test_server_survives_its_starter_and_is_found_again() -> None:
    """kill -9 of the starting process, or Ctrl-C in its terminal, must not end the server."""
    async with cluster(18, start=False) as primary:
        server = primary.server
        script = textwrap.dedent(
            f"""
            import asyncio, sys
            from pathlib import Path
            from threefold.postgres.binaries import find_binaries
            from threefold.postgres.server.process import Server

            async def main():
                server = Server(find_binaries(18), Path({str(server.data_dir)!r}), {server.port},
                                socket_dir=Path({str(server.socket_dir)!r}), settings={server.settings!r})
                await server.start()
                print("up", flush=True)
                await asyncio.sleep(60)

            asyncio.run(main())
            """
        )
        starter = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, start_new_session=True)
        assert starter.stdout is not None
        assert await asyncio.to_thread(starter.stdout.readline) == b"up\n"
        os.killpg(starter.pid, signal.SIGINT)
        os.killpg(starter.pid, signal.SIGKILL)
        starter.wait()
        assert server.ready()
        assert await primary.sql("SELECT 1") == [(1,)]
        await server.stop()
        assert server.pid is None


async def test_reused_process_id_is_not_taken_for_the_server() -> None:
    async with cluster(18) as primary:
        primary.server.kill()
        pid_file = primary.server.data_dir / "postmaster.pid"
        lines = pid_file.read_text().splitlines()
        pid_file.write_text("\n".join([str(os.getpid()), *lines[1:]]) + "\n")
        assert primary.server.pid is None
        primary.server.kill()  # must not kill this process
        pid_file.unlink()
        await primary.server.start()


@needs_root
async def test_inaccessible_data_folder_is_named(home: Path) -> None:
    home.chmod(0o700)
    server = Server(binaries(18), home / "data", 1)
    with pytest.raises(BadInput) as raised:
        await server.initdb()
    assert str(home) in raised.value.hint
    assert "chmod" in raised.value.hint


async def test_restart_keeps_the_options_of_the_last_start() -> None:
    """The port may come from the command line only, as with systemd or pg_ctlcluster."""
    async with cluster(18, settings={"work_mem": "1234kB"}) as primary:
        await primary.server.stop("fast")
        restarted = Server(primary.server.binaries, primary.server.data_dir, primary.server.port, from_files=True)
        await restarted.start(as_before=True)
        try:
            assert await primary.sql("SHOW work_mem") == [("1234kB",)]
        finally:
            await restarted.stop("immediate")
