"""The DRaaS server and the files agent follow a promotion, with a real primary and replica."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster
from tests.support.postgres.pair import Pair
from tests.support.postgres.suspended import suspended
from tests.support.sites.protect_process import Site, site
from tests.support.storage.files import stored_contents, write_files
from threefold.postgres.server.process import Server
from threefold.protect.files.wiring.agent_wiring import set_stores

BOTH = "FIRST 2 (threefold, threefold_files)"
FILES = '[[files]]\nname = "attachments"\npath = "uploads"\n'


@asynccontextmanager
async def _with_replica(here: Site) -> AsyncIterator[Pair]:
    old, home = here.primary.server, here.primary.folder / "replica"
    home.mkdir()
    home.chmod(0o777)
    options = ["-D", home / "data", "-d", here.primary.dsn(), "-R", "-c", "fast", "--no-sync"]
    await asyncio.to_thread(here.primary.run, "pg_basebackup", *options)
    server = Server(old.binaries, home / "data", free_port(), socket_dir=home / "socket", settings=old.settings)
    try:
        await server.start()
        yield Pair(here.primary, Cluster(server, home))
    finally:
        await server.stop("immediate")


def _name_hosts(here: Site, *servers: Cluster, more: str = "") -> None:
    hosts, ports = ",".join("127.0.0.1" for _ in servers), ",".join(str(each.server.port) for each in servers)
    text = here.configure(more=more).read_text()
    here.config.write_text(text.replace(f"127.0.0.1 port={here.primary.server.port}", f"{hosts} port={ports}"))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "runs on"])
async def test_commits_and_their_files_continue_on_the_promoted_host(fault: str) -> None:
    async with site(settings={"synchronous_standby_names": BOTH}) as here, _with_replica(here) as two:
        write_files(here.home / "uploads", {"old": b"1"})
        _name_hosts(here, two.primary, two.standby, more=FILES)
        agent = here.run("files", "run", log="agent")
        protecting = await here.protect()
        await two.primary.sql("CREATE TABLE attachments (name text)")
        await two.caught_up()
        with suspended(two.primary) if fault == "hangs" else nullcontext():
            await two.promote()
            write_files(here.home / "uploads", {"new": b"2"})
            await two.standby.sql("INSERT INTO attachments VALUES ('new')")
            async with here.parts() as parts:
                assert await stored_contents(set_stores(parts, "attachments")) == {"old": b"1", "new": b"2"}
        assert "was promoted to timeline 2" in protecting.output
        assert "was promoted to timeline 2" in agent.output
        # While the new primary restarts, the former one is the only writable server.
        await two.standby.server.stop("fast")
        await protecting.wait_for_output("a former primary")
        await two.standby.server.start()
        await two.standby.sql("INSERT INTO attachments VALUES ('later')")
        streams = "SELECT FROM pg_stat_replication WHERE application_name LIKE 'threefold%%'"
        assert not await two.primary.sql(streams)


@pytest.mark.slow
async def test_one_host_that_is_a_replica_is_not_streamed_from() -> None:
    async with site() as here, _with_replica(here) as two:
        _name_hosts(here, two.standby)
        protecting = here.begin_protecting()
        await protecting.wait_for_output("it is a replica, not the primary")
        assert not await two.standby.sql("SELECT FROM pg_replication_slots")
        await two.promote()
        await two.standby.sql("CREATE TABLE confirmed ()")
