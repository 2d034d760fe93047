"""A recovery writes only into its own folders, which start only when they are complete, and then in every way."""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import replace
from functools import partial

import pytest

from tests.support.invariant import check_invariant
from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, cluster, folder
from tests.support.processes import until
from tests.support.sites.recovery import (
    CLOCK,
    KEYRING,
    fill_table,
    new_tablespace,
    read_file_log,
    recover_server,
    snapshot,
    three_stores,
)
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.server.control import read_limits
from threefold.postgres.server.process import Server
from threefold.recover.conf_overrides import PROMOTED
from threefold.recover.files.files_request import only_files_remain
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.marker import editing_marker, read_marker
from threefold.recover.machine.first_checks import keep_used_database
from threefold.recover.plan.targets import Latest
from threefold.recover.recovery import recover
from threefold.recover.request import RecoveryRequest
from threefold.recover.server_settings.server_files import ServerFiles
from threefold.recover.snapshot.preparation import Preparation
from threefold.recover.wal.wal_files import BackgroundWal
from threefold.storage.files.choice import parse_moment

INSERT = "INSERT INTO customer (name, note) VALUES ('one', 'x')"


@pytest.fixture
def home():
    made = folder("tf-folders-")
    yield made
    shutil.rmtree(made)


def _files(tree):
    return {path: path.read_bytes() for path in tree.rglob("*") if path.is_file()}


async def _unstarted(stores, log, into):
    parts = {"stores": stores, "keyring": KEYRING, "clock": CLOCK, "progress": NoProgress()}
    return await recover(RecoveryRequest(Latest(), into), **parts, open_log=log.opens())


async def _is_primary(server):
    return server.ready() and server.in_production()


async def test_tablespaces_of_the_log_and_the_wal_get_folders_of_their_own(home) -> None:
    stores = three_stores()
    async with cluster(18, settings={"wal_keep_size": "64MB"}) as primary:
        await primary.sql("ALTER SYSTEM SET work_mem = '7MB'")
        (primary.server.data_dir / PROMOTED).write_text("work_mem = '1MB'\n")  # of a recovery that Patroni started
        await primary.sql("SELECT pg_reload_conf()")
        await snapshot(primary, stores)
        kept, lost = await new_tablespace(primary, "kept"), await new_tablespace(primary, "lost")
        log = await read_file_log(primary)
        primary.server.kill()
        shutil.rmtree(primary.folder / "lost")
        old = _files(primary.folder / "kept")
        recovered = partial(recover_server, stores, log, Latest(), into=home / "data")

        with pytest.raises(BadInput, match="no tablespace 5") as raised:
            async with recovered(tablespaces={5: home / "mapped"}):
                pass
        assert f"{lost} ({primary.folder}/lost)" in raised.value.hint
        with pytest.raises(Refused, match="kept is not empty"):
            async with recovered(tablespaces={kept: primary.folder / "kept"}):
                pass
        assert not list(home.iterdir())

        async with recovered(tablespaces={lost: home / "mapped"}, wal_dir=home / "wal") as (done, sql):
            await sql("UPDATE in_kept SET id = 0; UPDATE in_lost SET id = 0")
            await sql("CHECKPOINT")
            assert await sql("SELECT (SELECT count(*) FROM in_kept), count(*) FROM in_lost") == [(100, 100)]
            places = {kept: home / "data-tablespaces" / str(kept), lost: home / "mapped"}
            found = await sql("SELECT oid, pg_tablespace_location(oid) FROM pg_tablespace WHERE oid > 16000")
            assert dict(found) == {oid: str(place) for oid, place in places.items()}
            assert await sql("SHOW work_mem") == [("7MB",)]
            assert done.tablespaces == places
            assert (home / "data" / "pg_wal").readlink() == home / "wal"
            assert (home / "wal" / "00000002.history").exists()
        assert _files(primary.folder / "kept") == old
        assert not (primary.folder / "lost").exists()


@pytest.mark.slow
async def test_the_files_follow_a_server_that_was_used_after_its_recovery_was_killed(home, monkeypatch) -> None:
    stores, into = three_stores(), home / "data"
    monkeypatch.setattr(Preparation, "finish", lambda self, now: None)
    async with cluster(18) as primary:
        await fill_table(primary, 10)
        await snapshot(primary, stores)
        log = await read_file_log(primary)
        async with recover_server(stores, log, Latest(), into=into, files=True, isolated=True) as (done, sql):
            monkeypatch.undo()
            keep_used_database(into, "latest", CLOCK.now())
            assert not only_files_remain(into, Latest())  # without a commit, the database is recovered again
            await sql(INSERT)
            keep_used_database(into, "immediate", CLOCK.now())
            assert not only_files_remain(into, Latest())
            keep_used_database(into, "latest", CLOCK.now())
            assert only_files_remain(into, Latest())
            assert parse_moment(read_marker(into).files.moment) == done.moment
            assert read_marker(into).isolated is True


def _as_if_killed(done) -> None:
    """Leaves the marker of a recovery that was killed after its server had started."""
    with editing_marker(done.into) as marker:
        marker.finished = False
        marker.replay_end = done.wal_end
        marker.segment_size = 2**24


async def test_a_folder_cannot_start_until_it_is_complete_and_is_kept_once_it_was_used(home, monkeypatch) -> None:
    def killed(*_, **__):
        raise InterruptedError

    stores = three_stores()
    async with cluster(18) as primary:
        await primary.set(restore_command="false")  # without one, PostgreSQL itself refuses to start a recovery
        await fill_table(primary, 10)
        await snapshot(primary, stores)
        log, server = await read_file_log(primary), Server(primary.server.binaries, home / "data", free_port())
        for owner, step in ((BackgroundWal, "finish"), (ServerFiles, "_write")):
            with monkeypatch.context() as patch:
                patch.setattr(owner, step, killed)
                patch.setattr(Destination, "withhold", lambda _: None)  # a killed process does not clean up
                with pytest.raises(BadInput):
                    await _unstarted(stores, log, home / "data")
            server.prepare_folders()
            with subprocess.Popen(server.command(), stderr=subprocess.PIPE, **server.account.popen()) as run:
                await until(lambda run=run: run.poll() is not None or server.ready(), "end of the start")
                started = run.poll() is None
                server.kill()
                check_invariant(not started, "a server has started on an incomplete folder")
                refusal = run.stderr.read()
            assert run.returncode != 0
            assert b"pg_control" in refusal or b"recovery.conf" in refusal

        async with recover_server(stores, log, Latest(), into=home / "data") as (done, _):
            _as_if_killed(done)
        async with recover_server(stores, log, Latest(), into=home / "data") as (done, sql):  # it has no commit yet
            _as_if_killed(done)
            await sql(INSERT)
        with pytest.raises(Refused, match="may have newer changes"):
            await _unstarted(stores, log, home / "data")


@pytest.mark.slow
async def test_a_start_without_the_recovery_settings_follows_timelines_and_raised_limits(home) -> None:
    """Patroni removes these settings and the signal file, and takes the limits from the control file."""
    stores = three_stores()
    async with cluster(18, settings={"wal_keep_size": "64MB"}) as primary:
        await fill_table(primary, 10)
        await snapshot(primary, stores)
        first = await read_file_log(primary)
        primary.server.kill()
        async with recover_server(stores, first, Latest(), into=home / "second") as (done, sql):
            await sql("ALTER SYSTEM SET max_prepared_transactions = 3")
            await done.server.stop()
            await done.server.start()
            await sql(f"BEGIN; {INSERT}; PREPARE TRANSACTION 'one'")
            await sql("COMMIT PREPARED 'one'")
            ((end,),) = await sql("SELECT pg_current_wal_flush_lsn()::text")
        log = replace(first, folders=(done.into / "pg_wal", *first.folders), timeline=2, end=Lsn.parse(end))
        await _unstarted(stores, log, home / "data")
        server = Server(primary.server.binaries, home / "data", free_port(), settings=read_limits(home / "data"))
    assert {path.stat().st_uid for path in server.data_dir.rglob("*")} == {server.account.uid}
    (server.data_dir / "recovery.signal").unlink()
    (server.data_dir / "postgresql.auto.conf").write_text("")
    try:
        await server.start(wait=False)
        await until(partial(_is_primary, server), "the end of the replay")
        assert await Cluster(server, home).sql("SELECT count(*) FROM customer") == [(11,)]
    finally:
        server.kill()


def test_no_tablespace_goes_into_a_container_whose_data_folder_is_a_volume(tmp_path, monkeypatch):
    data = tmp_path / "data"
    monkeypatch.setattr(f"{Destination.__module__}.ends_with_container", lambda path: not path.is_relative_to(data))
    with pytest.raises(BadInput, match="data-tablespaces/7 is in no volume"):
        Destination(data, {7: tmp_path / "data-tablespaces/7"}).check()
