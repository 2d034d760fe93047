"""A small shop on the tutorial's stores: two rented servers and a bucket, which all keep."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import pytest

from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.ransomware.samples import letter
from tests.support.sites.lost_site import PASSPHRASE, Machine, machine
from tests.support.storage.sftp_servers import SftpServer, openssh
from tests.support.storage.store_servers import KeepingMinio, keeping_minio
from threefold.postgres.server.process import Server
from threefold.settings.opened_stores import store_configs
from threefold.settings.sections.sections import load
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import CreateResult, list_keys


@dataclass
class Shop:
    here: Machine
    primary: Cluster
    rented: list[SftpServer]
    bucket: KeepingMinio

    @property
    def stores(self) -> list[str]:
        urls = [f"{each.url}?host_key={each.host_key.split()[1]}&at_site=false" for each in self.rented]
        urls.append(f"s3://crm-dr/threefold?endpoint={self.bucket.config.endpoint}&at_site=false&provider=aws")
        return [word for url in urls for word in ("--store", url)]

    @property
    def secrets(self) -> dict[str, str]:
        key = self.bucket.config
        keys = {f"S{number}_KEY": str(each.key_file) for number, each in enumerate(self.rented, start=1)}
        return keys | {
            "S3_KEY": key.access_key_id,
            "S3_SECRET": key.secret_access_key,
            "THREEFOLD_PASSPHRASE": PASSPHRASE,
        }

    async def upload(self, name: str) -> None:
        (self.here.place / "uploads" / name).write_bytes(letter(Random(name)))
        await self.primary.sql(f"INSERT INTO attachments VALUES ('{name}')")

    def files(self) -> dict[str, bytes]:
        return {each.name: each.read_bytes() for each in (self.here.place / "uploads").iterdir()}

    async def encrypt(self) -> None:
        """Overwrites each file, and then each row. That save waits until the files are stored."""
        for name, content in self.files().items():
            (self.here.place / "uploads" / name).write_bytes(os.urandom(len(content)))
        await self.primary.sql("UPDATE attachments SET name = md5(name)")

    async def delete_with_the_sites_keys(self, prefix: str) -> None:
        for store in map(open_store, store_configs(load(self.here.place / "old/threefold.toml"))):
            assert await store.delete(sorted(await list_keys(store, prefix))) is None
            await store.close()

    async def create(self, key: str) -> None:
        for store in map(open_store, store_configs(load(self.here.place / "old/threefold.toml"))):
            assert await store.create(key, b"sealed") is CreateResult.CREATED
            await store.close()

    async def recovered_rows(self, folder: str, *options: str) -> list[str]:
        place = self.here.place
        shutil.rmtree(place / "uploads")
        copy = replace(self.primary, server=Server(self.primary.server.binaries, place / "data", free_port()))
        target = ["--into", "data", "--start", "--port", str(copy.server.port), "--production", "--no-service"]
        try:
            done = await self.here.run("recover", "--config", f"{folder}/threefold.toml", *target, *options)
            assert "traces" not in done["output"]
            assert ("settings from after that time" in done["output"]) == ("--as-of" in options)
            assert any("--after-attack" in each for each in done["next_steps"]), done
            return sorted(name for (name,) in await copy.sql("TABLE attachments"))
        finally:
            copy.server.kill()


@pytest.fixture
async def shop(place: Path) -> AsyncIterator[Shop]:
    with ExitStack() as servers:
        rented = [servers.enter_context(openssh(keeps=True)) for _ in range(2)]
        bucket = servers.enter_context(keeping_minio())
        async with (
            cluster(18, settings={"fsync": "on"}, all_databases=True) as primary,
            machine(place, stores=0) as here,
        ):
            made = Shop(here, primary, rented, bucket)
            (place / "uploads").mkdir()
            await primary.sql("CREATE TABLE attachments (name text)")
            for number in range(30):
                await made.upload(f"letter-{number}")
            dsn = f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"
            options = ["--name", "crm", "--files", place / "uploads", "--database", dsn, *made.stores]
            await here.run("init", "old", *options, PGPASSWORD=PASSWORD, **made.secrets)
            yield made
