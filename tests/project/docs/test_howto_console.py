"""The how-to page of the console."""

from __future__ import annotations

import re

import pytest

from tests.support.console import request
from tests.support.docs.guide import Guide
from tests.support.docs.terminal import terminal
from tests.support.ports import free_port


@pytest.mark.slow
async def test_the_printed_link_opens_the_console_while_no_store_runs() -> None:
    async with terminal() as shell:
        assert (await shell.run(f"threefold init crm --port {free_port(10)}")).code == 0
        guide = Guide("docs/howto/use-the-console.md", shell, {})
        server = await guide.start("the console is served")
        await guide.rest()
        link = re.findall(r"http://\S+", (await shell.run("threefold console --link")).output)[0]
        assert link not in server.output
        assert "No job yet" in (await request(f"{link}/s/crm/jobs")).text
        assert await server.interrupt() == 0
