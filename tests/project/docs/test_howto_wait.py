"""The how-to page about the limit on the wait."""

from __future__ import annotations

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.own_site import own
from tests.support.docs.pages import blocks
from tests.support.waiting import until
from threefold.protect.guard.guard_process import guard_pid, stop_guard
from threefold.settings.sections.sections import load


@pytest.mark.slow
async def test_limit_the_wait() -> None:
    page = "docs/howto/limit-the-wait.md"
    (setting,) = (block.text for block in blocks(page) if block.language == "toml")
    async with own() as (here, shell):
        here.configure(system=setting.removeprefix("[system]"))
        (await here.protect()).kill()
        commit = await here.primary.begin_unconfirmed("CREATE TABLE notes ()")
        try:
            assert "Work goes on unprotected" in await Guide(page, shell).run()
            await commit
            await until(lambda: guard_pid(load(here.config)), "guard in the background")
        finally:
            stop_guard(load(here.config))
