"""A recovery that is refused after its replay has never been reachable, cannot be started, and can be repeated."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.postgres.cluster import cluster, folder
from tests.support.sites.recovery import COUNT, fill_table, read_file_log, recover_server, snapshot, three_stores
from threefold.kernel.errors import Refused
from threefold.recover.plan.targets import Latest


def _server_log(into: Path) -> str:
    return "".join(path.read_text() for path in into.parent.glob("*.log"))


@pytest.mark.slow
@pytest.mark.parametrize("major", [15, 18])
async def test_an_old_primary_that_returns_during_the_replay_stays_the_only_one(major: int) -> None:
    stores, into = three_stores(), folder("tf-private-") / "data"
    checks: list[bool] = []

    async def returned_during_the_replay() -> None:
        if _server_log(into):
            raise Refused("the old primary may still work")

    async def lost() -> None:
        checks.append((into / "postmaster.pid").exists())

    async with cluster(major) as primary:
        await fill_table(primary, 10)
        await snapshot(primary, stores)
        await fill_table(primary, 10)
        log = await read_file_log(primary)
        with pytest.raises(Refused, match="may still work"):
            async with recover_server(stores, log, Latest(), into=into, last_check=returned_during_the_replay):
                pass
        assert "selected new timeline" in _server_log(into)
        assert "listening on IPv" not in _server_log(into)
        assert not (into / "postmaster.pid").exists()
        assert not (into / "global" / "pg_control").exists()

        async with recover_server(stores, log, Latest(), into=into, last_check=lost) as (_, sql):
            assert checks == [False, False]
            assert await sql(COUNT) == await primary.sql(COUNT)
            assert await sql("SELECT name FROM pg_settings WHERE source = 'command line'") == []
            await sql("CREATE TABLE written ()")
