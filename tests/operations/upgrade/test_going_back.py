"""A server from before an upgrade learns each step of the way back, whichever command it tries."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from tests.support.postgres.cluster import cluster
from tests.support.sites.protect_process import site
from threefold.cli.upgrade import run as upgrade
from threefold.engine.production.standing import Role, Server, Standing
from threefold.engine.production.succession import next_choice
from threefold.kernel.errors import Refused
from threefold.workflows import production


@pytest.mark.parametrize(
    ("role", "is_chosen", "waits"),
    [(Role.REPLACED, False, False), (Role.REPLACED, True, True), (Role.PRODUCTION, False, True)],
)
async def test_accept_names_the_take_over_instead_of_waiting(monkeypatch, role, is_chosen, waits) -> None:
    server = Server(1, 1, chosen_for=frozenset([next_choice(())] if is_chosen else []))
    judgement = Mock(standing=Standing(role), server=server, chain=())
    monkeypatch.setattr(production, "judge_active_primary", AsyncMock(return_value=judgement))
    monkeypatch.setattr(production, "deployment_of", lambda _: Mock(up_has_started=False))
    for name in ("refuse_on_copy", "rules", "_supported", "_now", "Vault"):
        monkeypatch.setattr(upgrade, name, MagicMock())
    for name in ("situation_of", "_write", "until_recoverable"):
        monkeypatch.setattr(upgrade, name, AsyncMock(return_value=MagicMock()))

    with nullcontext() if waits else pytest.raises(Refused) as refusal:
        await upgrade.accept(MagicMock(back=True, no_wait=False))
    assert upgrade._write.called
    assert upgrade.until_recoverable.called == waits
    assert waits or "threefold protect --take-over" in refusal.value.hint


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
