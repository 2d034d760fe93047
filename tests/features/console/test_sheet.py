"""The recovery sheet of a system that has no folder of `threefold init`: in the console, and by its command."""

from __future__ import annotations

import pytest

from tests.support.console import console
from tests.support.sites.lost_site import sheet_commands
from tests.support.sites.protect_process import site

pytestmark = pytest.mark.slow


async def test_a_viewer_downloads_the_sheet_that_the_command_writes() -> None:
    async with site() as here, console(here) as running:
        assert "/stores/sheet" in (await running.get("/stores", viewer=True)).html
        page = (await running.get("/stores/sheet", viewer=True)).html
        assert [words[1] for words in sheet_commands(page)] == ["init", "recover", "up"]
        assert "the secret of" not in page
        await here.done("keys", "sheet")
        assert sheet_commands((here.config.parent / "recovery-sheet.html").read_text()) == sheet_commands(page)
