"""A server from before an upgrade learns each step of the way back, whichever command it tries."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.postgres.cluster import cluster
from tests.support.sites.protect_process import site
from threefold.protect.leader import production_choice
from threefold.protect.production.standing import DescribedServer, ProductionRole, Standing
from threefold.protect.production.succession import next_choice


@pytest.mark.parametrize(
    ("role", "is_chosen", "is_missing"),
    [
        (ProductionRole.REPLACED, False, True),
        (ProductionRole.REPLACED, True, False),
        (ProductionRole.PRODUCTION, False, False),
    ],
)
async def test_accept_can_name_the_take_over_for_which_it_waits(monkeypatch, role, is_chosen, is_missing) -> None:
    server = DescribedServer(1, 1, chosen_for=frozenset([next_choice(())] if is_chosen else []))
    judgement = Mock(standing=Standing(role), server=server, chain=())
    monkeypatch.setattr(production_choice, "judge_active_primary", AsyncMock(return_value=judgement))
    monkeypatch.setattr(production_choice, "deployment_of", lambda _: Mock(up_has_started=False))
    assert ("threefold protect --take-over" in await production_choice.missing_take_over(Mock())) == is_missing


@pytest.mark.slow
async def test_a_take_over_by_protect_names_the_way_back() -> None:
    async with site() as here, cluster(18, fresh=True, settings=here.primary.server.settings) as new:
        old = here.primary
        (await here.protect()).kill()
        here.primary = new
        here.configure()
        await here.done("upgrade", "accept", "--force", "--no-wait")
        protecting = await here.protect()
        await here.done("upgrade", "finish", "--force")
        protecting.kill()
        here.primary = old
        here.configure()
        error = await here.refused("protect", "--take-over")
        assert "from before an upgrade" in error["error"]
        assert "threefold upgrade accept --back --no-wait" in error["hint"]
