"""A user of a real Patroni cluster does what Threefold says, and the cluster keeps its fail-over."""

from __future__ import annotations

import asyncio
import re
import shlex
import signal

import pytest

from tests.support.command_line import last_line, threefold
from tests.support.patroni.site import PatroniSite, patroni_site
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.processes import VERB, Process
from tests.support.waiting import TimedOut, observe, until
from threefold.postgres.server.process import Server
from threefold.protect.sites.agent_beacon import read_agent

pytestmark = pytest.mark.slow
NAMES = "synchronous_standby_names"


async def _follow(here: PatroniSite, text: str, names: str) -> None:
    """Runs the first command in ``text``, and waits until every node has these standby names."""
    command = re.search(r"patronictl (edit-config .*)", text)
    assert command, text
    await here.patronictl(*shlex.split(command[1]), "--force", "-q")
    for node in here.nodes:
        query = f"SELECT WHERE current_setting('{NAMES}') = '{names}'"
        await until(lambda node=node, query=query: node.ask(query), f"setting on {node.name}", raises=TimedOut)


async def _printed(here: PatroniSite, verb: str) -> str:
    process = here.run(verb, "--verbose", env={"COLUMNS": "80"})
    await process.ended()
    print(process.output)
    return process.output.replace("\\\n", "")  # as a shell reads a continued command


async def test_the_advice_replaces_the_synchronous_mode_and_keeps_the_fail_over() -> None:
    async with patroni_site(dcs={}) as here:
        first, second = here.nodes
        await here.patronictl(
            "edit-config", "--force", "--set=synchronous_mode=quorum", "--set=synchronous_mode_strict=true"
        )
        await until(lambda: first.ask(f"SELECT WHERE current_setting('{NAMES}') ~ 'n2'"), "mode", raises=TimedOut)
        await here.protect()
        assert "patronictl edit-config one" in await _printed(here, "status")
        said = await _printed(here, "check")
        assert "ALTER SYSTEM" not in said
        assert "pre_promote: threefold catch-up" in said
        await _follow(here, said, "ANY 1 (threefold)")

        await second.set(synchronous_commit="local")
        await until(lambda: second.ask("SELECT FROM pg_replication_slots WHERE slot_name = 'threefold_crm'"), "slot")
        said = " ".join((await _printed(here, "check")).split())
        assert f"synchronous_commit on 127.0.0.1:{second.port} hides the value of Patroni" in said
        assert "threefold_crm is also on the replicas" in said
        await second.sql("ALTER SYSTEM RESET synchronous_commit")
        await second.sql("SELECT pg_reload_conf()")

        first.kill()
        await here.replace_leader()
        waits = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold' AND sync_state = 'quorum'"
        await until(lambda: second.ask(waits), "protection of the new leader", raises=TimedOut)


async def test_the_recovery_site_takes_over_only_when_the_whole_cluster_is_lost() -> None:
    async with patroni_site() as here:
        recovery = (
            f'site = "away"\nstandby = "warm"\ndata_dir = "{here.home}/away/data"\nlisten = "127.0.0.1:{free_port()}"'
        )
        agent_config = here.configure(
            more=f'[recovery]\n{recovery}\n[failover]\npolicy = "automatic"\n', to="agent.toml"
        )
        await here.begin()
        agent = here.run("standby", "--site", "away", log="agent", config=agent_config)

        async def says(words: str) -> bool:
            async with here.parts() as parts:
                return words in repr(await read_agent(parts.stores, "away", parts.keyring))

        try:
            await until(lambda: says("copy_ready=True"), "standby", output=lambda: agent.output, raises=TimedOut)
            assert "omits" not in await _printed(here, "check")
            here.replicas[0].kill_patroni()  # its PostgreSQL runs on, and is never promoted
            here.primary.kill()
            # The log has only the first diagnosis, which may be that the primary has ended.
            await until(lambda: says("is a standby"), "diagnosis", output=lambda: agent.output)
            await observe(10)
            here.replicas[0].kill()
            await until(lambda: says("has 60 s to promote a node"), "grace period", output=lambda: agent.output)
            assert "switch: ordered" not in agent.output
            await agent.wait_for_output("switch: ordered", 300)
        finally:
            agent.kill()
            Server(here.primary.server.binaries, here.home / "away/data", 0).kill()


@pytest.mark.usefixtures("quick_passphrases")
async def test_init_up_and_down_leave_the_settings_to_patroni() -> None:
    async with patroni_site(dcs={}) as here:
        folder, ports = here.home / "own", ",".join(str(node.port) for node in reversed(here.nodes))
        await here.patronictl("edit-config", "--force", "-p", "fsync=on", "-p", "full_page_writes=on")
        dsn = f"host=127.0.0.1,127.0.0.1 port={ports} user={SUPERUSER} dbname=postgres"
        options = ("--database", dsn, "--role", "own", "--port", str(free_port(3)), "--json")
        done = await asyncio.to_thread(threefold, "init", str(folder), *options, PGPASSWORD=PASSWORD)
        assert last_line(done)["manager"] == {"tool": "patroni", "cluster": "one"}, done.stdout

        environment = {"PGPASSWORD": PASSWORD, "THREEFOLD_METRICS_LISTEN": "off"}
        up = Process(["-c", VERB, "up", folder, "--admin", SUPERUSER], here.home / "up.log", environment)
        try:
            await up.wait_for_output("Threefold is running.", 300)
            assert "ALTER SYSTEM" not in up.output
            await _follow(here, up.output.partition("One step is left")[2], "ANY 1 (threefold)")

            refused = await asyncio.to_thread(threefold, "down", str(folder), "--release")
            assert (refused.returncode, up.code) == (3, None), refused.stderr
            await _follow(here, refused.stderr, "")
            done = await asyncio.to_thread(threefold, "down", str(folder), "--release")
            assert done.returncode == 0, done.stderr
            print(up.output, refused.stderr, done.stdout)
            await _follow(here, done.stdout, "")
            assert "slots" not in await here.patronictl("show-config")
        finally:
            up.signal(signal.SIGTERM)
            await up.ended()
        assert not any("=" in (node.server.data_dir / "postgresql.auto.conf").read_text() for node in here.nodes)
