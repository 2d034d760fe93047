"""docs/howto/recover.md brings back the application that README.md has protected, after the loss of its folder."""

from __future__ import annotations

import re
import shutil

import pytest

from tests.support import ROOT
from tests.support.docs import guide as guides
from tests.support.docs.guide import Guide, missing
from tests.support.docs.own_site import application
from tests.support.docs.terminal import UP
from tests.support.ports import free_port

PAGE = "docs/howto/recover.md"


def test_the_page_fits_on_one_screen() -> None:
    assert len((ROOT / PAGE).read_text().splitlines()) <= 55


@pytest.mark.extra
async def test_the_three_commands_bring_the_application_back(monkeypatch: pytest.MonkeyPatch) -> None:
    async with application() as (here, shell, words):
        for scheme, store in zip(("s3", "gs", "az"), here.stores.values(), strict=True):
            words[f"{scheme}://acme-dr/crm"] = f"'s3://crm-dr/crm?endpoint=http://127.0.0.1:{store.port}'"
        words |= {"https://chat.example.com": f"http://127.0.0.1:{free_port()}", " --service": ""}
        readme = Guide("README.md", shell, words | {"--database": "--name crm --database"})
        readme.skip_to("threefold init")
        (passphrase,) = re.findall(r"Recovery passphrase: +(\S+)", await readme.run())
        up = await readme.start(UP)
        await here.primary.sql("INSERT INTO documents VALUES ('offer.txt')")
        here.destroy_primary()
        here.stores["S3"].kill()
        await up.interrupt()
        await shell.run("threefold down dr")
        for lost in ("dr", "srv/uploads"):
            shutil.rmtree(shell.home / lost)

        shell.variable("THREEFOLD_PASSPHRASE", passphrase)
        guide = Guide(PAGE, shell, words | {"/var/lib/postgresql": f"{shell.home}/srv"})
        await guide.run()
        with monkeypatch.context() as patch:  # tests/system/containers/test_start_at_boot.py has the line of systemd
            patch.setattr(
                guides, "missing", lambda shown, said: missing([x for x in shown if "systemd" not in x], said)
            )
            await guide.run()
        again = await guide.start(UP)
        assert (shell.home / "srv/uploads/contract.txt").read_text() == "signed"
        assert ("offer.txt",) in await here.primary.sql("TABLE documents")
        await again.interrupt()
        await guide.rest()
