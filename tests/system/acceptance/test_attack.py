"""The tutorial's stores after an attacker has used the site's keys: what the commands say, and what comes back."""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path

import pytest

from tests.support.command_line import place
from tests.support.postgres.cluster import SUPERUSER
from tests.support.ransomware.shop import Shop, shop
from tests.support.waiting import until
from threefold.kernel.local_files import LATER_ERASURES
from threefold.protect.components import open_parts
from threefold.settings.sections.sections import load
from threefold.storage.quorum.documents import StoredDocuments

__all__ = ["place", "shop"]  # fixtures
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]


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
        assert "traces" not in (await here.run("list", *config))["output"]
        before = shop.files()
        await shop.encrypt()
        shop.primary.server.kill()
    async with open_parts(load(place / "old/threefold.toml")) as parts:
        await StoredDocuments(parts.stores, parts.keyring, parts.clock, "erasures").put("0123", b"an erasure")
    stored = time.time()
    await until(lambda: time.time() > stored + 2, "a later second at the stores")
    await shop.delete_with_the_sites_keys("")
    shop.bucket.s3().put_object(Bucket="crm-dr", Key="threefold/after-2027-01-04/crm/format", Body=b"1")
    shutil.rmtree(place / "old")
    shop.rented[1].kill()

    init = ["init", "dr", "--from-stores", *shop.stores]
    assert "--name crm" in (await here.run(*init, "--name", "crn", code=2, **shop.secrets))["hint"]
    refused = await here.run(*init, code=3, **shop.secrets)
    traces = traces_in(refused["output"])
    assert [each["kind"] for each in traces["traces"]] == ["erasure_added", "removed"]
    assert f"--as-of {traces['proposed']}" in refused["hint"]
    assert not (place / "dr").exists()

    said = " ".join((await here.run(*init, "--as-of", traces["traces"][0]["at"], **shop.secrets))["output"].split())
    assert "1 erasure after that time" in said
    assert "a later crm, under s3://crm-dr/threefold/after-2027-01-04;" in said
    assert "another time" in (await here.run(*init, "--as-of", "now", code=2, **shop.secrets))["error"]
    assert await shop.recovered_rows("dr") == sorted(before)
    assert shop.files() == before
    assert (place / "dr" / LATER_ERASURES).read_bytes() == b"an erasure"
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
