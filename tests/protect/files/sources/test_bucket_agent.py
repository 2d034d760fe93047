"""`threefold files run` protects a bucket, and `files restore` brings its objects back as files."""

from __future__ import annotations

from pathlib import Path

import obstore
import pytest
from obstore.store import S3Store

from tests.support.sites.protect_process import Site, site
from tests.support.storage.files import stored_contents
from tests.support.waiting import until
from threefold.kernel.errors import NotFound
from threefold.protect.files.wiring.agent_wiring import set_stores

pytestmark = pytest.mark.slow

_SET = """
[[files]]
name = "uploads"
path = "s3://crm-dr/uploads"
endpoint = "http://127.0.0.1:{port}"
access_key_id = "env:APP_KEY"
secret_access_key = "env:APP_SECRET"
scan = "200ms"
"""


async def _until_stored(here: Site, expected: dict[str, bytes]) -> None:
    async def stored() -> bool:
        try:
            return await stored_contents(set_stores(parts, "uploads")) == expected
        except NotFound:
            return False

    async with here.parts() as parts:
        await until(stored, f"copy of {list(expected)}", output=lambda: here.processes[-1].output)


async def test_changes_are_stored_and_an_outage_or_an_empty_bucket_deletes_nothing(tmp_path: Path) -> None:
    async with site() as here:
        server = await here.add_store("APP")
        client = S3Store(
            "crm-dr",
            prefix="uploads",
            endpoint=f"http://127.0.0.1:{server.port}",
            access_key_id=here.secrets["APP_KEY"],
            secret_access_key=here.secrets["APP_SECRET"],
            client_options={"allow_http": True},
        )
        here.configure(more=_SET.format(port=server.port))
        files = {"a/kept": b"1", "a/overwritten": b"2", "deleted": b"3"}
        for key, body in files.items():
            await obstore.put_async(client, key, body)
        await here.protect()
        agent = here.run("files", "run", log="files")
        await _until_stored(here, files)

        await obstore.put_async(client, "a/overwritten", b"4")
        await obstore.delete_async(client, "deleted")
        await _until_stored(here, {"a/kept": b"1", "a/overwritten": b"4"})

        server.kill()
        await agent.wait_for_output("cannot list s3://crm-dr/uploads")
        server.wipe()
        server.start()
        await agent.wait_for_output("is missing or empty; the stored files are kept")
        await here.done("files", "restore", "uploads/a", "--into", tmp_path)
        assert {path.name: path.read_bytes() for path in (tmp_path / "a").iterdir()} == {
            "kept": b"1",
            "overwritten": b"4",
        }
