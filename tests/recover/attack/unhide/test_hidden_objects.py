"""The site is lost, and an attacker has hidden every object on two locked stores. Every row and file comes back."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import VERB, Process
from tests.support.sites.protect_process import PASSPHRASE, Site, site, until
from tests.support.storage.files import write_files
from tests.support.storage.seaweedfs import SECRET
from tests.support.storage.versioned_bucket import ADMINISTRATOR, BUCKET, VersionedBucket, versioned_bucket
from tests.support.waiting import Polls
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap

LOCKED = ("S1", "S2")
CONFIRMING = "SELECT FROM pg_stat_replication WHERE application_name = 'threefold_files' AND flush_lsn IS NOT NULL"
SETTINGS = '[locks]\nperiod = "1d"\n[[files]]\nname = "docs"\npath = "docs"\n'


async def protect_and_lose(here: Site, bucket: VersionedBucket) -> dict[str, bytes]:
    """Returns the confirmed files, each of which has a row. The last ones are only in entries, which have no lock."""
    for name in LOCKED:
        here.stores[name].kill()
        here.places[name] = f'url = "s3://{BUCKET}/crm/{name}"\nendpoint = "{bucket.endpoint}"'
        here.secrets |= {f"{name}_KEY": ADMINISTRATOR, f"{name}_SECRET": SECRET}
    (here.home / "wrapped.key").touch(mode=0o600)
    (here.home / "docs").mkdir()
    here.configure(more=SETTINGS)
    async with here.parts() as parts:
        (here.home / "wrapped.key").write_bytes(wrap(parts.keyring, Passphrase(PASSPHRASE), salt=bytes(16)))
    protecting, agent = await here.protect(), here.run("files", "run")
    await until(lambda: here.primary.sql(CONFIRMING), "a confirming agent")
    await here.primary.sql("CREATE TABLE uploads (name text)")
    files = {f"file-{number}": os.urandom(5000) for number in range(6)}
    for number, (name, content) in enumerate(files.items()):
        write_files(here.home / "docs", {name: content})
        await here.primary.sql("INSERT INTO uploads VALUES (%s)", (name,))
        if number == 2:
            assert set(LOCKED) <= set((await here.done("snapshot"))["locked_on"])
    for process in (protecting, agent, here.stores["S3"]):
        process.kill()
    here.destroy_primary()
    shutil.rmtree(here.home / "docs")
    return files


def attack(bucket: VersionedBucket, prefix: str) -> None:
    """Hide every object, and add a false claim and a false end of the log."""
    keys = sorted(bucket.visible(prefix))
    for number, key in enumerate(keys):
        bucket.delete(prefix, key)
        bucket.put(prefix, key, b"ransom" * (number % 3), locked=True)
        if number % 2 or key == "format":
            bucket.delete(prefix, key)
    for beacon in bucket.s3.list_objects_v2(Bucket=BUCKET, Prefix=f"{prefix}/beacons/")["Contents"]:
        bucket.s3.put_object(Bucket=BUCKET, Key=beacon["Key"], Body=b"ransom")
    bucket.put(prefix, "epochs/ffffffff", b'{"writer": "attacker"}')
    bucket.put(prefix, "log/00000002/000000000000", bytes(116), locked=True)


async def on_new_machine(here: Site, *arguments: str | Path) -> dict[str, Any]:
    """Run a command that has only the stores' keys and the passphrase. Returns its result or its error."""
    keys = {name: value for name, value in here.secrets.items() if name.startswith(LOCKED)}
    log = here.home / f"new-machine-{len(here.processes)}.log"
    process = Process(["-c", VERB, *arguments, "--json"], log, keys | {"THREEFOLD_PASSPHRASE": PASSPHRASE})
    here.processes.append(process)
    code = await process.ended()
    last: dict[str, Any] = json.loads([line for line in process.output.splitlines() if line.startswith("{")][-1])
    assert (code == 0) == (last["type"] == "result"), process.output
    return last


@pytest.mark.slow
async def test_a_lost_site_comes_back_from_hidden_objects() -> None:
    with versioned_bucket() as bucket:
        async with site(settings={"synchronous_standby_names": "FIRST 2 (threefold, threefold_files)"}) as here:
            files = await protect_and_lose(here, bucket)
            for name in LOCKED:
                attack(bucket, f"crm/{name}/crm")
            async for _ in Polls("the signs of both stores"):  # a command looks for them for a few seconds only
                if "S1, S2" in (refused := await here.refused("list"))["error"]:
                    break
            assert refused["error"].startswith("objects on S1, S2 are hidden behind delete markers or newer versions")
            assert "threefold store unhide --config" in refused["hint"]

            urls = [f"s3://{BUCKET}/crm/{name}?endpoint={bucket.endpoint}" for name in LOCKED]
            stores = [word for url in urls for word in ("--store", url)]
            async for _ in Polls("the hint of a new machine"):
                refused = await on_new_machine(here, "init", here.home / "dr", "--from-stores", *stores)
                if "unhide" in refused["hint"]:
                    break
            assert "threefold store unhide --name crm" in refused["hint"], refused
            done = await on_new_machine(here, "store", "unhide", *stores)
            assert [each["hidden"] for each in done["stores"]] == [["epochs/ffffffff", "log/00000002/000000000000"]] * 2
            made = await on_new_machine(here, "init", here.home / "dr", "--from-stores", *stores)
            assert made["type"] == "result", made
            here.config = here.home / "dr/threefold.toml"
            await here.recover("--files-into", here.home / "recovered")
            assert await here.primary.sql("SELECT name FROM uploads ORDER BY 1") == [(name,) for name in files]
            assert {each.name: each.read_bytes() for each in (here.home / "recovered/docs").iterdir()} == files


@pytest.mark.slow
async def test_our_own_stores_have_nothing_to_restore() -> None:
    async with site() as here:
        here.configure(stores={"S3": 'url = "az://container/crm"\nendpoint = "http://127.0.0.1:1"'})
        reasons = [each["nothing_to_do"] for each in (await here.done("store", "unhide"))["stores"]]
        assert ["keeps no versions" in each for each in reasons] == [True, True, False]
        assert "sets no locks at Azure" in reasons[2]
