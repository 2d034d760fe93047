"""A lost site gets its alerts, its heartbeat and its third store back through the questions of `up`."""

from __future__ import annotations

import asyncio
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.command_line import place
from tests.support.containers.typist import type_command
from tests.support.monitoring.phones import GOTIFY_TOKEN, push_server
from tests.support.monitoring.receivers import webhook
from tests.support.plain_output import assert_plain, unwrapped
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.sites.lost_site import PASSPHRASE, keys_by_position, machine, store_options, until_stores_agree
from tests.support.waiting import until
from threefold.postgres.server.process import Server

__all__ = ["place"]  # a fixture
pytestmark = pytest.mark.slow
ADMIN = ("--admin", SUPERUSER)


async def typed(place: Path, words: list[str], answers: dict[str, str], **variables: str) -> str:
    """Run a command in the foreground of a terminal, and return what that shows."""
    command = ["sh", "-c", 'exec "$@" <>"$(tty)"', "sh", sys.executable, "-m", "threefold", *words]
    variables = {"PGPASSWORD": PASSWORD, "THREEFOLD_PASSPHRASE": PASSPHRASE, "COLUMNS": "80"} | variables
    return (await asyncio.to_thread(type_command, command, answers, place, **variables))[1]


async def test_up_asks_for_what_is_missing_and_a_fault_then_reaches_the_phone(place: Path) -> None:
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary, machine(place) as here:
        first, second, third = here.stores
        with push_server() as phone, webhook() as monitor:
            dsn = f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"
            answers = {"alerts go": phone.gotify, "this heartbeat": monitor.url, "save wait": "forever", r"\]": ""}
            init = ["init", "old", "--database", dsn, *store_options(*here.stores)]
            said = await typed(place, init, answers, **keys_by_position(*here.stores))
            assert_plain(said[said.index("Testing the stores") :])
            async with here.up("old", *ADMIN, THREEFOLD_ALERTS__DELAY="2s") as up:
                assert "would tell nobody" in unwrapped(up.output)  # the monitor is on this machine
                await until_stores_agree(place / "old/threefold.toml")
                primary.server.kill()
            shutil.rmtree(place / "old")

            init = ["init", "dr", "--from-stores", *store_options(first, third)]
            assert_plain(await typed(place, init, {}, **keys_by_position(first, third)), whole=["asks for"])
            recovered = Server(primary.server.binaries, place / "data", free_port())
            start = ["--into", "data", "--start", "--production", "--port", str(recovered.port)]
            try:
                await here.run("recover", "--config", "dr/threefold.toml", *start)
                answers = {"Do you have the key": "y", "key id": "S2", "secret access key": "the secret of S2"}
                # Without --admin, `up` ends after its questions, because the role's password is wrong.
                said = await typed(
                    place, ["up", "dr"], answers | {r"\[skip\]": phone.gotify}, ALERTS_HEARTBEAT=monitor.url
                )
                assert "sent a test alert to phone" in said
                assert GOTIFY_TOKEN not in said
                monitor.heartbeats = 0
                async with here.up("dr", *ADMIN) as up:
                    assert "no credentials" not in up.output
                    await until(lambda: monitor.heartbeats, "a heartbeat")
                    phone.messages.clear()
                    phone.refusals = 1
                    second.kill()
                    await until(lambda: "S2" in str(phone.messages), "an alert, after a retry")
            finally:
                recovered.kill()
