"""The first evening at 80 columns: `up`, `status` and `check` say little, and only in the user's words."""

import pytest

from tests.support.docs.terminal import UP, terminal
from tests.support.plain_output import assert_plain
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_an_existing_database_from_its_first_start_through_a_failed_store_to_the_stop():
    async with cluster(18, settings={"fsync": "on"}) as primary, terminal(COLUMNS="80", PGPASSWORD=PASSWORD) as shell:
        database = f"postgresql://{SUPERUSER}@127.0.0.1:{primary.server.port}/postgres"
        options = f"--database {database} --files uploads --max-wait 30s --port {free_port(10)}"
        await shell.run(f"mkdir uploads; touch uploads/offer; threefold init dr {options}")
        up = await shell.start(f"threefold up dr --admin {SUPERUSER}", UP)
        assert_plain(up.output, max_lines=40)
        log = shell.home / "dr/log/up.log"
        assert "ALTER SYSTEM SET synchronous_standby_names" in log.read_text()
        assert_plain((await shell.run("threefold status")).output, max_lines=12)
        assert_plain((await shell.run("threefold check")).output)
        assert "RPO now" in (await shell.run("threefold status --verbose")).output
        assert "✓ wal_level" in (await shell.run("threefold check --verbose")).output

        await until(lambda: "the protection works" in log.read_text(), "the first observation")
        await shell.run("kill -STOP $(cat dr/run/S3.pid)")
        await up.says("store S3 is unavailable")
        await shell.run("kill -CONT $(cat dr/run/S3.pid)")
        await up.says("store S3 is available again")
        await up.interrupt()
        stopped = (await shell.run("threefold status")).output
        assert_plain(stopped)
        assert "hint: threefold up" in stopped


async def test_the_included_crm_at_its_first_start_and_after_a_recovery():
    async with terminal(COLUMNS="80") as shell:
        await shell.run(f"threefold init crm --port {free_port(10)}")
        for command in ("threefold up crm", "rm -r crm/primary; threefold up crm --recover"):
            up = await shell.start(command, UP)
            assert_plain(up.output, max_lines=40)
            await up.interrupt()
