"""Two writable servers in the dsn are a critical state that names both; a host that hangs is none."""

from __future__ import annotations

import shutil
import socket

import pytest

from tests.support.monitoring.receivers import webhook
from tests.support.monitoring.scraping import prometheus, start
from tests.support.ports import free_port
from tests.support.sites.lagging import copy_now
from tests.support.sites.protect_process import Site, site, until
from tests.support.sites.remedies import remedy_of, shown_by
from tests.support.waiting import Polls
from threefold.postgres.server.process import Server


def _add_first_host(here: Site, port: int) -> None:
    text = here.config.read_text().replace("host=127.0.0.1 port=", f"host=127.0.0.1,127.0.0.1 port={port},")
    here.config.write_text(text)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="needs Prometheus")
async def test_a_second_writable_server_is_critical() -> None:
    async with site() as here:
        with webhook() as hook, prometheus(here.home) as server:
            first, port = here.primary.server, free_port()
            here.configure(more=f'[alerts]\nwebhook = "{hook.url}"\ndelay = "1s"\n')
            _add_first_host(here, port)
            await start(here, "protect").wait_for_output("streaming")
            copy = await copy_now(here)
            second = Server(first.binaries, copy, port, settings=first.settings)
            here.servers.append(second)
            await second.start()

            def messages() -> list[dict]:
                return [each for each in hook.accepted if each["fault"] == "writable-servers"]

            await server.fires("SeveralPrimaries")
            await until(messages, "message")
            async for _ in Polls("check that reaches both servers"):
                checking = here.run("status", "--check")
                if await checking.ended() == 2 and f":{port} " in checking.output:
                    break
            for text in (checking.output, messages()[0]["text"]):
                assert "CRITICAL" in text
                assert f":{port} " in text
                assert f":{first.port} " in text
            shown = await shown_by(here, await remedy_of(here, "several-primaries", "check"), "status")
            assert "stop PostgreSQL on all but" in shown
            await second.stop("immediate")
            await server.resolves("SeveralPrimaries")
            await until(lambda: messages()[-1]["event"] == "fault_ended", "end of the fault")


@pytest.mark.slow
async def test_status_measures_the_primary_while_the_first_host_hangs() -> None:
    async with site() as here:
        await here.protect()
        with socket.create_server(("127.0.0.1", 0)) as hanging:
            _add_first_host(here, hanging.getsockname()[1])
            async for _ in Polls("measurement"):
                status = await here.done("status")
                if status["protected"] and [each["role"] for each in status["hosts"]] == ["unknown", "writable"]:
                    break
