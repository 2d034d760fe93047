"""Stored documents on real storage servers, with the commands of this build and of the released one."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.processes import until
from tests.support.sites.protect_process import Site, site
from tests.support.sites.upgrading import RELEASED, Build, earlier_build
from threefold.storage.quorum.documents import StoredDocuments

NAME, BODY = "reports/2026-11-24T09:12:03+00:00", b"a signed report" * 1000


async def has_document(env: Site, name: str) -> bool:
    """Whether this store returns the object."""
    async with env.parts() as parts:
        return isinstance(await parts.all_stores[name].read(f"documents/drills/{NAME}"), bytes)


@pytest.mark.slow
async def test_documents_outlive_the_released_tools_a_lost_store_and_a_replacement(tmp_path: Path) -> None:
    async with site() as env:
        released, this = Build(env, earlier_build(RELEASED, tmp_path)), Build(env)
        protecting = await env.protect()
        await env.done("snapshot")
        await env.whole(waiting_bytes=0)  # a leader that stops does not wait for the third store
        protecting.signal(15)  # the leader could copy the document before the scrub does
        await protecting.ended()
        async with env.parts() as parts:
            await StoredDocuments(parts.stores, parts.keyring, parts.clock, "drills").put(NAME, BODY)
        async with env.parts() as parts:  # after the end of all writes
            await parts.stores["S1"].delete([f"documents/drills/{NAME}"])

        assert (await released.run("store", "scrub"))["findings"] == []
        await released.run("prune")
        findings = (await this.run("store", "scrub"))["findings"]
        assert [(each["store"], each["mended"]) for each in findings if NAME in each["key"]] == [("S1", True)]

        protecting = await env.protect()
        env.stores["S2"].kill()
        env.stores["S2"].wipe()
        env.stores["S2"].start()
        await env.stores["S2"].ready()
        await until(lambda: has_document(env, "S2"), "document on the emptied S2")
        await env.whole()

        protecting.signal(15)
        await protecting.ended()
        port = env.ports["S4"] = (await env.add_store("S4")).port
        env.configure(
            stores={"S4": f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{port}"\nreplaces = "S3"'}
        )
        await env.protect()
        await this.run("store", "replace", "S3")
        for name in ("S1", "S3"):
            env.stores[name].kill()
        async with env.parts() as parts:
            documents = StoredDocuments(parts.stores, parts.keyring, parts.clock, "drills")
            assert (await documents.put("after", b"1"), await documents.names()) == (b"1", ["after", NAME])
        ejected = await this.run("eject", "--store", "S4", "--to", tmp_path / "out")
        settings = list((tmp_path / "out/documents/settings").iterdir())
        assert settings
        own_settings = list((tmp_path / "out/documents/configuration").iterdir())
        assert ejected["documents"] == 2 + len(settings) + len(own_settings)
        assert (tmp_path / "out/documents/drills" / NAME).read_bytes() == BODY
