"""The catch-up under Patroni, on nodes without keys, for an application with files."""

from __future__ import annotations

import shlex

import pytest

from tests.support.patroni.site import THREEFOLD, PatroniSite, patroni_site
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.sites.catch_up import TOKEN
from tests.support.sites.uploads import Uploads
from tests.support.waiting import until

pytestmark = pytest.mark.slow

FILES = '[[files]]\nname = "uploads"\npath = "uploads"\n'
CONFIRMING = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold_files' AND flush_lsn IS NOT NULL"


async def _start(here: PatroniSite) -> None:
    port = free_port()
    here.configure(more=f'{FILES}[catch_up]\ntoken = "env:TOKEN"\nlisten = "127.0.0.1:{port}"\n')
    here.secrets["TOKEN"] = TOKEN
    for node in here.nodes:
        for name, secret in (("token", TOKEN), ("passfile", f"*:*:*:{SUPERUSER}:{PASSWORD}")):
            (node.folder / name).touch(mode=0o600)
            (node.folder / name).write_text(f"{secret}\n")
            node.give(node.folder / name)
        options = ["--data-dir", str(node.server.data_dir), "--token-file", str(node.folder / "token")]
        options += ["--dsn", f"user={SUPERUSER} passfile={node.folder / 'passfile'}", "--timeout", "4m"]
        hook = f"{THREEFOLD} catch-up --server http://127.0.0.1:{port} {shlex.join(options)}"
        node.settings["postgresql"]["pre_promote"] = hook
    await here.start_cluster()
    await here.primary.sql("CREATE TABLE uploads (path text)")
    (here.home / "uploads").mkdir()
    await here.begin()
    here.run("files", "run", log="files")
    await until(lambda: here.primary.sql(CONFIRMING), "confirming agent")
    await here.sync("FIRST 2 (threefold, threefold_files)")


async def test_commits_of_both_primaries_are_recovered_with_their_files() -> None:
    """The deposed primary runs on, so the agent receives WAL that never enters the log."""
    async with patroni_site(start=False) as here:
        await _start(here)
        uploads, folder, old = Uploads(), here.home / "uploads", here.primary
        async with uploads.running(old, folder):
            await here.keep_behind(5)
            await uploads.progress()
            old.kill_patroni()
            new = await here.replace_leader()
            await here.ledger.progress(new)
        await uploads.check(new, folder)
        async with uploads.running(new, folder):
            await uploads.progress()
        await here.ledger.check(new)
        assert "new part" not in here.processes[0].output

        for process in here.processes:
            process.kill()
        for node in here.nodes:
            node.kill()
        await here.recover("--files-into", here.home / "recovered")
        await uploads.check(here.primary, here.home / "recovered/uploads")
