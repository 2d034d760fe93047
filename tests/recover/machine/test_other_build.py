"""A primary with a complete build of PostgreSQL 18, and a machine that has only the bundled one."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support import conda
from tests.support.ports import free_port
from tests.support.postgres.cluster import QUICK, Cluster, cluster
from tests.support.sites.protect_process import site
from tests.support.sites.recovery import CLOCK, KEYRING, RecordedProgress, read_file_log, snapshot, three_stores
from tests.support.sites.warm_standby import fence_log, query_standby, running_standby, standby_manager
from threefold.features.standby.machine_fit import OPEN_ANYWAY, build_obstacle, machine_faults
from threefold.kernel.errors import BadInput, Refused
from threefold.postgres import binaries
from threefold.postgres.binaries import find_binaries
from threefold.postgres.build import BUILD_OF_SERVER, BUILD_OPTIONS, missing_options
from threefold.postgres.server.process import Server
from threefold.recover.plan.targets import Latest
from threefold.recover.recovery import recover
from threefold.recover.request import RecoveryRequest, StartOptions

pytestmark = pytest.mark.slow
# No setting of the server and no column shows that this value needs lz4.
WRITE = """
SET synchronous_commit = local; SET default_toast_compression = lz4;
CREATE TABLE notes AS SELECT repeat('letter ', 9000) AS text"""
READ = "SELECT pg_column_compression(text), right(text, 7) FROM notes"
LACK = "lacks a PostgreSQL built with ICU, lz4, zstd, TLS and XML"
NO_WAIT = {"synchronous_standby_names": ""}


@pytest.fixture
def complete() -> Path:
    return conda.installed(conda.COMPLETE_POSTGRESQL_18)


async def _move_to(primary: Cluster, programs: Path) -> None:
    await primary.server.stop()
    primary.server.binaries = find_binaries(18, programs)
    await primary.server.start()


def _install(programs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bundled build comes first on PATH."""
    monkeypatch.setenv("PATH", f"{find_binaries(18).bin_dir}:{os.environ['PATH']}:{programs}")


@pytest.mark.parametrize(("major", "expected"), [(15, [*BUILD_OPTIONS]), (18, [])])
async def test_an_ordinary_role_sees_the_build_that_the_program_has(major, expected):
    async with cluster(major) as primary:
        await primary.sql(f"""
            CREATE ROLE plain; GRANT CREATE ON SCHEMA public TO plain; SET ROLE plain;
            CREATE TABLE seen AS SELECT {BUILD_OF_SERVER}""")
        assert await primary.sql("TABLE seen") == [(expected,)]
        assert BUILD_OPTIONS.keys() - missing_options(primary.server.binaries.bin_dir) == set(expected)


def test_the_package_of_dnf_is_found(complete, tmp_path, monkeypatch):
    (tmp_path / "pgsql-18").symlink_to(complete.parent)
    monkeypatch.setattr(binaries, "_RED_HAT", tmp_path)
    assert find_binaries(18).bin_dir == complete


@pytest.mark.parametrize(
    "way_out",
    ["install", "open_anyway", "isolated", "drill"],
)
async def test_production_is_not_opened_with_a_build_that_has_less(complete, monkeypatch, way_out):
    async with cluster(18, all_databases=True, settings={"wal_keep_size": "1GB"}) as primary:
        stores, into, port = three_stores(), primary.folder / "recovered", free_port()
        here = Cluster(Server(primary.server.binaries, into, port, settings=QUICK), primary.folder)
        await _move_to(primary, complete)
        await snapshot(primary, stores)
        await primary.sql(WRITE)

        async def attempt(**options):
            start = StartOptions(find_binaries, port, settings={"fsync": "off"})
            request = RecoveryRequest(Latest(), into, start=start, **options)
            log = (await read_file_log(primary)).opens()
            return await recover(
                request, stores=stores, keyring=KEYRING, clock=CLOCK, progress=RecordedProgress(), open_log=log
            )

        try:
            with pytest.raises(BadInput, match=LACK) as refusal:
                await attempt()
            assert "apt-get install -y postgresql-18" in refusal.value.hint
            assert "--open-anyway" in refusal.value.hint
            assert not into.exists()
            if way_out == "install":
                _install(complete, monkeypatch)
                assert LACK not in str((await attempt()).notes)
                assert await here.sql(READ) == [("lz4", "letter ")]
            else:
                assert LACK in str((await attempt(**{way_out: True})).notes)
        finally:
            here.server.kill()


@pytest.mark.parametrize("way_out", ["install", "install and start", "open anyway"])
async def test_a_standby_reports_its_build_and_is_not_promoted_with_it(complete, monkeypatch, way_out):
    async with site() as env, running_standby(env) as standby:
        await _move_to(env.primary, complete)
        protect = await env.protect()
        await env.primary.sql(WRITE)
        await env.done("snapshot")
        await standby.prepare()
        await standby.runner.start(env.primary.dsn())
        assert LACK in machine_faults(standby.data_dir)[0]
        assert LACK in build_obstacle(standby.data_dir)
        env.primary.server.kill()
        protect.kill()
        await standby.promotion.complete(*await fence_log(env))
        with pytest.raises(Refused, match=LACK) as refusal:
            await standby.promotion.promote(settings=NO_WAIT)
        assert OPEN_ANYWAY in refusal.value.hint
        assert await query_standby(standby, "SELECT pg_is_in_recovery()") == [(True,)]

        if way_out == "open anyway":
            (standby.data_dir / OPEN_ANYWAY).touch()
            assert (await standby.promotion.promote(settings=NO_WAIT)).timeline == 2
            assert not (standby.data_dir / OPEN_ANYWAY).exists()
            return
        _install(complete, monkeypatch)
        async with env.parts() as parts:  # as an agent that was restarted, while the bundled server still runs
            again = standby_manager(parts, env, standby.data_dir, standby.server.port)
            if way_out == "install and start":
                await again.runner.start(None)
            else:
                assert (await again.promotion.promote(settings=NO_WAIT)).timeline == 2
            await again.runner.close()
        assert await query_standby(standby, READ) == [("lz4", "letter ")]
