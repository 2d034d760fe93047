"""The how-to pages about a PostgreSQL and stores of one's own."""

from __future__ import annotations

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.own_site import application, own
from tests.support.docs.pages import blocks, spans
from tests.support.docs.terminal import UP, Terminal, terminal
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD
from tests.support.sites.protect_process import Site

STREAMING = '"streaming"'
_BUCKETS = ("S1", "S2")


@pytest.mark.slow
async def test_leave() -> None:
    """The system has two buckets and a folder as its stores, a mix that no other page has."""
    async with application() as (here, shell, words):
        buckets = [f"--store 's3://crm-dr/crm?endpoint=http://127.0.0.1:{here.stores[name].port}'" for name in _BUCKETS]
        database = f"--database postgresql://crm@{words['localhost/crm']} --files srv/uploads"
        init = await shell.run(
            f"threefold init dr --port {free_port(3)} {database} {' '.join(buckets)} --store mnt/disk"
        )
        assert init.code == 0, init.output
        up = await shell.start("threefold up dr --admin postgres", UP)
        assert ": protected" in up.output
        page = "docs/howto/leave.md"
        (eject,) = (each.text for each in spans(page) if each.text.startswith("threefold eject"))
        ejected = await shell.run(eject.replace("/mnt/disk/crm", "exported"))
        assert ejected.code == 0, ejected.output
        assert (shell.home / "exported/README.md").exists()
        await Guide(page, shell).rest()
        assert await up.ended() == 0
        assert await here.primary.sql("SHOW synchronous_standby_names") == [("",)]
        assert await here.primary.sql("SELECT FROM pg_replication_slots") == []


@pytest.mark.slow
async def test_protect_an_existing_postgresql() -> None:
    page = "docs/howto/protect-an-existing-postgresql.md"
    role, admits, waits = (block.text for block in blocks(page) if block.language in {"sql", "text"})
    async with own() as (here, shell):
        server, port = here.primary.server, free_port()
        await server.stop()
        del server.settings["synchronous_standby_names"]  # the page sets it
        await server.start()
        guide = Guide(page, shell, {"5499": str(port)})
        for statement in [*role.split(";\n"), f"ALTER ROLE threefold PASSWORD '{PASSWORD}'"]:
            await here.primary.sql(statement)
        hba = server.data_dir / "pg_hba.conf"
        hba.write_text(admits.replace("hostssl", "host").replace("203.0.113.7/32", "127.0.0.1/32") + hba.read_text())
        await here.primary.sql("SELECT pg_reload_conf()")
        here.config.write_text(here.config.read_text().replace("user=admin", "user=threefold"))

        assert "Ready." in await guide.run()
        protect = await guide.start(STREAMING)
        await guide.to("threefold verify")
        for statement in waits.split(";\n"):
            await here.primary.sql(statement)
        await here.sync()
        await here.primary.sql("CREATE TABLE notes AS SELECT 'saved' AS text")
        await guide.rest()
        found = await shell.run(
            f'PGPASSWORD="$PRIMARY_PASSWORD" psql -h 127.0.0.1 -p {port} -U admin postgres -c "TABLE notes"'
        )
        assert "saved" in found.output
        assert await protect.interrupt() == 0


@pytest.mark.slow
async def test_a_second_server_and_other_stores() -> None:
    async with own() as (here, shell):
        lost = here.stores["S2"]
        lost.kill()
        here.secrets["S2_SECRET"] = "known-in-this-test-only"
        shell.variable("S2_SECRET", here.secrets["S2_SECRET"])
        (shell.home / "s2.keys").touch(mode=0o600)
        (shell.home / "s2.keys").write_text(f"S2 {here.secrets['S2_SECRET']}\n")
        serve = f"threefold storage serve --data {lost.data} --listen 127.0.0.1:{lost.port} --credentials s2.keys"
        first = await shell.start(serve, "serving")

        protect = await shell.start("threefold protect", STREAMING)
        await here.sync()
        await here.done("snapshot")
        guide = Guide("docs/howto/second-protection-service.md", shell, {"/etc/threefold.toml": str(here.config)})
        second = await guide.start("waiting: a leader may be alive")
        await guide.rest()
        assert await protect.interrupt() == 0
        await second.says(STREAMING)

        await first.interrupt()
        await Guide("docs/howto/troubleshoot.md", shell).repeat()
        lost.wipe()
        places = {"/srv/s2": str(lost.data), "127.0.0.1:9201": f"127.0.0.1:{lost.port}"}
        await Guide("docs/howto/replace-a-store.md#restore-a-lost-store", shell, places).start("serving")
        await here.whole()

        await _replace(here, shell)


async def _replace(here: Site, shell: Terminal) -> None:
    """S2 by S4 with the command, and then S3 by S5 with the section of the page."""
    urls = {}
    for name in ("S4", "S5"):
        urls[name] = f"http://127.0.0.1:{(await here.add_store(name)).port}"
        shell.variable(f"{name}_KEY", name)
        shell.variable(f"{name}_SECRET", here.secrets[f"{name}_SECRET"])
    bucket = f"'s3://crm-dr/threefold?endpoint={urls['S4']}&at_site=false'"
    page = "docs/howto/replace-a-store.md#replace-a-store"
    guide = Guide(page, shell, {"sftp://dr@three.example.com/home/dr/crm": bucket})
    await guide.run()

    (section,) = (block.text for block in blocks(page) if block.language == "toml")
    here.config.write_text(f"{here.config.read_text()}\n{section.replace('https://s5.example:9101', urls['S5'])}")
    await guide.run()  # --dry-run
    await guide.run()
    await guide.run(code=3)  # there is nothing to abandon any more


@pytest.mark.slow
async def test_a_store_on_a_disk_of_ones_own() -> None:
    async with terminal() as shell:
        guide = Guide("docs/howto/stores/own.md", shell, {"0.0.0.0:9101": f"127.0.0.1:{free_port()}"})
        await guide.to("threefold storage serve")
        made = await shell.run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s1.example "
            "-keyout s1.key -out s1.pem"
        )
        assert made.code == 0, made.output
        server = await guide.start("serving")
        assert await server.interrupt() == 0


@pytest.mark.slow
async def test_many_systems() -> None:
    async with own() as (here, shell):
        (shell.home / "crm.toml").symlink_to(here.config)
        shell.variable("THREEFOLD_SYSTEMS_DIR", str(shell.home))
        guide = Guide("docs/howto/many-systems.md", shell)
        await guide.run()
        protect = await guide.start(STREAMING)
        await guide.run()
        await here.whole()
        assert "1 system: 1 protected" in await guide.run()
        await guide.rest()
        assert await protect.interrupt() == 0
