"""The how-to page about the application's files."""

from __future__ import annotations

import pytest

from tests.support.docs.guide import Guide
from tests.support.docs.own_site import own
from tests.support.docs.pages import blocks
from tests.support.storage.files import write_files
from tests.support.waiting import Polls

PAGE = "docs/howto/protect-files.md"


@pytest.mark.slow
async def test_a_deleted_file_is_found_and_restored() -> None:
    (settings,) = (block.text for block in blocks(PAGE) if block.text.lstrip().startswith("[[files]]"))
    async with own() as (here, shell):
        root = here.home / "filestore"
        write_files(root, {"2026/11/offer.pdf": b"the offer", "2026/11/upload.tmp": b"", "2026/other": b""})
        here.configure(more=settings.replace("/var/lib/odoo/filestore/odoo", str(root)))
        await here.protect()
        agent = here.run("files", "run")
        await agent.wait_for_output("files stored")
        (root / "2026/11/offer.pdf").unlink()

        async for _ in Polls("the stored deletion"):
            if "offer.pdf" in (await shell.run("threefold files list attachments --deleted")).output:
                break
        guide = Guide(PAGE, shell)
        listed = await guide.run()
        assert "offer.pdf" in listed
        assert "upload.tmp" not in listed
        await guide.rest()
        assert (await shell.run("cat offer.pdf")).output.strip() == "the offer"
