"""`threefold keys rotate --passphrase` locks the former recovery file out of a running system."""

from __future__ import annotations

import asyncio
import re
import shutil
import signal
import sys
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.command_line import place
from tests.support.containers.typist import type_command
from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.ransomware.shop import Shop, shop
from tests.support.sites.lost_site import PASSPHRASE, RUNNING
from tests.support.waiting import until
from tests.system.acceptance.test_day_after import names_in, new_machine
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.sections import load
from threefold.storage.stores.store import list_keys

__all__ = ["place", "shop"]  # fixtures
pytestmark = pytest.mark.slow
CONFIG = ["--config", "old/threefold.toml"]
PUBLIC_KEY = re.compile(r"sudo threefold-sftp install \S+ --key '(ssh-ed25519 \S+ threefold)'")


async def encrypted_with(keyring: Keyring, place: Path) -> set[str]:
    """List the bucket's objects that name this key: as most objects do, or in the header of the log's."""
    key_id = bytes.fromhex(keyring.key_id)
    found = set()
    async with open_stores(load(place / "old/threefold.toml")) as (stores, _, _):
        for key in await list_keys(stores["S3"], "") or ():
            body = await stores["S3"].read(key)
            if isinstance(body, bytes) and (key_id in body or (key.startswith("log/") and body[6:8] == key_id[:2])):
                found.add(key)
    return found


def keyring_in(place: Path) -> Keyring:
    return keyfile.decode((place / "old/keys/master.key").read_bytes())


async def test_the_former_file_opens_nothing_later_and_the_new_one_everything(shop: Shop, place: Path) -> None:
    here = shop.here
    shutil.copy(place / "old/crm.recovery", place / "former.recovery")
    former = keyring_in(place)
    async with here.up("old", "--admin", SUPERUSER) as up:
        await shop.upload("before")
        moment = datetime.now(UTC).isoformat()
        earlier = sorted(shop.files())
        done = await here.run("keys", "rotate", "--passphrase", *CONFIG)
        (passphrase,) = re.findall(r'"passphrase": "(\S+?)"}', done["output"])
        assert [store["state"] for store in done["stores"]] == ["needs_new_key"] * 3

        open_to_former = await encrypted_with(former, place)
        await shop.upload("after")
        await here.run("snapshot", *CONFIG)
        assert await encrypted_with(former, place) <= open_to_former
        kinds = {key.partition("/")[0] for key in await encrypted_with(keyring_in(place), place)}
        assert kinds >= {"log", "files", "documents", "snapshots"}

        # One server is changed without a terminal, and the others in the dialog.
        shop.rented[0].allow_only(PUBLIC_KEY.findall(done["stores"][0]["command"])[0])
        left = await here.run("keys", "rotate", "--store-keys", *CONFIG)
        assert [store["state"] for store in left["stores"]] == ["locked", "needs_new_key", "needs_new_key"]
        bucket = shop.bucket.add_key("new")

        def take_step(screen: str) -> str:
            if "delete the former access key" in " ".join(screen.split()):
                shop.bucket.revoke_key(shop.bucket.config)
            else:
                shop.rented[1].allow_only(PUBLIC_KEY.findall(screen)[-1])
            return ""

        answers = {
            "Press Enter": take_step,
            "new access key id": bucket.access_key_id,
            "new secret access key": bucket.secret_access_key,
        }
        command = [sys.executable, "-m", "threefold", "keys", "rotate", "--store-keys", *CONFIG]
        code, screen = await asyncio.to_thread(type_command, command, answers, place, S3_KEY="", S3_SECRET="")
        assert (code, screen.count("refuses the former one")) == (0, 2)
        assert not list(place.glob("old/keys/change-*"))
        await until(lambda: up.output.count("the new access key is in use") >= 6, "the leader's and the agent's change")
        await shop.upload("last")
        files = shop.files()
        shop.primary.server.kill()

    shutil.copy(place / "old/crm.recovery", place)
    await here.run("init", "out", "--recovery-file", "former.recovery", code=1, THREEFOLD_PASSPHRASE=PASSPHRASE)
    opens = {"THREEFOLD_PASSPHRASE": passphrase, "PGPASSWORD": PASSWORD}
    by_sheet = ["init", "without-file", "--from-stores", *shop.stores[4:], "--name", "crm", "--as-of", moment]
    await here.run(*by_sheet, S1_KEY=bucket.access_key_id, S1_SECRET=bucket.secret_access_key, **opens)
    await here.run("init", "past", "--recovery-file", "crm.recovery", "--as-of", moment, **opens)
    assert await shop.recovered_rows("past") == earlier

    database, options = new_machine(shop, "old", into="data2")
    again = here.start("recover", "crm.recovery", *options, "--yes", environment=opens)
    try:
        await again.wait_for_output(RUNNING)
        assert (await names_in(database), shop.files()) == (sorted(files), files)
    finally:
        again.signal(signal.SIGTERM)
        await again.ended()
        database.server.kill()
