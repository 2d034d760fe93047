"""After an attack, `threefold recover FILE` leads from the stolen keys to a system with new ones.

These machines have no systemd, so the command goes on as `threefold up`.
"""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import asyncssh
import pytest

from tests.support.command_line import place
from tests.support.containers.typist import type_command
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, Cluster
from tests.support.processes import Process
from tests.support.ransomware.shop import Shop, shop
from tests.support.sites.lost_site import PASSPHRASE, RUNNING, machine, until_stores_agree
from tests.support.storage.sftp_servers import openssh
from tests.support.waiting import midday_zone, until
from threefold.host.init.create import create_home, random_ports
from threefold.host.systemd.database_service import stop_server
from threefold.kernel.clock import SystemClock
from threefold.postgres.server.process import Server
from threefold.recover.folder.marker import read_marker
from threefold.settings.sections.sections import load

__all__ = ["place", "shop"]  # fixtures
pytestmark = pytest.mark.slow
OPENS = {"THREEFOLD_PASSPHRASE": PASSPHRASE, "PGPASSWORD": PASSWORD}
LINE = re.compile(
    r"sudo threefold-sftp install \S+ --key '(ssh-ed25519 \S+ threefold)' && sudo threefold-sftp hold \S+"
)


def new_machine(shop: Shop, *lost: str, into: str = "data") -> tuple[Cluster, list[str]]:
    """Lose these folders and the files. Returns the server to come, and the options that name it."""
    place = shop.here.place
    for folder in ("uploads", *lost):
        shutil.rmtree(place / folder)
    server = Server(shop.primary.server.binaries, place / into, free_port())
    return replace(shop.primary, server=server), ["--into", into, "--port", str(server.port)]


async def names_in(database: Cluster) -> list[str]:
    return sorted(name for (name,) in await database.sql("TABLE attachments"))


def lines_of(process: Process, kind: str) -> list[dict[str, Any]]:
    lines = (json.loads(each) for each in process.output.splitlines() if each.startswith("{"))
    return [each for each in lines if each["type"] == kind]


async def test_a_person_answers_at_most_eight_questions(shop: Shop, place: Path) -> None:
    here = shop.here
    shutil.copy(place / "old/crm.recovery", place)
    async with here.up("old", "--admin", SUPERUSER):
        await shop.upload("last")
        good = shop.files()
        before_the_account = datetime.now(UTC).isoformat()
        await shop.primary.sql("INSERT INTO attachments VALUES ('planted account')")
        await shop.encrypt()
        shop.primary.server.kill()
    await shop.delete_with_the_sites_keys("")
    database, options = new_machine(shop, "old")

    asked: list[str] = []
    bucket = shop.bucket.add_key("new")

    def lock_out(screen: str) -> str:
        for server in shop.rented:
            server.allow_only(LINE.findall(screen)[-1])
        shop.bucket.revoke_key(shop.bucket.config)
        return bucket.access_key_id

    def counted(question: str, answer: Callable[[str], str]) -> Callable[[str], str]:
        return lambda screen: asked.append(question) or answer(screen)

    looks = ["2099-01-01 00:00 UTC", before_the_account, "y"]
    answers = {
        "Recovery passphrase": lambda _: PASSPHRASE,
        "as of that time": lambda _: "",
        "Which state": lambda _: "",
        r"Go on\?": lambda _: "y",
        "new access key id": lock_out,
        "new secret access key": lambda _: bucket.secret_access_key,
        "Is the data good": lambda _: looks.pop(0),
    }
    try:
        _, screen = await asyncio.to_thread(
            type_command,
            [sys.executable, "-m", "threefold", "recover", "crm.recovery", *options],
            {question: counted(question, answer) for question, answer in answers.items()},
            place,
            until=lambda screen: RUNNING in screen,
            PGPASSWORD=PASSWORD,
            THREEFOLD_METRICS_LISTEN="off",
        )
        assert (len(asked) - 1 <= 8, looks) == (True, [])  # one time was too late, and the person has looked twice
        assert "crm: protected" in screen
        assert await names_in(database) == sorted(good)
        assert shop.files() == good
    finally:
        database.server.kill()
    assert not (place / "dr-new-keys").exists()
    assert "protects nothing" in (await here.run("up", "dr", code=3))["error"]

    # The new file and the new passphrase bring back what the new keys have protected.
    passphrase = re.findall(r"New recovery passphrase:  (\S+)", screen)[-1]
    shutil.copy(place / "dr2/crm.recovery", place)
    database, options = new_machine(shop, "dr", "dr2", into="data2")
    again = here.start(
        "recover", "crm.recovery", *options, "--yes", environment=OPENS | {"THREEFOLD_PASSPHRASE": passphrase}
    )
    try:
        await again.wait_for_output(RUNNING)
        assert (await names_in(database), shop.files()) == (sorted(good), good)
        assert "traces" not in again.output
    finally:
        again.signal(signal.SIGTERM)
        await again.ended()
        database.server.kill()


async def test_without_a_terminal_it_names_the_steps_left_and_continues(shop: Shop, place: Path) -> None:
    here, config = shop.here, ("--config", "old/threefold.toml")
    shutil.copy(place / "old/crm.recovery", place)
    with openssh(keeps=True) as joined, openssh(keeps=True) as spare:
        # After the chosen time, and after the file was written, S4 replaces S2.
        joined.allow_only(Path(f"{shop.rented[0].key_file}.pub").read_text())
        async with here.up("old", "--admin", SUPERUSER) as up:
            await up.wait_for_output("version=1")
            await shop.upload("last")
            good, chosen = shop.files(), datetime.now(UTC).isoformat()
            shop.rented[1].kill()
            url = f"{joined.url}?host_key={joined.host_key.split()[1]}&at_site=false"
            await here.run("store", "replace", "S2", url, *config, S4_KEY=str(shop.rented[0].key_file))
            await up.wait_for_output("version=2")
            shop.primary.server.kill()
        database, options = new_machine(shop, "old")
        command = ["recover", "crm.recovery", *options, "--as-of", chosen, "--yes"]
        logged = joined.log
        try:
            for is_reached in (
                (place / "dr").exists,
                (place / "dr-new-keys").exists,
                lambda: read_marker(place / "data").finished,
            ):
                killed = here.start(*command, environment=OPENS)
                await until(is_reached, "the next step")
                killed.signal(signal.SIGKILL)
                await killed.ended()

            # The data comes back although no key is replaced. The later store is shown, and gets no connection.
            left = await here.run(*command, code=3, **OPENS)
            assert (await names_in(database), shop.files()) == (sorted(good), good)
            assert "not locked out of S1, S2 and S3" in left["error"]
            (public_key,) = set(LINE.findall(left["hint"]))
            later = re.findall(r"--store '(sftp://\S+name=S4\S+)'", left["hint"])
            assert (len(later), joined.log) == (1, logged)
            steps = (await here.run("up", "dr", code=3))["hint"]
            assert f"--store '{joined.url}?name=S2" in steps

            # Without the early time, S4 is a member that only the file lacks.
            other = ["--attack", "--folder", "other", "--into", "other-data", "--yes", "--json"]
            newest = here.start("recover", "crm.recovery", *other, environment=OPENS)
            await newest.wait_for_output('"lock_out"')
            newest.kill()
            stores = lines_of(newest, "lock_out")[0]["stores"]
            assert {each["name"]: bool(each["command"]) for each in stores} == {"S1": True, "S4": True, "S3": False}

            # It is the user's own. S1 is lost meanwhile, and the bucket still takes the stolen key.
            for server in (joined, spare):
                server.allow_only(public_key)
            shop.rented[0].kill()
            command += ["--store", *later]
            bucket = shop.bucket.add_key("new")
            left = await here.run(
                *command, code=3, S3_KEY=bucket.access_key_id, S3_SECRET=bucket.secret_access_key, **OPENS
            )
            states = {each["name"]: each["state"] for each in lines_of(here.processes[-1], "lock_out")[-1]["stores"]}
            assert states == {"S1": "silent", "S4": "locked", "S3": "takes_stolen_key"}
            assert not (place / "dr2").exists()

            shop.bucket.revoke_key(shop.bucket.config)
            command += ["--store", f"{spare.url}?name=S1&host_key={spare.host_key.split()[1]}"]
            for is_reached in (lambda: any(place.glob(".dr2*/secrets/S1*")), (place / "dr2").exists):
                killed = here.start(*command, environment=OPENS)
                await until(is_reached, "the next step", every=0.01)
                killed.signal(signal.SIGKILL)
                await killed.ended()
            last = here.start(*command, "--json", environment=OPENS | {"TZ": midday_zone()})
            await until(lambda: len(lines_of(last, "result")) >= 2, "the protection", output=lambda: last.output)
            last.signal(signal.SIGTERM)
            await last.ended()
        finally:
            database.server.kill()
    result, protection, *_ = lines_of(last, "result")
    assert result["passphrase"] == (place / "dr2/new-passphrase").read_text().strip()
    assert any(each.startswith("Do not start the application yet") for each in result["next_steps"])
    assert '"protected": true' in json.dumps(protection), protection
    servers = [each.url.partition("/after-")[0] for each in load(place / "dr2/threefold.toml").store]
    assert servers == [spare.url, joined.url, "s3://crm-dr/threefold"]
    assert not list(place.glob(".dr2*"))


async def test_the_data_alone_shows_the_attack_and_keys_may_be_replaced_already(shop: Shop, place: Path) -> None:
    here = shop.here
    shutil.copy(place / "old/crm.recovery", place)
    async with here.up("old", "--admin", SUPERUSER):
        await shop.upload("last")
        good = shop.files()
        await shop.encrypt()
        shop.primary.server.kill()
    database, options = new_machine(shop)
    command = ["recover", "crm.recovery", *options, "--yes"]
    assert not (await here.run(*command, "--dry-run", "--no-attack", **OPENS))["attack"]
    plan = await here.run(*command, "--dry-run", **OPENS)
    assert (plan["attack"], "as they were at" in plan["output"]) == (True, False)
    await shop.create("documents/successions/0000000009-00000000")
    assert "changed after the first damage" in (await here.run(*command, "--dry-run", **OPENS))["output"]
    assert not list(place.glob("dr*"))

    key = asyncssh.generate_private_key("ssh-ed25519")
    key.write_private_key(place / "new-store-key")
    for server in shop.rented:
        server.allow_only(key.export_public_key().decode())
    bucket = shop.bucket.add_key("new")
    shop.bucket.revoke_key(shop.bucket.config)
    run = here.start(
        *command, environment=OPENS | {"S3_KEY": bucket.access_key_id, "S3_SECRET": bucket.secret_access_key}
    )
    try:
        await run.wait_for_output(RUNNING)
        assert (await names_in(database), shop.files()) == (sorted(good), good)
        assert "threefold-sftp install" not in run.output
        assert load(place / "dr/threefold.toml").system.as_of
        shutil.rmtree(place / "old")
        assert (await here.run("status"))["protected"]  # of the two folders, it finds the new one
    finally:
        run.signal(signal.SIGTERM)
        await run.ended()
        database.server.kill()


async def test_the_included_crm_on_its_own_disks_ends_with_the_single_steps(place: Path) -> None:
    async with machine(place, stores=0) as here:
        await asyncio.to_thread(create_home, place / "old", passphrase=PASSPHRASE, ports=random_ports())
        async with here.up("old", until="The CRM is at"):
            await until_stores_agree(place / "old/threefold.toml")
            await here.run("keys", "sheet")
        options = ["--attack", "--into", "data", "--port", str(free_port()), "--yes"]
        try:
            done = await here.run("recover", "old/crm.recovery", *options, **OPENS)
            assert "protects nothing" in (await here.run("up", "dr", code=3))["error"]
            (step,) = (each for each in done["next_steps"] if "--after-attack" in each)
            init = shlex.split(step.partition(":  threefold ")[2])
            init = [each.replace("NEW_FOLDER", f"disk{number}") for number, each in enumerate(init)]
            assert (await here.run(*init))["passphrase"]
        finally:
            await stop_server(place / "data", SystemClock())
