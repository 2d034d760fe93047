"""An unknown major version of PostgreSQL, or a build with unknown formats, is refused before anything is changed."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from psycopg.conninfo import make_conninfo

from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, Cluster, binaries, cluster, path_entry
from tests.support.postgres.managed import managed_site
from tests.support.sites.lost_site import store_options
from tests.support.sites.protect_process import MASTER, PASSPHRASE, VERB, Process, site
from tests.support.sites.upgrading import Build
from threefold.cli.init.options import InitOptions
from threefold.cli.init.run import init
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap
from threefold.kernel.postgres_versions import FORMATS, UnknownVersion
from threefold.postgres.binaries import find_binaries
from threefold.postgres.known_build import require_known_programs, require_known_server
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import snapshot_key

WRITES = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text, (SELECT count(*) FROM pg_replication_slots)"
OTHER_MAGIC = """from dataclasses import replace
from threefold.kernel.postgres_versions import FORMATS
FORMATS[19] = replace(FORMATS[19], candidate="rc1", wal_magic=0xD1FF)
"""


@asynccontextmanager
async def as_version_20(primary: Cluster) -> AsyncIterator[int]:
    """The port of a proxy that changes the version which the server announces."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(2**16):
                writer.write(data.replace(b"server_version\x0018", b"server_version\x0020"))
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection("127.0.0.1", primary.server.port)
        await asyncio.gather(forward(reader, requests), forward(answers, writer))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        yield proxy.sockets[0].getsockname()[1]


def test_no_programs_are_searched_for_an_unknown_version() -> None:
    with pytest.raises(UnknownVersion, match="PostgreSQL 20"):
        find_binaries(20)


@pytest.mark.slow
async def test_commands_refuse_a_server_and_a_snapshot_of_version_20() -> None:
    async def refused(*arguments, **more) -> None:
        error = await here.refused(*arguments, **more)
        assert (error["kind"], error["exit_code"]) == ("UnknownVersion", 3), error
        assert "has PostgreSQL 20" in error["error"]

    async with site(18) as here:
        (here.home / "wrapped.key").touch(mode=0o600)
        (here.home / "wrapped.key").write_bytes(wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=bytes(16)))
        here.configure()
        protect = await here.protect()
        taken = await here.done("snapshot")
        async with as_version_20(here.primary) as port:
            other = here.home / "20.toml"
            other.write_text(here.config.read_text().replace(f"port={here.primary.server.port}", f"port={port}"))
            await refused("snapshot", config=other)
            protect.kill()
            await refused("protect", config=other)

        async with here.parts() as parts:  # as a newer build stores it
            vault = Vault(parts.stores, parts.keyring, parts.clock)
            manifest = await vault.manifest(taken["id"])
            await vault.publish(replace(manifest, summary=replace(manifest.summary, id=f"{taken['id']}9", major=20)))
            for store in parts.stores.values():
                await store.delete([snapshot_key(taken["id"])])
        await refused("recover", "--into", here.home / "recovered")
        await refused("eject", "--store", "S1", "--to", here.home / "ejected")
        await refused("verify")
        stores = store_options(*here.stores.values(), prefix="threefold")
        environment = here.environment() | {"THREEFOLD_PASSPHRASE": PASSPHRASE}
        command = ["-c", VERB, "init", here.home / "dr", "--from-stores", *stores]
        here.processes.append(process := Process(command, here.home / "init.log", environment))
        assert await process.ended() == 3, process.output
        assert "has PostgreSQL 20" in process.output
        assert not (here.home / "dr").exists()
        assert not [path for name in ("recovered", "ejected") for path in (here.home / name).rglob("PG_VERSION")]
        assert [each["postgresql"] for each in (await here.done("list"))["snapshots"]] == [20]
        await here.done("store", "scrub")


async def _refused_init(tmp_path: Path, message: str, **options: Any) -> None:
    with pytest.raises(UnknownVersion, match=message):
        await asyncio.to_thread(init, InitOptions(folder=tmp_path / "new" / "dr", port=free_port(), **options))
    assert not list(tmp_path.iterdir())


async def test_init_refuses_a_server_of_version_20(tmp_path: Path) -> None:
    async with cluster(18) as primary, as_version_20(primary) as port:
        before = await primary.sql(WRITES)
        await _refused_init(tmp_path, "has PostgreSQL 20", database=make_conninfo(primary.dsn(), port=port))
        assert await primary.sql(WRITES) == before


@pytest.mark.slow
async def test_init_compares_the_formats_of_a_release_candidate(tmp_path: Path, monkeypatch) -> None:
    """The table of formats is changed, so that the real server and programs differ from it."""
    known, programs = replace(FORMATS[19], candidate="rc1"), binaries(19)
    monkeypatch.setitem(FORMATS, 19, known)
    monkeypatch.setenv("PATH", path_entry(programs.bin_dir), prepend=os.pathsep)
    await require_known_programs(programs)
    async with cluster(19) as primary:
        await primary.sql(f"CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'; SELECT pg_switch_wal()")
        await primary.sql("SELECT pg_switch_wal()")  # the last page has only zeros
        await require_known_server(primary.dsn(), 19)
        before = await primary.sql(WRITES)
        for name, difference, options in (
            ("wal_magic", "WAL page magic", {"database": primary.dsn()}),
            ("control_version", "control file version", {"database": primary.dsn(user="app")}),
            ("class_flags_at", "layout of pg_class", {"database": primary.dsn(user="app")}),
            ("wal_magic", "WAL page magic", {}),
            ("control_version", "control file version", {"desk": "https://desk.example.com"}),
        ):
            monkeypatch.setitem(FORMATS, 19, replace(known, **{name: getattr(known, name) + 1}))
            await _refused_init(tmp_path, rf"differ from those of 19rc1 \({difference}\)", **options)
        assert await primary.sql(WRITES) == before


@pytest.mark.slow
async def test_a_build_with_other_formats_is_neither_protected_nor_given_a_copy() -> None:
    async with managed_site(19, 19) as managed:
        here = managed.site
        for store in here.stores.values():
            store.start()
            await store.ready()
        servers = (here.primary, managed.source)
        before = [await each.sql(WRITES) for each in servers]
        for arguments in (["source", "init"], ["protect"], ["check"]):
            process = Build(here).start(*arguments, "--json", prelude=OTHER_MAGIC)
            assert await process.ended() == 3, process.output
            assert "its formats differ from those of 19rc1 (WAL page magic)" in process.output
        assert [await each.sql(WRITES) for each in servers] == before
