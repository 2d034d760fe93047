"""`threefold recover` after ransomware that has left the stores alone, with real PostgreSQL and a files agent."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from random import Random

import pytest

from tests.support.plain_output import unwrapped
from tests.support.ports import free_port
from tests.support.postgres.cluster import Cluster, folder
from tests.support.ransomware.samples import SAMPLES
from tests.support.sites import attachments
from tests.support.sites.protect_process import Site, site
from threefold.postgres.server.process import Server

pytestmark = pytest.mark.slow


def files_in(root: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in root.iterdir()}


async def recover(here: Site, *options: str) -> tuple[str, int, dict[str, bytes]]:
    """Returns the output, the number of attachments' rows, and the files."""
    server = Server(here.primary.server.binaries, folder("tf-recovered-") / "data", free_port())
    here.servers.append(server)
    process = here.run("recover", "--into", server.data_dir, "--start", "--port", str(server.port), *options)
    assert await process.ended() == 0, process.output
    ((rows,),) = await Cluster(server, server.data_dir.parent).sql("SELECT count(*) FROM attachments")
    server.kill()
    return process.output, rows, files_in(server.data_dir.with_name("data.files") / "attachments")


async def test_every_default_gives_the_good_files_and_the_database_before_the_damage() -> None:
    chance = Random(1)
    async with site(settings=attachments.WAITS) as here:
        here.configure(more=attachments.SETTINGS)
        await here.protect()
        await attachments.protect_files(here)
        await here.done("snapshot")
        uploads = here.home / "uploads"
        for number, (kind, make) in enumerate(2 * [*SAMPLES.items()]):
            await attachments.attach(here, number, f"{number}.{kind}", make(chance))
        good = files_in(uploads)

        for number, name in enumerate([*good, "late.pdf"]):
            if number == 3:
                good["late.pdf"] = SAMPLES["pdf"](chance)
                await attachments.attach(here, 99, "late.pdf", good["late.pdf"])
            (uploads / f"{name}.locked").write_bytes(os.urandom(len(good[name]) + 16))
            (uploads / name).unlink()
        await here.primary.sql("INSERT INTO customers VALUES (100)")
        encrypted = files_in(uploads)
        for each in here.processes:
            each.kill()
        here.primary.server.kill()

        said, rows, files = await recover(here)
        assert (rows, files) == (12, good)
        assert "probably encrypted 13 files" in unwrapped(said)
        assert "It leaves out 2 saves. (proposed)" in unwrapped(said)
        assert "With all saves. The log shows no damage to rows." in unwrapped(said)
        assert "planted account" in unwrapped(said)
        assert "--to latest --file-versions good" in said

        said, rows, files = await recover(here, "--to", "latest", "--file-versions", "good", "--json")
        assert (rows, files) == (13, good)
        assert json.loads(said.splitlines()[-1])["files"][0]["damage"]["damaged"]["count"] == 13

        shutil.rmtree(uploads)
        result = await here.recover()
        assert files_in(uploads) == good
        assert any("--after-attack" in each for each in result["next_steps"])
        here.primary.server.kill()

        said, rows, files = await recover(here, "--file-versions", "stored")
        assert files.items() >= encrypted.items()
        assert "still encrypted here: 13 files" in unwrapped(said)
        assert "none is lost" not in unwrapped(said)
