"""A long log is replayed while it is fetched, with settings of its own, and gives the same result as a short one.

The segments have 1 MB, so a log of 16 MB is long.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import psycopg
import pytest

from tests.support import forked
from tests.support.invariant import check_invariant
from tests.support.ports import free_port
from tests.support.postgres.cluster import BOTH, Cluster, cluster, folder
from tests.support.sites.recovery import (
    CLOCK,
    KEYRING,
    FileLog,
    FolderStore,
    RecordedProgress,
    new_tablespace,
    read_file_log,
    recover_server,
    snapshot,
)
from tests.support.waiting import until
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.pid_file import postmaster_of
from threefold.postgres.server.process import Server
from threefold.recover.plan.targets import Latest, Position, Time
from threefold.recover.point.protected_server import LeaderReport, ProtectedServer
from threefold.recover.recovery import recover
from threefold.recover.replay import private_replay
from threefold.recover.replay.start_server import ReplayMeter
from threefold.recover.request import RecoveryRequest, StartOptions
from threefold.recover.server_settings import original_server
from threefold.recover.wal.restored_wal import RestoredWal

MB = 2**20
ROWS = "SELECT count(*) FROM t"


@dataclass
class WatchedLog(FileLog):
    """Notes, at each read, whether a server runs and how many segments are on the disk."""

    into: Path = Path()
    seen: list[tuple[bool, int]] = field(default_factory=list)
    fault: object = None  # gets the position and the bytes, and returns the bytes

    async def read(self, start, end, *, may_stop=False):
        async for timeline, at, data in super().read(start, end):
            segments = len(list(self.into.glob("pg_wal/" + "?" * 24)))
            self.seen.append((postmaster_of(self.into) is not None, segments))
            yield timeline, at, await self.fault(at, data) if self.fault else data

    @property
    def overlapped(self):
        return any(running for running, _ in self.seen)


@dataclass
class Site:
    primary: Cluster
    stores: dict
    home: Path

    async def write(self, segments):
        """One commit in each segment. Returns the end of the last."""
        async with await psycopg.AsyncConnection.connect(self.primary.dsn(), autocommit=True) as connection:
            for _ in range(segments):
                await connection.execute("SELECT pg_switch_wal()")
                await connection.execute("INSERT INTO t VALUES (1)")
        return await self.value("pg_current_wal_flush_lsn()::text")

    async def value(self, expression):
        return (await self.primary.sql(f"SELECT {expression}"))[0][0]

    async def log(self, name="data", **more):
        plain = await read_file_log(self.primary, segment_size=MB)
        return WatchedLog(**vars(plain), into=self.home / name, **more)

    def recover(self, log, target=None, **more):
        return recover_server(self.stores, log, target or Latest(), into=log.into, **more)

    async def request(self, log, target=None, **more):
        request = RecoveryRequest(target or Latest(), log.into, **more)
        parts = {"stores": self.stores, "keyring": KEYRING, "clock": CLOCK, "progress": RecordedProgress()}
        return await recover(request, **parts, open_log=log.opens())


@asynccontextmanager
async def site(major=18, *, all_databases=False, **settings):
    home, settings = folder("tf-long-"), {"wal_keep_size": "1GB", **settings}
    try:
        async with cluster(major, wal_segment_size=MB, settings=settings, all_databases=all_databases) as primary:
            await primary.sql("CREATE TABLE t (x int)")
            made = Site(primary, {name: FolderStore(home / name) for name in ("S1", "S2", "S3")}, home)
            await snapshot(primary, made.stores)
            yield made
    finally:
        Server(find_binaries(major), home / "data", 0).kill()
        shutil.rmtree(home)


@pytest.mark.parametrize("major", BOTH)
async def test_the_log_is_replayed_while_it_is_fetched_and_the_server_gets_its_own_settings(major, monkeypatch):
    synced, sync_paths = [], private_replay.sync_paths

    def watched_sync(files, folders):
        assert postmaster_of(log.into) is None
        assert not can_start(log.into, major)
        synced.extend(files)
        sync_paths(files, folders)

    monkeypatch.setattr(private_replay, "sync_paths", watched_sync)
    async with site(major, fsync="on", wal_sync_method="fdatasync", synchronous_commit="local") as made:
        await made.write(70)
        for _ in range(6):  # the last commit is before the horizon
            await made.primary.sql("SELECT pg_switch_wal(), pg_logical_emit_message(false, '', 'no commit')")
        log = await made.log()
        done = await made.request(log, start=StartOptions(find_binaries, free_port()))
        recovered = Cluster(done.server, made.home)
        assert await recovered.sql(ROWS) == [(70,)]
        assert log.overlapped
        assert max(segments for _, segments in log.seen) < 30
        names = ("fsync", "shared_buffers", "hot_standby", "max_wal_size", "wal_recycle")
        shown = "SELECT " + ", ".join(f"current_setting('{name}')" for name in names)
        assert await recovered.sql(shown) == await made.primary.sql(shown)
        assert done.into / await made.value("pg_relation_filepath('t')") in synced
        whole = await made.request(replace(log, into=made.home / "whole"))
        assert (done.moment, done.last_commit, done.wal_end) == (whole.moment, whole.last_commit, whole.wal_end)
        assert done.promoted.last_commit == whole.last_commit != ""


async def test_the_snapshot_is_synced_before_the_start_if_a_long_log_is_not_needed(monkeypatch):
    synced, sync_paths = [], private_replay.sync_paths

    def watched_sync(files, folders):
        assert not can_start(log.into)
        synced.extend(files)
        sync_paths(files, folders)

    monkeypatch.setattr(private_replay, "sync_paths", watched_sync)
    async with site() as made:
        await made.write(2)
        moment = await made.value("clock_timestamp()")
        await made.write(30)
        log = await made.log()
        done = await made.request(log, Time(moment), start=StartOptions(find_binaries, free_port()))
        assert not log.overlapped
        assert await Cluster(done.server, made.home).sql(ROWS) == [(2,)]
        assert done.into / await made.value("pg_relation_filepath('t')") in synced


async def test_the_last_commit_before_a_bulk_change_is_found_from_every_position():
    async with site() as made:
        await made.write(1)
        for megabytes in (5, 1, 3):  # more and less than the stretch that one read tests
            await made.primary.sql("INSERT INTO t VALUES (1)")
            await made.primary.sql(f"SELECT pg_logical_emit_message(false, '', repeat('x', {megabytes * MB}))")
        await made.write(1)
        done = await made.request(await made.log())
        wal = RestoredWal(done.into / "pg_wal", done.plan, done.wal_end)
        commits = wal.commits(done.plan.snapshot.start, done.wal_end)
        assert len(commits) >= 5
        ends = {*range(commits[0].end, done.wal_end, 300_000), *(each.end for each in commits)}
        for end in ends:
            assert wal.last_commit(Lsn(end)) == [each.at for each in commits if each.end <= end][-1]


async def test_the_write_back_begins_when_the_replay_has_ended_and_takes_the_large_files(tmp_path, monkeypatch):
    (tmp_path / "base/5").mkdir(parents=True)
    (tmp_path / "base/5/1").write_bytes(bytes(8 * MB))
    (tmp_path / "base/5/2").write_bytes(bytes(8192))
    signal = tmp_path / "recovery.signal"
    signal.touch()
    started, start_write_back = [], private_replay.start_write_back

    def watched(path):
        start_write_back(path)
        started.append((path.name, signal.exists()))

    class EndsTheReplay:
        async def sleep(self, seconds):
            signal.unlink(missing_ok=True)
            await asyncio.sleep(0)

    monkeypatch.setattr(private_replay, "start_write_back", watched)
    async with private_replay.early_write_back(tmp_path, EndsTheReplay()):
        await until(lambda: len(started) > 1, "a second pass")
    assert set(started) == {("1", False)}


def test_the_meter_counts_the_segments_in_the_title_of_a_child(monkeypatch):
    titles = iter(["checkpointer", *(f"startup recovering {1:08X}{number:016X}" for number in (7, 7, 9, 8, 10))])
    child = SimpleNamespace(cmdline=lambda: [next(titles, "startup")])
    searches = []
    monkeypatch.setattr(
        psutil, "Process", lambda pid: searches.append(pid) or SimpleNamespace(children=lambda: [child])
    )
    meter = ReplayMeter(SimpleNamespace(pid=1), MB)
    assert [replayed for _ in range(100) if (replayed := meter.newly_replayed())] == [2 * MB, MB]
    assert len(searches) == 2


def can_start(data_dir, major=18):
    """Whether a server that another program starts on the folder gets beyond its settings and its control file."""
    server = Server(find_binaries(major), data_dir, free_port())
    program, *options = server.command()
    command = [program, "-C", "shared_memory_size", *options]
    return subprocess.run(command, check=False, capture_output=True, cwd="/", **server.account.popen()).returncode == 0


async def test_nothing_after_the_target_is_replayed():
    async with site() as made:
        lsn, moment = Lsn.parse(await made.write(40)), await made.value("clock_timestamp()")
        await made.write(40)
        for name, target in (("time", Time(moment)), ("lsn", Position(lsn))):
            log = await made.log(name)
            async with made.recover(log, target) as (done, sql):
                check_invariant(await sql(ROWS) == [(40,)], "the replay has passed its target")
            whole = await made.request(replace(log, into=made.home / f"whole-{name}"), target)
            assert log.overlapped
            assert (done.moment, done.last_commit, done.wal_end) == (whole.moment, whole.last_commit, whole.wal_end)


HANGING = """
import asyncio, sys
from tests.support.sites.recovery import *
from threefold.recover.plan.targets import Latest

home, pg_wal, (system, end, hangs_at, port) = Path(sys.argv[1]), Path(sys.argv[2]), map(int, sys.argv[3:])

class HangingLog(FileLog):
    async def read(self, start, end, *, may_stop=False):
        async for timeline, at, data in super().read(start, end):
            if at > hangs_at:
                print("the fetch hangs", flush=True)
                await asyncio.Event().wait()
            yield timeline, at, data

request = RecoveryRequest(Latest(), home / "data", start=StartOptions(find_binaries, port))
stores = {name: FolderStore(home / name) for name in ("S1", "S2", "S3")}
log = HangingLog((pg_wal,), system, 1, Lsn(0), Lsn(end), 2**20)
asyncio.run(recover(request, stores=stores, keyring=KEYRING, clock=CLOCK, progress=NoProgress(), open_log=log.opens()))
"""


@pytest.mark.slow
async def test_a_fetch_that_fails_or_is_killed_opens_no_server():
    async def unavailable(at, data):
        if at > failing:
            raise Unavailable("no store answers")
        return data

    async with site() as made:
        failing = Lsn.parse(await made.write(40))
        await made.write(10)
        with pytest.raises(Unavailable, match="no store answers"):
            async with made.recover(log := await made.log(fault=unavailable)):
                pass
        assert log.overlapped
        assert postmaster_of(log.into) is None
        assert not can_start(log.into)

        where = (log.system_identifier, int(log.end), int(failing))
        command = [sys.executable, "-c", HANGING, made.home, log.folders[0], *map(str, (*where, free_port()))]
        with forked.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                assert await asyncio.to_thread(process.stdout.readline) == b"the fetch hangs\n"
                assert postmaster_of(log.into)
            finally:
                process.kill()

        def promoted():
            return list(log.into.glob("pg_wal/*.history"))

        await until(lambda: promoted() or not postmaster_of(log.into), "end of the server whose recovery was killed")
        check_invariant(not promoted(), "the server was promoted without the whole log")
        check_invariant(not can_start(log.into), "a server can start on an incomplete folder")

        async with made.recover(await made.log()) as (_, sql):
            assert await sql(ROWS) == [(50,)]


@pytest.mark.slow
async def test_an_invalid_record_does_not_pass_for_the_end_of_the_log():
    async def damage(at, data):
        return data[:64] + bytes([data[64] ^ 1]) + data[65:] if at == damaged else data

    async with site() as made:
        end = Lsn.parse(await made.write(5))
        damaged = end - end % MB
        for segments in (2, 50):  # a short log, and a long one
            await made.write(segments)
            with pytest.raises(Damaged, match=f"has ended the replay at {Lsn(damaged)}, before the target"):
                async with made.recover(log := await made.log(fault=damage)):
                    pass
            assert postmaster_of(log.into) is None
            assert not can_start(log.into)
        async with made.recover(await made.log(), Position(Lsn(damaged))) as (_, sql):
            assert await sql(ROWS) == [(4,)]


@pytest.mark.slow
async def test_a_new_tablespace_and_an_uncommitted_drop_wait_for_the_end_of_the_log():
    def links():
        return [(log.into / name).lstat().st_mtime_ns for name in ("pg_wal", f"pg_tblspc/{old}")]

    async def note_links(_, data):
        if postmaster_of(log.into) and (log.into / "postmaster.opts").exists():
            first.append(links())
        return data

    async with site(all_databases=True) as made:
        await made.primary.sql("CREATE DATABASE other")
        old = await new_tablespace(made.primary, "old")
        await snapshot(made.primary, made.stores)
        await made.write(30)
        await made.primary.sql("INSERT INTO in_old VALUES (0)")
        oid = await new_tablespace(made.primary, "fast")
        await made.write(30)
        moment = await made.value("clock_timestamp()")
        await made.primary.sql("DROP DATABASE other")
        await made.write(30)
        log, progress, first = await made.log(fault=note_links), RecordedProgress(), []
        async with made.recover(log, progress=progress, wal_dir=made.home / "wal") as (done, sql):
            assert await sql("SELECT (SELECT count(*) FROM in_old), count(*) FROM in_fast") == [(101, 100)]
            assert links() == first[0]  # the server was using them
            assert list(done.tablespaces[oid].glob("PG_*/*/*"))
            assert log.overlapped
            assert any("the log has CREATE TABLESPACE at" in note for note in progress.output)
        async with made.recover(await made.log("before"), Time(moment)) as (done, sql):
            assert await sql("SELECT 1", "other") == [(1,)]


@pytest.mark.slow
async def test_a_prepared_transaction_keeps_its_segment():
    async with site(max_prepared_transactions="2") as made:
        await made.primary.sql("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'early'")
        await made.write(50)
        log = await made.log()
        async with made.recover(log) as (_, sql):
            await sql("COMMIT PREPARED 'early'")
            assert await sql(ROWS) == [(51,)]
        assert log.overlapped


@pytest.mark.slow
@pytest.mark.parametrize(("name", "starts_over"), [("max_prepared_transactions", True), ("max_wal_senders", False)])
async def test_limits_that_the_log_raises_are_kept(name, starts_over):
    async with site() as made:
        await made.write(30)
        await made.primary.set(**{name: "13"})
        await made.primary.server.stop()
        await made.primary.server.start()
        if starts_over:
            await made.primary.sql("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'late'")
        await made.write(3)
        log, progress = await made.log(), RecordedProgress()
        async with made.recover(log, progress=progress) as (_, sql):
            assert await sql(f"SHOW {name}") == [("13",)]
            assert await sql(f"{ROWS} UNION ALL SELECT count(*) FROM pg_prepared_xacts") == [(33,), (starts_over,)]
        assert log.overlapped
        assert any("the replay begins again" in note for note in progress.output) == starts_over


@pytest.mark.slow
async def test_a_long_log_is_followed_across_a_promotion():
    async with site() as made:
        await made.write(20)
        first = await made.log("second")
        async with made.recover(first, drill=True) as (done, _):  # a drill keeps its segments
            await made.primary.server.stop()
            await done.server.stop()
            done.server.settings["wal_keep_size"] = "1GB"
            await done.server.start()
            end = await replace(made, primary=Cluster(done.server, made.home)).write(30)
        folders = (done.into / "pg_wal", *first.folders)
        log = replace(first, folders=folders, timeline=2, end=Lsn.parse(end), into=made.home / "third", seen=[])
        async with made.recover(log) as (done, sql):
            assert (await sql(ROWS), done.promoted.timeline) == ([(50,)], 3)
        assert log.overlapped


@pytest.mark.slow
async def test_a_crash_inside_postgresql_ends_the_replay():
    async def crash(at, data):
        if at > late and not killed:
            children = psutil.Process(postmaster_of(log.into).pid).children()
            killed.extend(each for each in children if "checkpointer" in " ".join(each.cmdline()))
            killed[0].kill()
            await until(lambda: postmaster_of(log.into) is None, "end of the server")
        return data

    async with site(restart_after_crash="on") as made:
        late, killed = Lsn.parse(await made.write(40)), []
        await made.write(10)
        with pytest.raises(ThreefoldError, match="PostgreSQL"):
            async with made.recover(log := await made.log(fault=crash)):
                pass
        assert not can_start(log.into)
        async with made.recover(await made.log()) as (_, sql):
            assert await sql(ROWS) == [(50,)]


@pytest.mark.slow
async def test_the_result_is_a_copy_if_the_original_returns_during_the_replay(monkeypatch):
    async def last_report():
        return LeaderReport((1, 1), CLOCK.now(), streaming=True)

    async def answering():
        return "db1:5432" if log.overlapped else ""

    monkeypatch.setattr(original_server, "SILENCE_S", 0)
    async with site(all_databases=True) as made:
        await made.write(40)
        log = await made.log()
        async with made.recover(log, protected=ProtectedServer(last_report, answering)) as (done, sql):
            assert done.connections.isolated
            assert "the protected server is back: the replay begins again" in "".join(done.notes)
            assert await sql(ROWS) == [(40,)]
