"""A site with two OpenSSH servers among its stores, through the cases of docs/howto/stores/sftp.md."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import asyncssh
import pytest

from tests.support.command_line import place
from tests.support.console import RunningConsole
from tests.support.line import missing_requirement, office_line
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster, cluster, small_disk
from tests.support.service.manager import UnitRunner
from tests.support.sites.lost_site import PASSPHRASE, Machine, keys_by_position, machine, sheet_commands, store_options
from tests.support.storage.sftp_servers import SftpServer, openssh
from tests.support.waiting import HANG_S, Polls, until
from threefold.host.systemd import install
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import read_folder
from threefold.host.systemd.units import Runtime
from threefold.postgres.server.process import Server
from threefold.settings.sections.sections import load
from threefold.settings.sections.toml_tables import to_text, with_store
from threefold.storage.stores.sftp.sftp_program import Kept, Tree

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]
UP = ("old", "--admin", SUPERUSER)


@dataclass
class Office:
    """S1 is a storage server. S2, the ``nas``, takes a key. S3, the ``box``, is chrooted and takes a password."""

    here: Machine
    primary: Cluster
    nas: SftpServer
    box: SftpServer

    @property
    def config(self) -> Path:
        return self.here.place / "old/threefold.toml"

    @property
    def secrets(self) -> dict[str, str]:
        return {"S2_KEY": str(self.nas.key_file), "S3_SECRET": self.box.password, "THREEFOLD_PASSPHRASE": PASSPHRASE}

    async def run(self, words: str, code: int = 0) -> dict[str, Any]:
        return await self.here.run(*words.split(), "--config", self.config, code=code)

    async def advice_for(self, text: str) -> str:
        """Waits until `status` says the text, and returns the hint for S2 of the command that it recommends."""
        async for _ in Polls(f"{text!r} in the status", every=1):
            status = self.here.start("status", "--config", self.config)
            await status.ended()
            if text in " ".join(status.output.split()):
                break
        return (await self.run("store status"))["stores"][1]["hint"]


@pytest.fixture
def nas_keeps() -> bool:
    return False


@pytest.fixture
async def office(place: Path, nas_keeps: bool) -> AsyncIterator[Office]:
    with ExitStack() as servers:
        nas = servers.enter_context(openssh(keeps=nas_keeps))
        box = servers.enter_context(openssh(chroot=True, password=True))
        async with (
            cluster(18, settings={"fsync": "on"}, all_databases=True) as primary,
            machine(place, stores=1) as here,
        ):
            made = Office(here, primary, nas, box)
            (place / "uploads").mkdir()
            await here.run(
                *("init", "old", "--name", "shop", "--files", place / "uploads", *store_options(*here.stores)),
                *("--database", f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"),
                *("--store", f"sftp://{nas.user}@127.0.0.1:{nas.port}/~/my dr?host_key={nas.host_key}&at_site=true"),
                *("--store", f"{box.url}?host_key={box.host_key.split()[1]}"),
                **made.secrets | keys_by_position(*here.stores) | {"PGPASSWORD": PASSWORD},
            )
            yield made


@pytest.mark.parametrize("nas_keeps", [True], ids=["keeps"])
async def test_the_sheet_brings_back_a_site_from_two_sftp_servers(office: Office, place: Path) -> None:
    here, primary = office.here, office.primary
    async with here.up(*UP) as up:
        await up.wait_for_output("version=1")
        for words in ("snapshot", "prune", "store status", "store unhide", "cost", "check"):
            await office.run(words)
        for folder in (office.box.folder, office.nas.folder / "my dr"):
            pack = next(each for each in (folder / "shop/packs").rglob("*") if each.is_file())
            intact = pack.read_bytes()
            pack.write_bytes(intact[::-1])
            await office.run("store scrub")
            assert pack.read_bytes() == intact
        assert not any(each["refused"] for each in Kept(Tree(str(office.nas.folder)), 0).state()["counts"].values())

        here.stores[0].kill()
        (place / "uploads/offer.pdf").write_text("offer")
        await primary.sql("CREATE TABLE attachments AS SELECT 'offer.pdf' AS path")
        page = (place / "old/recovery-sheet.html").read_text()
        assert office.nas.host_key in page
        init, recover, _ = sheet_commands(page)
        await here.run("drill", "run", *init[3:], **office.secrets)
        primary.server.kill()
    for lost in ("old", "uploads"):
        shutil.rmtree(place / lost)

    # One store at first, and without the system's name. The other one's address and host key are stored.
    await here.run("init", "dr", "--from-stores", *init[-2:], **office.secrets)
    stored = load(place / "dr/threefold.toml").store[1]
    assert (stored.host_key, stored.at_site) == (office.nas.host_key, True)
    assert "S2" in (await here.run(*init[1:], **office.secrets))["credentials"]
    await here.run("eject", "--config", "dr/threefold.toml", "--store", "S3", "--to", "ejected")
    assert [each.read_text() for each in (place / "ejected").rglob("offer.pdf")] == ["offer"]

    recovered = replace(primary, server=Server(primary.server.binaries, place / "data", free_port()))
    recover[recover.index("--into") + 1] = "data"
    recover[recover.index("--port") + 1] = str(recovered.server.port)
    try:
        await here.run(*recover[1:])
        assert await recovered.sql("TABLE attachments") == [("offer.pdf",)]
        assert (place / "uploads/offer.pdf").read_text() == "offer"
    finally:
        recovered.server.kill()


async def test_a_file_of_root_stops_nothing_and_is_named_until_it_is_gone(office: Office, place: Path) -> None:
    here, primary, store = office.here, office.primary, office.box.folder / "shop"
    async with here.up(*UP) as up:
        await up.wait_for_output("version=1")
        await office.run("snapshot")
    newest = max((store / "log").iterdir())
    strays = [newest / "README.txt", newest / "0000000fffff", store / "epochs/7fffffff", store / "keys/old.bak"]
    strays += [store / "snapshots/20990101T000000Z-00000000", store / "packs/my notes.txt"]
    for stray in strays:
        stray.touch(0o600)
        stray.write_bytes(os.urandom(2000))

    async with here.up(*UP):
        await primary.sql("CREATE TABLE orders AS SELECT 1 AS id")
        for words in ("snapshot", "prune", "store scrub", "store status", "cost", "list"):
            await office.run(words)
        check = here.start("check", "--config", office.config)
        assert await check.ended() == 0
        assert "epochs/7fffffff" in check.output
        assert "Ready." not in check.output
        await office.advice_for("epochs/7fffffff")
        for stray in strays:
            stray.chmod(0o644)
        assert "store-file" not in str(await office.run("check"))
        status = here.start("status", "--config", office.config)
        await status.ended()
        assert "7fffffff" not in status.output
        primary.server.kill()
    assert not list(office.nas.folder.rglob("7fffffff"))

    for stray in strays:
        stray.chmod(0o600)
    here.stores[0].kill()
    recovered = replace(primary, server=Server(primary.server.binaries, place / "data", free_port()))
    try:
        await office.run(f"recover --into data --start --port {recovered.server.port}")
        assert await recovered.sql("TABLE orders") == [(1,)]
    finally:
        recovered.server.kill()


async def test_a_new_key_a_lost_disk_and_a_changed_host_key(office: Office, place: Path) -> None:
    nas, primary = office.nas, office.primary
    folder = nas.folder / "my dr"
    old_host_key = nas.host_key
    async with office.here.up(*UP, THREEFOLD_CONSOLE__LISTEN=f"127.0.0.1:{free_port()}") as up:
        key = asyncssh.generate_private_key("ssh-ed25519")
        key.write_public_key(f"{nas.key_file}.pub")
        key.write_private_key(place / "old/secrets/S2.secret")
        await up.wait_for_output("the new access key is in use")

        lost = folder.rename(nas.folder / "lost")
        await primary.sql("CREATE TABLE without_the_disk ()")
        assert "store repair S2 --declare-empty" in await office.advice_for("marker")
        link = (await office.run("console --link"))["viewer_link"]
        console = RunningConsole(up, link, link, "shop")
        async for _ in Polls("the reason in the console", every=1):
            if "no marker" in (await console.get("/stores/state")).text:
                break
        assert not folder.exists()
        assert (await office.run("store repair S2 --declare-empty"))["declared_empty"]
        await until((folder / "shop/format").exists, "the vote of the filled store")
        assert _packs(folder) >= _packs(lost) != set()

        nas.change_host_key()
        await primary.sql("CREATE TABLE with_another_host_key ()")
        assert "host_key" in await office.advice_for(nas.host_key)

    office.config.write_text(office.config.read_text().replace(old_host_key, nas.host_key))
    office.here.stores[0].kill()
    async with office.here.up(*UP):
        await primary.sql("CREATE TABLE on_both_servers ()")
        await until(lambda: nas.host_key in (place / "old/recovery-sheet.html").read_text(), "the new sheet")


async def test_the_unit_of_the_folder_logs_in_without_the_shell(office: Office, place: Path) -> None:
    async with office.here.up(*UP):
        office.nas.key_file.unlink()
    office.here.stores[0].kill()
    runtime = Runtime(Path(sys.executable), "root", place / "state", "json")
    runtime.temporary_dir.mkdir(parents=True)
    plan = install.plan_installation(system_services(read_folder(place / "old"), [], None), runtime, place)
    install.write_units(plan)
    with ExitStack() as cleanup:
        read_only = cleanup.enter_context(small_disk(1))
        files = [place / f"threefold-{role}@shop.service" for role in ("protect", "files")]
        units = [UnitRunner(file, place, read_only) for file in files]
        for unit in units:
            cleanup.callback(unit.stop)
            unit.start()
        commit = asyncio.create_task(office.primary.sql("CREATE TABLE by_the_units ()"))
        await until(commit.done, "a commit", HANG_S, lambda: "".join(unit.log for unit in units))
        await commit


def _packs(folder: Path) -> set[str]:
    return {each.name for each in (folder / "shop/packs").rglob("*")}


async def test_an_sftp_store_replaces_a_bucket_and_is_replaced_by_one(office: Office) -> None:
    async with office.here.up(*UP):
        await office.primary.sql("CREATE TABLE first ()")
    bucket, nas, _ = (each.model_dump(mode="json", exclude_defaults=True) for each in load(office.config).store)
    for old, new in (
        ("S1", nas | {"name": "S4", "url": f"{office.nas.url}/fourth"}),
        ("S3", bucket | {"name": "S5", "url": "s3://crm-dr/fifth"}),
    ):
        before = office.config.read_text()
        office.config.write_text(f"{before}\n{to_text({'store': [new | {'replaces': old}]})}")
        async with office.here.up(*UP):
            assert new["name"] in (await office.run(f"store replace {old}"))["stores"]
        if old == "S1":  # once the store has voted, the same command must not take a missing disk for a new one
            disk = (office.nas.folder / "fourth").rename(office.nas.folder / "unmounted")
            await office.run("store replace S1 --dry-run", code=3)
            disk.rename(office.nas.folder / "fourth")
        office.config.write_text(with_store(before, old, new))
    office.box.kill()
    shutil.rmtree(office.nas.folder / "my dr")
    await office.run("verify")


@pytest.mark.parametrize("shape", [{"loss": 0.02}, {"queue_s": 5}], ids=["loss", "deep queue"])
async def test_all_transfers_end_on_a_bad_line(office: Office, place: Path, shape: dict) -> None:
    """The first snapshot, a file, an import, the filling of an emptied store, and a recovery."""
    if reason := missing_requirement():
        pytest.skip(reason)
    primary, scan = office.primary, os.urandom(4 * 10**6)
    folder = office.nas.folder / "my dr"
    with office_line() as line:
        line.up.shape(8, **shape)
        line.down.shape(8, **shape)
        office.config.write_text(line.through(office.config.read_text()).replace("at_site = true", "at_site = false"))
        async with office.here.up(*UP):
            (place / "uploads/scan").write_bytes(scan)
            await primary.sql(f"CREATE TABLE import AS SELECT decode('{scan.hex()}', 'hex')")
            folder.rename(office.nas.folder / "lost")
            await office.run("store repair S2 --declare-empty")
            await until((folder / "shop/format").exists, "the vote of the filled store")
            primary.server.kill()
        assert line.up.sent_bytes() > 6 * len(scan)
        office.here.stores[0].kill()
        shutil.rmtree(place / "uploads")

        recovered = replace(primary, server=Server(primary.server.binaries, place / "data", free_port()))
        try:
            await office.run(f"recover --into data --production --start --port {recovered.server.port}")
            assert await recovered.sql("TABLE import") == [(scan,)]
            assert (place / "uploads/scan").read_bytes() == scan
        finally:
            recovered.server.kill()
