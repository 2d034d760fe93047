"""`recover --reuse` replaces a stopped server's database in its own folders, and loses nothing that the stores lack."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.invariant import check_invariant
from tests.support.postgres.cluster import Cluster, cluster
from tests.support.sites.recovery import (
    CLOCK,
    COUNT,
    KEYRING,
    FileLog,
    fill_table,
    new_tablespace,
    read_file_log,
    recover_server,
    snapshot,
    three_stores,
)
from threefold.kernel.errors import BadInput, Damaged, NotFound, Refused, ThreefoldError
from threefold.kernel.output.progress import NoProgress
from threefold.recover.folder.destination import Destination
from threefold.recover.folder.marker import Marker
from threefold.recover.machine.first_checks import sole_recovery
from threefold.recover.plan.targets import Latest, Time
from threefold.recover.recovery import recover
from threefold.recover.request import RecoveryRequest
from threefold.recover.reuse import aside_files, replacement
from threefold.recover.reuse.old_folder import OldFolder, find_old_folder

MB = 2**20
SETTINGS = {"wal_keep_size": "64MB", "autovacuum": "off"}


async def _stored_log(primary: Cluster, copy: Path) -> FileLog:
    log = await read_file_log(primary, segment_size=MB)
    shutil.copytree(log.folders[0], copy)
    return replace(log, folders=(copy,))


async def _reuse(stores, log: FileLog, into: Path, **options):
    request = RecoveryRequest(**{"target": Latest(), "into": into, "reuse": True, **options})
    return await recover(
        request, stores=stores, keyring=KEYRING, clock=CLOCK, progress=NoProgress(), open_log=log.opens()
    )


def _files(tree: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in tree.rglob("*") if path.is_file()}


def _link(path: Path, target: Path) -> None:
    path.rename(target)
    path.symlink_to(target)


async def test_only_differences_are_fetched_and_other_files_are_kept(tmp_path: Path) -> None:
    stores = three_stores()
    async with cluster(18, wal_segment_size=MB, settings=SETTINGS, start=False) as primary:
        home, data = primary.folder, primary.server.data_dir
        _link(data / "pg_wal", home / "wal")
        await primary.server.start()
        await fill_table(primary, 20_000)
        rows, early = await primary.sql(COUNT), await new_tablespace(primary, "early")
        await snapshot(primary, stores)
        middle = await new_tablespace(primary, "middle")
        ((at, table),) = await primary.sql("SELECT clock_timestamp(), pg_relation_filepath('customer')")
        await new_tablespace(primary, "late")
        await primary.sql("CREATE UNLOGGED TABLE cache AS SELECT 1; DROP TABLE in_early")
        await primary.sql("SELECT pg_create_physical_replication_slot('of_the_old_server')")
        ((cache,),) = await primary.sql("SELECT pg_relation_filepath('cache')")
        log = await _stored_log(primary, tmp_path / "log")
        await primary.server.stop("fast")

        times = (data / table).stat()
        with (data / table).open("r+b") as file:
            file.write(bytes(8192))
        os.utime(data / table, ns=(times.st_atime_ns, times.st_mtime_ns))
        _link(data / "postgresql.conf", home / "linked.conf")
        moved = {"pg_ident.conf", "base/dump.sql", "pg_wal/notes"}
        staying = [home / "linked.conf", home / "early/notes", home / "wal/lost+found/1"]
        for path in (*(data / name for name in moved), *staying):
            path.parent.mkdir(exist_ok=True)
            path.write_text("# by hand")

        async with recover_server(stores, log, Time(at), into=data, reuse=True) as (done, sql):
            assert await sql(COUNT) == rows
            assert await sql("SELECT slot_name FROM pg_replication_slots") == []
            assert await sql("SELECT count(*) FROM in_early JOIN in_middle USING (id)") == [(100,)]
        assert done.bytes_fetched < done.bytes_needed / 3
        assert done.tablespaces == {early: home / "early", middle: home / "middle"}
        assert ((data / "pg_wal").readlink(), list((home / "late").iterdir())) == (home / "wal", [])
        (aside,) = home.glob("data.replaced/*/data")
        assert {str(path.relative_to(aside)) for path in _files(aside)} == {*moved, cache, "postgresql.conf"}
        assert {path.read_text() for path in (*(aside / name for name in moved), *staying)} == {"# by hand"}
        assert any(str(aside) in note for note in done.notes)


async def test_a_refusal_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stores = three_stores()
    async with cluster(18, wal_segment_size=MB, settings=SETTINGS) as primary:
        home, data = primary.folder, primary.server.data_dir
        oid = await new_tablespace(primary, "fast")
        await snapshot(primary, stores)
        short = await _stored_log(primary, tmp_path / "short")
        await fill_table(primary, 10)
        log = await _stored_log(primary, tmp_path / "log")
        with pytest.raises(Refused, match="PostgreSQL is running"):
            await _reuse(stores, log, data)
        shutil.copytree(data, tmp_path / "copy", symlinks=True, ignore=shutil.ignore_patterns("base", "pg_wal"))
        with pytest.raises(Refused, match=f"uses {home}/fast"):
            await _reuse(stores, log, tmp_path / "copy")
        interrupted = OldFolder(Destination(tmp_path / "copy", {oid: home / "fast"}), log.extent.system_identifier)
        marker = Marker(system_identifier=interrupted.system_identifier, reused=interrupted.record())
        interrupted.folders.claim(marker, rebuild=True)
        with pytest.raises(Refused, match=f"uses {home}/fast"):
            await _reuse(stores, log, tmp_path / "copy", reuse=False)
        await primary.server.stop("fast")

        async def refused(why: str, log: FileLog = log, into: Path = data, **options) -> None:
            before = _files(home)
            with pytest.raises((Refused, BadInput, Damaged, NotFound), match=why):
                await _reuse(stores, log, into, **options)
            check_invariant(_files(home) == before, f"a refused recovery has changed files: {why}")

        await refused("is not empty", reuse=False)
        await refused("not a PostgreSQL data folder", into=home)
        await refused("cannot find the last commit", short)
        for path, why in ((data / "postmaster.pid", "may be running"), (home / "fast/PG_14_202107181", "is not part")):
            path.touch()
            await refused(why)
            path.unlink()
        control = data / "global/pg_control"
        own = control.read_bytes()
        control.write_bytes(bytes(8) + own[8:])
        await refused("contains database system 0")
        control.write_bytes(own)
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
            await refused("0 bytes free")
        with pytest.raises(Refused, match="PostgreSQL is running"):
            await _reuse(stores, log, data, last_check=primary.server.start)
        assert await primary.sql("SELECT count(*) FROM customer") == [(10,)]
        await primary.server.stop("fast")
        for store in stores.values():
            await store.delete([each.key for each in (await store.list("packs/")).objects])
        await refused("packs/")


async def test_the_commits_of_another_history_need_consent_also_after_their_wal_is_gone(tmp_path: Path) -> None:
    stores = three_stores()
    async with cluster(18, wal_segment_size=MB, settings=SETTINGS) as primary:
        await snapshot(primary, stores)
        copy, early = primary.folder / "copy", await _stored_log(primary, tmp_path / "early")
        await fill_table(primary, 20_000)
        log = await _stored_log(primary, tmp_path / "log")
        async with recover_server(stores, early, Latest(), into=copy) as (done, sql):
            await sql("CREATE TABLE only_here ()")
            await done.server.stop("fast")
            with pytest.raises(Refused, match="cannot find the last commit"):
                await _reuse(stores, log, copy)
            await done.server.start()
            await sql("ALTER SYSTEM SET wal_keep_size = 0")
            await done.server.stop("fast")
            await done.server.start()
            await sql("SELECT pg_switch_wal()")
            await done.server.stop("fast")
        with pytest.raises(Refused, match="does not show that the stores have all"):
            await _reuse(stores, log, copy)
        assert any("--accept-loss" in note for note in (await _reuse(stores, log, copy, accept_loss=True)).notes)


async def test_an_interrupted_reuse_cannot_start_and_is_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_, **__):
        raise RuntimeError("interrupted")

    stores = three_stores()
    async with cluster(18, wal_segment_size=MB, settings=SETTINGS) as primary:
        data = primary.server.data_dir
        await snapshot(primary, stores)
        oid = await new_tablespace(primary, "fast")
        log = await _stored_log(primary, tmp_path / "log")
        await new_tablespace(primary, "late")
        (primary.folder / "late/lost+found").mkdir()
        await primary.server.stop("immediate")
        (data / "notes").write_text("by hand")
        for step in (
            (aside_files, "set_aside"),
            (Destination, "claim"),
            (replacement, "delete_unknown_files"),
            (Destination, "release"),
        ):
            with monkeypatch.context() as patch:
                patch.setattr(*step, interrupt)
                with pytest.raises(RuntimeError, match="interrupted"):
                    await _reuse(stores, log, data, accept_loss=True)
            with pytest.raises(ThreefoldError, match="pg_control"):
                await primary.server.start()
        async with recover_server(stores, log, Latest(), into=data, reuse=True) as (done, sql):
            assert await sql("SELECT count(*) FROM in_fast") == [(100,)]
        assert done.tablespaces == {oid: primary.folder / "fast"}
        assert list(_files(primary.folder / "data.replaced").values()) == [b"by hand"]


async def test_a_copied_folder_does_not_overwrite_the_tablespace_of_its_stopped_original() -> None:
    async with cluster(18, wal_segment_size=MB, settings=SETTINGS) as primary:
        await new_tablespace(primary, "fast")
        await primary.server.stop("fast")
        data = primary.server.data_dir
        copy = shutil.copytree(data, primary.folder / "elsewhere/copy", symlinks=True)
        with pytest.raises(Refused, match=r"data also uses .*fast"):
            find_old_folder(copy, {}, reuse=True)
        copy.rename(data.with_name("backup"))
        with pytest.raises(Refused, match=r"backup also uses .*fast"):
            find_old_folder(data, {}, reuse=True)


def test_a_folder_is_locked_when_the_recovery_has_created_it(tmp_path: Path) -> None:
    with sole_recovery(tmp_path / "new") as first, sole_recovery(tmp_path / "new") as second:
        (tmp_path / "new").mkdir()
        first()
        first()
        with pytest.raises(Refused, match="another recovery is running"):
            second()
