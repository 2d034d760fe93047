"""Ransomware takes a real Odoo while people upload, and empties the tutorial's stores. One command brings it back.

``SEED`` chooses the way of encrypting. The machine has no systemd, so the command goes on as `threefold up`.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from random import Random

import pytest

from tests.support.applications.odoo import SLOW_S, Odoo
from tests.support.command_line import place
from tests.support.containers.typist import type_command
from tests.support.monitoring.receivers import Hook, webhook
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, binaries, cluster
from tests.support.ransomware.samples import SAMPLES
from tests.support.ransomware.shop import Shop
from tests.support.sites.lost_site import PASSPHRASE, RUNNING, machine
from tests.support.storage.sftp_servers import openssh
from tests.support.storage.store_servers import keeping_minio
from tests.support.waiting import delay, until
from threefold.postgres.server.process import Server

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.postgres15, pytest.mark.usefixtures("quick_passphrases")]
MAJOR = 15  # Debian's build, which has Odoo's extension pg_trgm
WAYS = ("in place", "renamed", "only the start")
SEED = int(os.environ.get("SEED", "0"))
DATABASE = "crm"
EARLIER = 300
NEW_KEY = re.compile(r"sudo threefold-sftp install \S+ --key '([^']+)'")
ALARM = "disconnect this server"


@dataclass
class Company:
    """``saved`` has the checksum of each attachment that Odoo has confirmed, by its name."""

    shop: Shop
    odoo: Odoo
    chance: Random
    saved: dict[str, str] = field(default_factory=dict)

    @property
    def filestore(self) -> Path:
        return self.odoo.data / "filestore" / DATABASE

    def _document(self) -> bytes:
        return self.chance.choice(list(SAMPLES.values()))(self.chance)

    async def add_earlier_attachments(self) -> None:
        contents = {f"earlier {number}.bin": self._document() for number in range(EARLIER)}
        rows = [{"name": name, "datas": base64.b64encode(content).decode()} for name, content in contents.items()]
        async with self.odoo.session(DATABASE) as session:
            await session.call("ir.attachment", "create", rows)
        self.saved |= {name: hashlib.sha1(content).hexdigest() for name, content in contents.items()}

    @asynccontextmanager
    async def uploading(self) -> AsyncIterator[None]:
        async def upload() -> None:
            async with self.odoo.session(DATABASE) as session:
                for number in count():
                    await session.add_lead(f"lead {number}", content := self._document())
                    self.saved[f"lead {number}.bin"] = hashlib.sha1(content).hexdigest()
                    await delay(0.2)

        self._uploads = asyncio.create_task(upload())
        try:
            yield
        finally:
            self._uploads.cancel()
            await asyncio.gather(self._uploads, return_exceptions=True)

    async def further_uploads(self, number: int) -> None:
        goal = len(self.saved) + number
        await until(lambda: (self._uploads.done() and self._uploads.result()) or len(self.saved) >= goal, "uploads")

    async def own_work(self, hook: Hook) -> None:
        """The administrator changes the settings and takes a snapshot, and Odoo cleans up deleted attachments."""
        config = ("--config", "old/threefold.toml")
        await self.shop.here.run("alerts", "set", "--heartbeat", hook.url, *config)
        await self.shop.here.run("snapshot", *config, PGPASSWORD=PASSWORD)
        names = [f"earlier {number}.bin" for number in range(30)]
        async with self.odoo.session(DATABASE) as session:
            await session.call(
                "ir.attachment", "unlink", await session.call("ir.attachment", "search", [["name", "in", names]])
            )
            await session.call("crm.lead", "clean_filestore")
        for name in names:
            del self.saved[name]

    async def encrypt(self, way: str) -> None:
        chance = Random(SEED)
        files = sorted(self.filestore.glob("??/*"))
        for path in chance.sample(files, len(files)):
            size = path.stat().st_size
            if way == "renamed":
                path.with_suffix(".locked").write_bytes(chance.randbytes(size + 524))
                path.unlink()
            else:
                with path.open("r+b") as file:
                    file.write(chance.randbytes(size if way == "in place" else min(size, 4096)))
            await delay(0.03)

    async def served(self) -> dict[str, str]:
        """Download each attachment, Odoo's own ones too, and return the checksums of the intact ones by name."""
        served = {}
        async with self.odoo.session(DATABASE) as session:
            stored = [["id", ">", 0], ["store_fname", "!=", False]]  # the id includes the attachments of fields
            for each in await session.call("ir.attachment", "search_read", stored, ["name", "checksum"]):
                content = (await session.client.get(f"/web/content/{each['id']}")).content
                assert hashlib.sha1(content).hexdigest() == each["checksum"], each
                served[each["name"]] = each["checksum"]
        return served


@asynccontextmanager
async def recovered_with_every_default(shop: Shop, *options: str) -> AsyncIterator[list[str]]:
    """Type the one command, and yield the screen at each question while it protects the recovered server."""
    bucket, asked = shop.bucket.add_key("new"), []
    protects, may_end = threading.Event(), threading.Event()

    def lock_out(screen: str) -> str:
        for server in shop.rented:
            server.allow_only(NEW_KEY.findall(screen)[-1])
        shop.bucket.revoke_key(shop.bucket.config)
        return bucket.access_key_id

    def is_done(screen: str) -> bool:
        if RUNNING in screen:
            protects.set()
        return may_end.is_set()

    def counted(answer):
        return lambda screen: asked.append(screen) or (answer(screen) if callable(answer) else answer)

    answers = {"Recovery passphrase": PASSPHRASE, "as of that time": "", "Which state": "", r"Go on\?": "y"}
    answers |= {"new access key id": lock_out, "new secret access key": bucket.secret_access_key}
    answers |= {"Is the data good": "y"}
    typing = asyncio.create_task(
        asyncio.to_thread(
            type_command,
            [sys.executable, "-m", "threefold", "recover", "crm.recovery", *options],
            {question: counted(answer) for question, answer in answers.items()},
            shop.here.place,
            until=is_done,
            PGPASSWORD=PASSWORD,
            THREEFOLD_METRICS_LISTEN="off",
        )
    )
    try:
        await until(lambda: protects.is_set() or typing.done(), "the recovery", SLOW_S)
        assert protects.is_set()
        yield asked
    finally:
        may_end.set()
        await typing


async def protect(company: Company, hook: Hook) -> None:
    shop, server = company.shop, company.shop.primary.server
    dsn = f"host=127.0.0.1 port={server.port} user={SUPERUSER} dbname={DATABASE}"
    options = ["--name", "crm", "--database", dsn, "--files", company.odoo.settings, *shop.stores]
    await shop.here.run("init", "old", *options, PGPASSWORD=PASSWORD, **shop.secrets)
    await shop.here.run("alerts", "set", "--webhook", hook.url, "--config", "old/threefold.toml")
    shutil.copy(shop.here.place / "old/crm.recovery", shop.here.place)


async def attack(company: Company, hook: Hook) -> dict[str, str]:
    """Play the last minutes of the site, and return what was saved before the first damage."""

    def alarms() -> list[dict]:
        return [each for each in hook.accepted if ALARM in json.dumps(each)]

    async with company.shop.here.up("old", "--admin", SUPERUSER), company.uploading():
        await company.further_uploads(10)
        await company.own_work(hook)
        await company.further_uploads(20)
        assert not alarms()

        before, began = dict(company.saved), time.monotonic()
        encrypting = asyncio.create_task(company.encrypt(WAYS[SEED % len(WAYS)]))
        await until(alarms, "the alert", output=lambda: str(hook.accepted))
        print(f"the alert came after {time.monotonic() - began:.1f} s: {alarms()[0]}")
        assert "critical" in json.dumps(alarms()[0])
        await encrypting
        await company.further_uploads(3)
        await company.shop.delete_with_the_sites_keys("")
        company.shop.primary.server.kill()
    return before


async def test_every_attachment_and_every_earlier_save_comes_back(place: Path) -> None:
    with openssh(keeps=True) as one, openssh(keeps=True) as two, keeping_minio() as bucket, webhook() as hook:
        async with (
            cluster(MAJOR, settings={"fsync": "on", "max_connections": "60"}, all_databases=True) as primary,
            machine(place, stores=0) as here,
        ):
            shop, odoo = Shop(here, primary, [one, two], bucket), Odoo(place)
            company = Company(shop, odoo, Random(SEED))
            await primary.sql(f"CREATE ROLE odoo LOGIN CREATEDB PASSWORD '{PASSWORD}'")
            odoo.install()
            await odoo.set_up(DATABASE, primary.server.port, binaries(MAJOR).bin_dir)
            async with odoo.running():
                await company.add_earlier_attachments()
                await protect(company, hook)
                before = await attack(company, hook)

            for lost in ("old", "etc", "opt", "var"):
                shutil.rmtree(place / lost)
            odoo.install()
            new = replace(primary, server=Server(primary.server.binaries, place / "data", primary.server.port))
            try:
                async with recovered_with_every_default(shop, "--into", "data") as asked, odoo.running():
                    assert len(asked) <= 8
                    assert "The log shows no damage to rows" in asked[-1]
                    served = await company.served()
            finally:
                new.server.kill()
            assert [name for name, checksum in before.items() if served.get(name) != checksum] == []
            # Each file is named after its checksum. Those that were uploaded during the attack are there too.
            files = {each.name: hashlib.sha1(each.read_bytes()).hexdigest() for each in company.filestore.glob("??/*")}
            assert [name for name, checksum in files.items() if name != checksum] == []
            print(f"{len(before)} attachments from before, {len(company.saved) - len(before)} later ones")
