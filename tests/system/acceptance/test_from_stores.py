"""A site comes back from its stores and its passphrase alone, with the commands of the recovery sheet."""

from __future__ import annotations

import base64
import json
import os
import shlex
import shutil
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.command_line import place
from tests.support.key_derivation import CachedScrypt
from tests.support.plain_output import assert_plain, unwrapped
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.processes import VERB, Process
from tests.support.service.command import write_certificate
from tests.support.sites.lost_site import (
    PASSPHRASE,
    Machine,
    keys_by_position,
    machine,
    sheet_commands,
    store_options,
    until_stores_agree,
)
from tests.support.sites.upgrading import earlier_build
from tests.support.storage import store_servers
from tests.support.waiting import Polls
from threefold.cli.init import from_stores
from threefold.cli.init.prompts import TerminalDialogue
from threefold.cli.shared.output import Output
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.given import given_stores
from threefold.host.init.from_stores.successor import point_at_recovered
from threefold.kernel.crypto.wrapped_keys import Passphrase
from threefold.kernel.installation import systemd_runs
from threefold.postgres.server.process import Server
from threefold.settings.sections.sections import load

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]
ADMIN = ("--admin", SUPERUSER)
EDIT = '\n[retention]\ndaily = 11\n[[drill.plan]]\nname = "default"\ncommand = "touch ran"\n'


async def _recover_at_a_terminal(here: Machine, arguments: list[str]) -> None:
    process = here.start(*arguments, environment={"COLUMNS": "80"})
    assert await process.ended() == 0, process.output
    assert_plain(process.output, max_lines=40)
    said = unwrapped(process.output)
    assert (said.count("no credentials"), said.count("may be missing")) == (1, 0), said
    assert f"--admin {SUPERUSER}" in said


async def test_the_sheet_brings_back_a_lost_site_on_another_port(place: Path) -> None:
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary, machine(place) as here:
        first, second, third = here.stores
        (uploads := place / "srv/uploads").mkdir(parents=True)
        old = await here.init(primary, "--files", uploads)
        async with here.up("old", *ADMIN, THREEFOLD_RETENTION__WEEKLY="9") as up:
            await up.wait_for_output("version=1")
            (old / "threefold.toml").write_text((old / "threefold.toml").read_text() + EDIT)
            await up.wait_for_output("version=2")
            (uploads / "offer.pdf").write_text("offer")
            await primary.sql("CREATE TABLE attachments AS SELECT 'offer.pdf' AS path")

            assert "sheet-outdated" not in (await here.run("status", "--config", old / "threefold.toml"))["output"]
            await here.from_stores("look", first, second)
            refusal = await here.run("up", "look", *ADMIN, code=3, PGPASSWORD=PASSWORD)
            assert "its site is alive" in refusal["error"]
            async for _ in Polls("protection with the old password"):
                if await here.start("status", "--check", "--config", old / "threefold.toml").ended() == 0:
                    break
            primary.server.kill()
        init, recover, protect = sheet_commands((old / "recovery-sheet.html").read_text())
        second.kill()
        for lost in (old, place / "look", uploads.parent):
            shutil.rmtree(lost)

        keys = {name: value for name, value in keys_by_position(*here.stores).items() if not name.startswith("S2")}
        made = await here.run(*init[1:], THREEFOLD_PASSPHRASE=PASSPHRASE, **keys)
        assert [each["credentials"] for each in made["members"]] == [True, False, True]
        assert [each["keys"] for each in made["switched_off"]] == [["drill.plan.1.command"]]
        retention = load(place / "dr/threefold.toml").retention
        assert (retention.daily, retention.weekly) == (11, 9)
        assert not load(place / "dr/threefold.toml").system.log_between_copies

        recovered = replace(primary, server=Server(primary.server.binaries, place / "data", free_port()))
        recover[recover.index("--into") + 1], recover[recover.index("--port") + 1] = "data", str(recovered.server.port)
        try:
            await _recover_at_a_terminal(here, recover[1:])
            assert protect[-1] == "--service"
            async with here.up(*protect[2:-1]) as up:
                assert "S2 has no credentials" in up.output
                assert await recovered.sql("SHOW synchronous_standby_names") == [
                    ("FIRST 2 (threefold, threefold_files)",)
                ]
                await recovered.sql("INSERT INTO attachments VALUES ('later')")
                assert (uploads / "offer.pdf").read_text() == "offer"
                await up.wait_for_output("version=3")
        finally:
            recovered.server.kill()

        again = await here.from_stores("again", third, first, more="--trust-settings")
        assert again["accepted"][0]["lines"] == ['drill.plan.1.command = "touch ran"']  # no poorer copy was stored
        second.start()
        await second.ready()
        assert (await here.from_stores("dr", second))["credentials"] == ["S2"]
        assert "no credentials" not in (await here.run("list", "--config", "dr/threefold.toml"))["output"]


async def test_the_errors_name_what_the_stores_hold(place: Path) -> None:
    async with cluster(18) as primary, machine(place) as here:
        first, second, third = here.stores
        config = await here.init(primary) / "threefold.toml"
        config.write_text(config.read_text().replace("user=threefold", f"user={SUPERUSER}"))
        (config.parent / "secrets/threefold.password").write_text(PASSWORD)
        protect = here.start("protect", "--config", config)
        await protect.wait_for_output("threefold.toml stored")
        await until_stores_agree(config, "epochs", "log")
        protect.kill()
        secrets = {"THREEFOLD_PASSPHRASE": PASSPHRASE} | keys_by_position(first, second)

        assert "the system shop" in (await here.from_stores("dr", first, second, code=2, more="--name crm"))["error"]
        options = ["init", "dr", "--from-stores"]
        wrong = await here.run(*options, *store_options(first, second, prefix="x"), code=2, **secrets)
        assert "shop under s3://crm-dr/t" in wrong["error"]
        wrong = await here.run(
            *options, *store_options(first, second), code=2, **secrets | {"THREEFOLD_PASSPHRASE": "x"}
        )
        assert "the passphrase does not open" in wrong["error"]
        assert "the same store" in (await here.from_stores("dr", first, first, code=2))["error"]
        assert not (place / "dr").exists()

        text = config.read_text()
        wrong_name = text.replace('"shop"', '"crm"')
        for by_hand, code in (
            (wrong_name, 1),
            (wrong_name.replace("master.key", "x"), 1),
            (text[text.index("[[store]]") :], 2),
        ):
            config.write_text(by_hand)
            wrong = await here.run("list", "--config", config, code=code, **secrets)
            assert "the stores have the system shop" in wrong["error"]
            assert "--from-stores --name shop" in wrong["hint"]

        alone = await here.run(*options, *store_options(third, prefix="t/shop"), **secrets | keys_by_position(third))
        assert alone["next_steps"][-1].endswith("--from S3")
        refusal = await here.run("up", "dr", *ADMIN, code=3)
        assert "S1 has no credentials" in refusal["error"]
        assert "--release" not in refusal["hint"]  # its dsn names a living site

        typed = ["init", "typed", "--from-stores", *store_options(first, second)]
        mistyped = await here.run(*typed, code=1, **secrets | {"S2_SECRET": "x"})
        assert f"127.0.0.1:{second.port}, and repeat the command" in mistyped["hint"]
        await here.run(*typed, code=1, **secrets | {"S2_KEY": "", "S2_SECRET": ""})
        assert not (place / "typed").exists()
        recover, up = map(shlex.split, (await here.run(*typed, **secrets))["next_steps"])
        assert ("--from" in recover, "--service" in up) == (False, systemd_runs())

        third.kill()
        assert "what they hold is unknown" in (await here.from_stores("other", third, code=1))["error"]


async def test_one_store_leads_to_a_protected_system(place: Path) -> None:
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary, machine(place) as here:
        first, second, third = here.stores
        old = await here.init(primary)
        async with here.up("old", *ADMIN) as up:
            await up.wait_for_output("version=1")
            await primary.sql("CREATE TABLE notes AS SELECT 1 AS id")
            await until_stores_agree(old / "threefold.toml", "epochs", "log", "wal", "snapshots", "packs")
            primary.server.kill()
        init = sheet_commands((old / "recovery-sheet.html").read_text())[0]
        for each in (first, second, third):
            each.kill()
        disk = ["--store", third.data, "--port", str(free_port(3))]
        made = await here.run("init", "disk", "--from-stores", *disk, THREEFOLD_PASSPHRASE=PASSPHRASE)
        assert (made["members"][2]["url"], "--stores-only" in made["next_steps"][0]) == ("s3://crm-dr/t", True)
        recovered = replace(primary, server=Server(primary.server.binaries, place / "data", free_port()))
        try:
            async with here.up("disk", "--stores-only", until="The storage servers run"):
                start = ("--start", "--port", str(recovered.server.port), "--production", "--from", "S3")
                await here.run("recover", "--config", "disk/threefold.toml", "--into", "data", *start)
            first.wipe()
            second.wipe()
            for each in here.stores:
                each.start()
                await each.ready()
            await here.from_stores("dr", third)
            config = place / "dr/threefold.toml"
            assert point_at_recovered(load(config), config, place / "data")
            keys = keys_by_position(*here.stores)
            assert "can now be used" not in (await here.run(*init[1:], **keys))["output"]
            refusal = await here.run("up", "dr", *ADMIN, code=3, PGPASSWORD=PASSWORD)
            assert "S1 is empty and S2 is empty" in refusal["error"]
            assert (await here.run("store", "status", "--config", config))["without_log"] == ["S1", "S2"]
            assert "new log" in (await here.run("store", "repair", "S1", "--config", config, code=1))["hint"]

            dsn = f"host=127.0.0.1 port={recovered.server.port} user={SUPERUSER} dbname=postgres"
            new = ("--database", dsn, *store_options(*here.stores, prefix="new"))
            await here.run("init", "dr2", *new, PGPASSWORD=PASSWORD, **keys)
            early = await here.run("up", "dr2", *ADMIN, code=3, PGPASSWORD=PASSWORD)
            assert "--drop-role" in early["hint"]
            (down,) = (shlex.split(each) for each in refusal["hint"].splitlines() if "threefold down" in each)
            await here.run(*down[1:], *ADMIN, PGPASSWORD=PASSWORD)
            async with here.up("dr2", *ADMIN) as up:
                assert "threefold" in (await recovered.sql("SHOW synchronous_standby_names"))[0][0], up.output
                assert await recovered.sql("INSERT INTO notes VALUES (2) RETURNING id") == [(2,)]
        finally:
            recovered.server.kill()


async def test_a_terminal_asks_again_for_a_mistyped_passphrase(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary, machine(place) as here:
        await here.init(primary)
        async with here.up("old", *ADMIN):
            for name, value in keys_by_position(*here.stores).items():
                monkeypatch.setenv(name, value)
            monkeypatch.setattr(CachedScrypt, "quick", False)  # another process has wrapped the key
            answers = [Passphrase("x"), Passphrase(PASSPHRASE)]
            monkeypatch.setattr(from_stores, "ask_opener", lambda: answers.pop(0))
            stores = given_stores(store_options(*here.stores)[1::2], Dialogue())
            request = from_stores.FromStoresChoices(None, None, trust=False)
            made = await from_stores.make_folder(place / "dr", stores, request, TerminalDialogue(), Output())
        assert (made.settings.system.name, answers) == ("shop", [])


def _by_hand(name: str, port: int, endpoints: dict[str, str | None]) -> str:
    """Settings without `threefold init`, with every secret in the environment. The store far has a certificate."""
    text = f'[system]\nname = "{name}"\ndsn = "postgresql://{SUPERUSER}@127.0.0.1:{port}/postgres"\n'
    text += 'password = "env:DATABASE"\n[keys]\nmaster = "file:master.key"\n'
    for store, endpoint in endpoints.items():
        text += f'[[store]]\nname = "{store}"\nurl = "s3://crm-dr/t"\nendpoint = "{endpoint}"\n'
        text += f'access_key_id = "env:{store.upper()}_KEY"\nsecret_access_key = "env:{store.upper()}_SECRET"\n'
        text += 'ca_file = "s1.pem"\n' * (store == "far")
    return text


@pytest.fixture
def far(place: Path) -> Iterator[store_servers.Server]:
    write_certificate(place)
    with store_servers.own((place / "s1.pem", place / "s1.key")) as server:
        yield server


async def test_two_systems_with_settings_by_hand_come_back_after_a_rotation(
    place: Path, far: store_servers.Server
) -> None:
    async with cluster(18) as primary, machine(place, stores=2) as here:
        endpoints = {each.name: f"http://127.0.0.1:{each.port}" for each in here.stores}
        keys = keys_by_position(*here.stores) | {"FAR_KEY": "key", "FAR_SECRET": "used on loopback only"}
        (place / "master.key").touch(mode=0o600)
        (place / "master.key").write_bytes(base64.b64encode(os.urandom(32)))

        async def protect(name: str) -> None:
            process = here.start("protect", "--config", f"{name}.toml", environment=keys | {"DATABASE": PASSWORD})
            await process.wait_for_output("threefold.toml stored")
            await until_stores_agree(place / f"{name}.toml", **keys)
            process.signal(signal.SIGTERM)
            await process.ended()

        for name in ("blog", "shop"):
            text = _by_hand(name, primary.server.port, endpoints | {"far": far.config.endpoint})
            (place / f"{name}.toml").write_text(text)
            await protect(name)
        shop = ("--config", "shop.toml")
        await here.run("keys", "split", "--to", place, *shop, **keys)
        shares = [word for each in sorted(place.glob("*.share"))[1:] for word in ("--share-file", each)]
        await here.run("keys", "rotate", "--key", *shares, *shop, **keys)
        rotated = await here.run("keys", "rotate", "--activate", *shop, **keys)
        await protect("shop")
        init = shlex.split((await here.run("keys", "sheet", *shop, **keys))["commands"][0].replace("\\\n", ""))[1:]
        (place / "s1.pem").rename(place / "far.pem")
        (place / "master.key").unlink()

        unnamed = await here.run(*init[:3], *init[5:], *shares, code=2, **keys)
        assert "the systems blog, shop" in unnamed["error"]
        made = await here.run(*init[:5], *init[7:], *shares, **keys)  # without S1
        assert (made["stored_settings"]["version"], made["warnings"]) == (2, [])
        (place / "far.pem").unlink()
        proof = await here.run("keys", "export", "--to", "again.key", "--config", "dr/threefold.toml")
        assert proof["in_force"] == rotated["in_force"]
        await here.run("list", "--config", "dr/threefold.toml")

        other = await here.run(*init[:4], "blog", *init[5:9], code=2, **keys)
        assert "has the settings of shop, not of blog" in other["error"]
        mistyped = await here.run(*init[:5], "--store", init[8].replace("/t?", "/x?"), code=2, **keys)
        assert "does not have shop" in mistyped["error"]


async def test_a_drill_from_the_sheet_uses_nothing_of_this_machine(place: Path) -> None:
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary, machine(place) as here:
        old = await here.init(primary)
        (old / "threefold.toml").write_text((old / "threefold.toml").read_text() + EDIT.replace("ran", f"{place}/ran"))
        async with here.up("old", *ADMIN):
            init = sheet_commands((old / "recovery-sheet.html").read_text())[0]
            keys = keys_by_position(*here.stores) | {"THREEFOLD_SYSTEM__NAME": "other"}
            assert "passphrase is required" in (await here.run("drill", "run", *init[3:], code=2, **keys))["error"]
            done = await here.run("drill", "run", *init[3:], THREEFOLD_PASSPHRASE=PASSPHRASE, **keys)
            await here.run("drill", "list", "--fetch", "--config", old / "threefold.toml")
            await here.run("drill", "verify", "--config", old / "threefold.toml")
        report = Path(done["report"]["folder"])
        assert report.is_relative_to(place / "drills")
        assert (
            "No settings or key file"
            in json.loads((report / "report.json").read_text())["drill"]["scope"]["from_stores"]
        )
        assert "No settings or key file" in (report / "report.html").read_text()
        assert not (place / "ran").exists()


@pytest.mark.parametrize("release", ["3e737fb", "900c2b04", "72964a72"])
async def test_the_log_of_a_released_build_gives_a_folder(place: Path, release: str) -> None:
    variables = {"PYTHONPATH": str(earlier_build(release, place)), "THREEFOLD_METRICS_LISTEN": "off"}
    async with cluster(18, settings={"fsync": "on"}, all_databases=True) as primary, machine(place) as here:
        has_files = (place / release / "src/threefold/cli/files").exists()
        (uploads := place / "uploads").mkdir()
        (uploads / "offer.pdf").write_text("offer")
        config = await here.init(primary, *(["--files", uploads] if has_files else [])) / "threefold.toml"
        config.write_text(config.read_text().replace("user=threefold", f"user={SUPERUSER}"))  # its password must stay
        config.write_text(config.read_text().replace("log_between_copies", "#"))  # no release has this setting
        (config.parent / "secrets/threefold.password").write_text(PASSWORD)

        def released(*verb: str) -> Process:
            arguments = ["-c", VERB, *verb, "--config", str(config)]
            here.processes.append(Process(arguments, place / f"{verb[0]}.log", variables, forked=False))
            return here.processes[-1]

        servers = [released("protect"), *([released("files", "run")] if has_files else [])]
        confirming = "SELECT FROM pg_stat_replication WHERE flush_lsn IS NOT NULL"
        async for _ in Polls("the released servers"):
            assert all(each.code is None for each in servers), [each.output for each in servers]
            if len(await primary.sql(confirming)) == len(servers):
                break
        await primary.sql("CREATE TABLE notes AS SELECT 1 AS id")
        assert await (snapshot := released("snapshot")).ended() == 0, snapshot.output
        if has_drills := (place / release / "src/threefold/cli/drill").exists():
            assert await (drill := released("drill", "run")).ended() == 0, drill.output
        for each in servers:
            each.signal(signal.SIGTERM)
            await each.ended()
        primary.server.kill()
        for lost in (config.parent, uploads):
            shutil.rmtree(lost)

        made = await here.from_stores("dr", here.stores[2], here.stores[1])
        assert (made["name"], made["stored_settings"]) == ("shop", None)
        assert [each["path"] for each in made["files"]] == [str(uploads)] * has_files
        assert load(place / "dr/threefold.toml").retention.pitr.days == 3650
        if has_drills:
            await here.run("drill", "list", "--fetch")
            await here.run("drill", "verify")
        recovered = replace(primary, server=Server(primary.server.binaries, place / "data", free_port()))
        try:
            await here.run("recover", "--into", "data", "--start", "--port", str(recovered.server.port), "--production")
            async with here.up("dr", *ADMIN):
                assert await recovered.sql("INSERT INTO notes VALUES (2) RETURNING id") == [(2,)]
                assert "user=threefold" in load(place / "dr/threefold.toml").system.dsn
        finally:
            recovered.server.kill()
        assert (await here.from_stores("dr", here.stores[0]))["credentials"] == ["S3"]


async def test_the_included_crm_comes_back_from_two_disks(place: Path) -> None:
    async with machine(place, stores=0) as here:
        await here.run("init", "crm", "--port", str(free_port(9)), THREEFOLD_PASSPHRASE=PASSPHRASE)
        async with here.up("crm", until="Everything is running"):
            init, _ = sheet_commands(page := (place / "crm/recovery-sheet.html").read_text())
            refused = await here.run("drill", "run", *init[3:], code=2, THREEFOLD_PASSPHRASE=PASSPHRASE)
            assert "give its URL instead" in refused["hint"]
            assert "a disk that is in use" in page
        assert init[-1] == str(place / "crm/storage/S3")
        for name, disk in (("S3", "a"), ("S1", "b")):
            (place / "crm/storage" / name).rename(place / disk)
        shutil.rmtree(place / "crm")

        disks = ["--store", "a", "--store", "b", "--port", str(free_port(3))]
        made = await here.run("init", "dr", "--from-stores", *disks, THREEFOLD_PASSPHRASE=PASSPHRASE)
        assert (made["next_steps"], made["switched_off"]) == (["threefold up dr --recover --new-store S2"], [])
        options = made["next_steps"][0].split()[2:]
        async with here.up(*options, until="Everything is running", verbose=False, COLUMNS="80") as up:
            await up.wait_for_output("drill")
            assert "first start" not in up.output
            continued = up.output.count("\\\n")  # commands that only the long temporary path has broken
            assert_plain(up.output, max_lines=40 + continued)
