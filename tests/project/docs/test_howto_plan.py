"""The page about the plan at the second site, with real storage servers and a CRM's database."""

from __future__ import annotations

import tomllib

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.pages import blocks
from tests.support.docs.terminal import terminal
from tests.support.ports import free_port
from tests.support.sites.offsite_plan import plan_site
from threefold.settings.sections.web_sections import PlanSection

PAGE = "docs/howto/keep-the-plan-at-hand.md"


def test_the_settings_of_the_page_are_valid() -> None:
    (block,) = (each for each in blocks(PAGE) if each.language == "toml")
    assert PlanSection(**tomllib.loads(block.text)["plan"]).url() == "https://plan.example.com:8443"


@pytest.mark.slow
async def test_keep_the_plan_at_hand() -> None:
    async with (
        plan_site(f'[plan]\nlisten = "127.0.0.1:{free_port()}"\n') as here,
        terminal(**here.environment(), THREEFOLD_CONFIG=str(here.config)) as shell,
    ):
        guide = Guide(PAGE, shell)
        await guide.start("plan saved")
        await guide.to("threefold plan show")
        here.destroy_primary()
        assert "Quintero" in await guide.run()
        await guide.rest()
