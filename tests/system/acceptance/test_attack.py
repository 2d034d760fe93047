"""The tutorial's stores after an attacker has used the site's keys: what the commands say, and what comes back."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.support.command_line import place
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster
from tests.support.sites.lost_site import PASSPHRASE, Machine, machine
from tests.support.storage.products import Missing
from tests.support.storage.sftp_servers import SftpServer, openssh
from tests.support.storage.store_servers import KeepingMinio, keeping_minio
from tests.support.waiting import until
from threefold.postgres.server.process import Server
from threefold.settings.opened_stores import store_configs
from threefold.settings.sections.sections import load
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import CreateResult, list_keys

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]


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

    async def upload(self, name: str, size: int = 2000) -> None:
        (self.here.place / "uploads" / name).write_bytes(os.urandom(size))
        await self.primary.sql(f"INSERT INTO attachments VALUES ('{name}')")

    def files(self) -> dict[str, bytes]:
        return {each.name: each.read_bytes() for each in (self.here.place / "uploads").iterdir()}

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
        try:
            rented = [servers.enter_context(openssh(keeps=True)) for _ in range(2)]
            bucket = servers.enter_context(keeping_minio())
        except Missing as missing:
            pytest.skip(str(missing))
        async with (
            cluster(18, settings={"fsync": "on"}, all_databases=True) as primary,
            machine(place, stores=0) as here,
        ):
            made = Shop(here, primary, rented, bucket)
            (place / "uploads").mkdir()
            await primary.sql("CREATE TABLE attachments (name text)")
            for number in range(4):
                await made.upload(f"scan-{number}", 1 << 20)
            dsn = f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"
            options = ["--name", "crm", "--files", place / "uploads", "--database", dsn, *made.stores]
            await here.run("init", "old", *options, PGPASSWORD=PASSWORD, **made.secrets)
            yield made


def traces_in(output: str) -> dict:
    return next(
        each
        for each in map(json.loads, filter(lambda line: line.startswith("{"), output.splitlines()))
        if each["type"] == "traces"
    )


async def test_a_new_machine_gets_the_state_before_the_files_were_encrypted(shop: Shop, place: Path) -> None:
    here, config = shop.here, ("--config", "old/threefold.toml")
    async with here.up("old", "--admin", SUPERUSER):
        await shop.upload("first")
        for verb in ("snapshot", "prune"):
            await here.run(verb, *config)
        await shop.upload("last")
        saved_at = time.monotonic()
        assert "traces" not in (await here.run("list", *config))["output"]
        await until(lambda: time.monotonic() > saved_at + 10, "a time that the proposal can tell from the last save")
        before = shop.files()

        for name in before:
            (place / "uploads" / name).write_bytes(os.urandom(1 << 20))
        await shop.primary.sql("DELETE FROM attachments")
        shop.primary.server.kill()
    await shop.create("documents/erasures/0123")
    await shop.delete_with_the_sites_keys("")
    shop.bucket.s3().put_object(Bucket="crm-dr", Key="threefold/after-2027-01-04/crm/format", Body=b"1")
    shutil.rmtree(place / "old")
    shop.rented[1].kill()

    init = ["init", "dr", "--from-stores", *shop.stores]
    assert "--name crm" in (await here.run(*init, "--name", "crn", code=2, **shop.secrets))["hint"]
    refused = await here.run(*init, code=3, **shop.secrets)
    traces = traces_in(refused["output"])
    assert [each["kind"] for each in traces["traces"]] == ["removed"]
    assert f"--as-of {traces['proposed']}" in refused["hint"]
    assert not (place / "dr").exists()

    said = " ".join((await here.run(*init, "--as-of", traces["proposed"], **shop.secrets))["output"].split())
    assert "1 erasure after that time" in said
    assert "a later crm, under s3://crm-dr/threefold/after-2027-01-04;" in said
    assert "another time" in (await here.run(*init, "--as-of", "now", code=2, **shop.secrets))["error"]
    assert await shop.recovered_rows("dr") == sorted(before)
    assert shop.files() == before
    assert "--after-attack" in (await here.run("up", "dr", "--admin", SUPERUSER, code=3))["hint"]


async def test_a_log_without_its_last_entries_is_not_taken_for_complete(shop: Shop, place: Path) -> None:
    here, config = shop.here, ("--config", "old/threefold.toml")
    async with here.up("old", "--admin", SUPERUSER):
        await shop.upload("last")
        shop.primary.server.kill()
    before = shop.files()
    for prefix in ("log", "bundles"):
        await shop.delete_with_the_sites_keys(prefix)

    proposed = traces_in((await here.run("recover", *config, "--into", "data", code=3))["output"])["proposed"]
    assert "future" in (await here.run("list", *config, "--as-of", "2099-01-01T00:00:00Z", code=2))["error"]
    assert (await here.run("list", *config, "--as-of", proposed))["log"]
    assert load(place / "old/threefold.toml").system.as_of is None  # a look changes nothing

    assert await shop.recovered_rows("old", "--as-of", proposed) == sorted(before)
    assert shop.files() == before
    await here.run("up", "old", "--admin", SUPERUSER, code=3)
