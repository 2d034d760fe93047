"""A replica for Patroni is made only if the server that it must follow continues the log."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import BOTH, QUICK, Cluster, cluster
from tests.support.sites.recovery import (
    CLOCK,
    COUNT,
    KEYRING,
    FaultyStore,
    FileLog,
    fill_table,
    new_tablespace,
    read_file_log,
    snapshot,
    three_stores,
)
from tests.support.waiting import until
from threefold.features.standby.patroni_replica import make_replica
from threefold.features.standby.standby_restore import CopyDeps
from threefold.kernel.errors import Refused
from threefold.kernel.output.progress import NoProgress
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.process import Server
from threefold.recover.postgresql_conf import of_file


async def replica(stores: dict[str, FaultyStore], log: FileLog, into: Path, source: Cluster) -> None:
    deps = CopyDeps(stores, KEYRING, CLOCK, NoProgress(), find_binaries, log.opens())
    await make_replica(deps, into, source=source.dsn())


def server_on(into: Path, primary: Cluster, **settings: str) -> Cluster:
    return Cluster(Server(primary.server.binaries, into, free_port(), settings=QUICK | settings), primary.folder)


@pytest.mark.parametrize("major", BOTH)
async def test_the_replica_replays_the_log_and_then_streams(major: int) -> None:
    stores = three_stores()
    async with cluster(major) as primary:
        await fill_table(primary, 10)
        await snapshot(primary, stores)
        await fill_table(primary, 10)
        into = primary.folder / "replica"
        await replica(stores, await read_file_log(primary), into, primary)
        assert of_file(into / "postgresql.auto.conf") == {}
        await fill_table(primary, 10)
        made, expected = server_on(into, primary, primary_conninfo=primary.dsn()), await primary.sql(COUNT)

        async def follows() -> bool:
            return await made.sql(COUNT) == expected

        try:
            await made.server.start()
            await until(follows, "the primary's rows")
            assert await made.sql("SELECT pg_is_in_recovery()") == [(True,)]
        finally:
            made.server.kill()


@pytest.mark.slow
async def test_a_server_that_does_not_continue_the_log_is_refused_before_the_restore() -> None:
    stores = three_stores()
    async with cluster(18) as primary, cluster(18) as twin, cluster(18, fresh=True) as other:
        await snapshot(primary, stores)
        await fill_table(primary, 10)
        log, into = await read_file_log(primary), primary.folder / "replica"
        with pytest.raises(Refused, match="another database"):
            await replica(stores, log, into, other)
        with pytest.raises(Refused, match="the primary only"):
            await replica(stores, log, into, twin)
        await twin.sql("SELECT pg_logical_emit_message(true, 'x', repeat('x', 50000000))")
        with pytest.raises(Refused, match="other changes"):
            await replica(stores, log, into, twin)
        for _ in range(2):
            await primary.sql("SELECT pg_logical_emit_message(true, 'x', 'x'), pg_switch_wal()")
        log.folders = (shutil.copytree(log.folders[0], primary.folder / "log"),)
        await primary.sql("CHECKPOINT")
        with pytest.raises(Refused, match="has removed its WAL"):
            await replica(stores, log, into, primary)
        assert not into.exists()


@pytest.mark.slow
async def test_tablespaces_have_the_primarys_paths_and_never_its_files() -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await new_tablespace(primary, "early")
        await snapshot(primary, stores)
        await new_tablespace(primary, "late")
        log, into = await read_file_log(primary), primary.folder / "replica"
        for name in ("early", "late"):
            with pytest.raises(Refused, match=f"{name} is not empty"):
                await replica(stores, log, into, primary)
            # Patroni deletes the folders to which the links of a failed replica lead.
            assert name not in [link.readlink().name for link in into.glob("pg_tblspc/*")]
            (primary.folder / name).rename(primary.folder / f"{name}-on-another-machine")
        await replica(stores, log, into, primary)
        primary.server.kill()
        made = server_on(into, primary)
        try:
            await made.server.start()
            await made.server.promote()
            assert await made.sql("SELECT count(*) FROM in_early JOIN in_late USING (id)") == [(100,)]
            assert {link.readlink() for link in into.glob("pg_tblspc/*")} == {
                primary.folder / name for name in ("early", "late")
            }
        finally:
            made.server.kill()
