"""`threefold up` says why it waits, if the running DRaaS server cannot confirm for its primary."""

from __future__ import annotations

import pytest

from tests.support.plain_output import unwrapped
from tests.support.postgres.cluster import cluster
from tests.support.sites.protect_process import site
from tests.support.waiting import Polls
from threefold.cli.shared.output import Output
from threefold.cli.up.foreground import UpTerminal
from threefold.host.up.production_check import ProductionCheck
from threefold.kernel.errors import Refused
from threefold.protect.components import primary_of
from threefold.settings.home import Home
from threefold.settings.sections.sections import load

pytestmark = pytest.mark.slow


async def test_a_changed_dsn_leads_to_a_restart(monkeypatch, capsys) -> None:
    async with site() as here:
        for name, value in here.environment().items():
            monkeypatch.setenv(name, value)
        await here.protect()
        here.config.write_text(here.config.read_text().replace('dsn = "', 'dsn = "connect_timeout=7 '))
        home = Home(here.home, load(here.config))
        check = ProductionCheck(home, primary_of(home.settings).dsn, UpTerminal(Output()), take_over=False, stays=False)

        async def until_advised() -> None:
            check.note_wait("still waiting")
            async for _ in Polls("the advice", every=1):
                if "before a change of [system]" in (said := unwrapped(capsys.readouterr().err)):
                    break
            assert "restart `threefold protect`" in said

        await check.during(until_advised())


async def test_another_database_system_is_named_and_cannot_take_over(monkeypatch, capsys) -> None:
    async with site() as here, cluster(18, fresh=True) as other:
        for name, value in here.environment().items():
            monkeypatch.setenv(name, value)
        await here.protect()
        home, dsn = Home(here.home, load(here.config)), other.dsn()
        check = ProductionCheck(home, dsn, UpTerminal(Output()), take_over=False, stays=False)
        check.note_wait("still waiting")
        await check.look()
        assert "another database than the protected one" in unwrapped(capsys.readouterr().err)

        with pytest.raises(Refused, match="cannot take over: the primary is another database"):
            await ProductionCheck(home, dsn, UpTerminal(Output()), take_over=True, stays=False).look()
        assert await other.sql("SELECT FROM pg_replication_slots WHERE slot_name ~ '_chosen_'") == []
