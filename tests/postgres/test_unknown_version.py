"""A major version of PostgreSQL that this build does not know is refused by the commands that would read it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest

from tests.support.postgres.cluster import Cluster
from tests.support.sites.protect_process import site
from threefold.kernel.postgres_versions import UnknownVersion
from threefold.postgres.binaries import find_binaries
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import snapshot_key


@asynccontextmanager
async def as_version_19(primary: Cluster) -> AsyncIterator[int]:
    """The port of a proxy that changes the version which the server announces."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(2**16):
                writer.write(data.replace(b"server_version\x0018", b"server_version\x0019"))
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", primary.server.port)
        await asyncio.gather(forward(reader, requests), forward(answers, writer))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        yield proxy.sockets[0].getsockname()[1]


def test_no_programs_are_searched_for_an_unknown_version() -> None:
    with pytest.raises(UnknownVersion, match="PostgreSQL 19"):
        find_binaries(19)


@pytest.mark.slow
async def test_commands_refuse_a_server_and_a_snapshot_of_version_19() -> None:
    async def refused(*arguments, **more) -> None:
        error = await here.refused(*arguments, **more)
        assert (error["kind"], error["exit_code"]) == ("UnknownVersion", 3), error
        assert "has PostgreSQL 19" in error["error"]

    async with site(18) as here:
        protect = await here.protect()
        taken = await here.done("snapshot")
        async with as_version_19(here.primary) as port:
            other = here.home / "19.toml"
            other.write_text(here.config.read_text().replace(f"port={here.primary.server.port}", f"port={port}"))
            await refused("snapshot", config=other)
            protect.kill()
            await refused("protect", config=other)

        async with here.parts() as parts:  # as a newer build stores it
            vault = Vault(parts.stores, parts.keyring, parts.clock)
            manifest = await vault.manifest(taken["id"])
            await vault.publish(replace(manifest, summary=replace(manifest.summary, id=f"{taken['id']}9", major=19)))
            for store in parts.stores.values():
                await store.delete([snapshot_key(taken["id"])])
        await refused("recover", "--into", here.home / "recovered")
        await refused("eject", "--store", "S1", "--to", here.home / "ejected")
        await refused("verify")
        assert not [path for name in ("recovered", "ejected") for path in (here.home / name).rglob("PG_VERSION")]
        assert [each["postgresql"] for each in (await here.done("list"))["snapshots"]] == [19]
        await here.done("store", "scrub")
