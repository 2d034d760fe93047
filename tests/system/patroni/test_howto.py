"""Follows the guide for Patroni on a real cluster, with the hook and the methods as the page has them."""

from __future__ import annotations

import os

import pytest
import yaml

from tests.support.docs.guide import Guide
from tests.support.docs.pages import blocks
from tests.support.docs.terminal import terminal
from tests.support.patroni.ledger import Ledger
from tests.support.patroni.nodes import PROGRAMS, Node, merged
from tests.support.patroni.site import THREEFOLD, PatroniSite, patroni_site
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PAGE = "docs/howto/patroni.md"


def add_hook(here: PatroniSite, node: Node, port: int) -> None:
    token = node.write_private("token", (here.home / "catch-up.token").read_text())
    (text,) = [block.text for block in blocks(f"{PAGE}#3-add-the-hook")]
    words = {"threefold catch-up": f"{THREEFOLD} catch-up", "/pg/data": node.server.data_dir}
    words |= {"/etc/patroni/catch-up.token": token, "https://dr1:8096": f"http://127.0.0.1:{free_port()}"}
    for written, ours in (words | {"https://dr2:8096": f"http://127.0.0.1:{port}"}).items():
        text = text.replace(written, str(ours))
    node.settings = merged(node.settings, yaml.safe_load(text))
    node.write_settings()


async def test_the_guide_gives_a_fail_over_without_loss() -> None:
    async with patroni_site(dcs={"synchronous_mode": True}, start=False) as here:
        for node in here.nodes:
            node.settings["postgresql"]["parameters"] |= {"unix_socket_directories": str(node.folder), "fsync": "on"}
            node.settings["postgresql"]["pg_hba"].append("local all all peer")
        await here.start_cluster()
        first, second = here.nodes
        await first.sql(f"CREATE ROLE {first.server.account.name} LOGIN SUPERUSER")
        port = free_port()
        (here.home / "catch-up.token").touch(0o600)
        (here.home / "catch-up.token").write_text("the-token-of-the-catch-up\n")
        here.configure(more=f'[catch_up]\ntoken = "file:catch-up.token"\nlisten = "127.0.0.1:{port}"\n')
        variables = {"THREEFOLD_CONFIG": str(here.config), "PATRONICTL_CONFIG_FILE": os.fspath(first.file)}
        async with terminal(**here.environment(), **variables) as shell:
            words = {
                "patronictl": str(PROGRAMS / "patronictl"),
                "list main": "list",
                " main": " one --force",
                "db2": second.name,
            }
            guide = Guide(PAGE, shell, words)
            await guide.to("threefold protect")
            await guide.start("streaming")
            await guide.to("patronictl reload")
            for node in here.nodes:
                add_hook(here, node, port)
            await guide.to("threefold check")
            await here.until_commits_wait()
            await guide.rest()
            assert second.hook_times()

            here.primary, here.ledger = second, Ledger(here.nodes)
            await until(second.leads, "switchover")
            await here.settled()
            await here.ledger.progress(await here.lose_leader(lag=20))
            await here.ledger.check(first)
