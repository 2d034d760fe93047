"""A choice by `up --take-over` that no DRaaS server has used does not stay on the primary."""

from __future__ import annotations

import pytest

from tests.support.sites.protect_process import Site, site
from threefold.cli.shared.output import Output
from threefold.cli.up.foreground import UpTerminal
from threefold.host.up.production_check import ProductionCheck
from threefold.protect.components import primary_of
from threefold.settings.home import Home
from threefold.settings.sections.sections import load

pytestmark = pytest.mark.slow


async def _choices(here: Site) -> list[tuple]:
    return await here.primary.sql("SELECT slot_name FROM pg_replication_slots WHERE slot_name ~ '_chosen_'")


async def _choose_and_abort(here: Site, *, stores_answer: bool) -> None:
    home = Home(here.home, load(here.config))
    async with ProductionCheck(
        home, primary_of(home.settings).dsn, UpTerminal(Output()), take_over=True, stays=False
    ) as check:
        await check.look()
        assert len(await _choices(here)) == 1
        for store in () if stores_answer else here.stores.values():
            store.kill()
        raise InterruptedError


@pytest.mark.parametrize("stores_answer", [True, False])
async def test_an_aborted_take_over_is_withdrawn(stores_answer, monkeypatch, capsys) -> None:
    async with site() as here:
        for name, value in here.environment().items():
            monkeypatch.setenv(name, value)
        with pytest.raises(InterruptedError):
            await _choose_and_abort(here, stores_answer=stores_answer)
        assert await _choices(here) == []
        assert ("is unknown" not in capsys.readouterr().err) == stores_answer
