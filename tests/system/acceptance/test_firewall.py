"""The recommended stores, whose two OpenSSH servers are behind ufw's limit from the start."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.command_line import place
from tests.support.line import missing_requirement, office_line
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.sites.lost_site import PASSPHRASE, keys_by_position, machine, sheet_commands, store_options
from tests.support.storage.sftp_servers import openssh
from threefold.postgres.server.process import Server
from threefold.settings.sections.sections import load
from threefold.settings.sections.toml_tables import to_text
from threefold.storage.stores.connecting.dialer import FOLDER_VARIABLE

__all__ = ["place"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_passphrases")]
_WAITS = "whose firewall seems to limit logins"


@pytest.mark.parametrize(("action", "story"), [("REJECT", "recover"), ("DROP", "replace")])
async def test_the_commands_succeed_under_the_limit(action, story, place: Path, monkeypatch) -> None:
    if reason := missing_requirement():
        pytest.skip(reason)
    with ExitStack() as stack:
        servers = [stack.enter_context(openssh()) for _ in range(2)]
        line = stack.enter_context(office_line())
        for server in servers:
            line.limit(server.port, action)
        urls = [f"{line.through(each.url)}/dr?host_key={each.host_key}&at_site=false" for each in servers]
        secrets = {"S2_KEY": str(servers[0].key_file), "S3_KEY": str(servers[1].key_file)}
        async with (
            cluster(18, settings={"fsync": "on"}, all_databases=True) as primary,
            machine(place, stores=1) as here,
        ):
            secrets |= keys_by_position(*here.stores) | {"THREEFOLD_PASSPHRASE": PASSPHRASE}
            file = place / "old/threefold.toml"
            config = ("--config", file)
            (place / "uploads").mkdir()
            await here.run(
                *("init", "old", "--name", "shop", "--files", place / "uploads", *store_options(*here.stores)),
                *("--database", f"host=127.0.0.1 port={primary.server.port} user={SUPERUSER} dbname=postgres"),
                *("--store", urls[0], "--store", urls[1]),
                **secrets | {"PGPASSWORD": PASSWORD},
            )
            async with here.up("old", "--admin", SUPERUSER, verbose=False) as up:
                assert "firewall seems to limit" in up.output  # a command or a server can be the first to meet it
                (place / "uploads/offer.pdf").write_text("offer")
                await primary.sql("CREATE TABLE attachments AS SELECT 'offer.pdf' AS path")
                assert all(server.admits_sftp_by_hand(line.address) for server in servers)
                if story == "recover":
                    for _ in range(3):
                        assert all(each["answers"] for each in (await here.run("status", *config))["stores"])
                    for words in ("check", "snapshot", "drill run"):
                        await here.run(*words.split(), *config)
                    primary.server.kill()

            if story == "replace":
                new = load(file).store[1].model_dump(mode="json", exclude_defaults=True)
                new |= {"name": "S4", "url": f"{new['url']}-new", "replaces": "S1"}
                file.write_text(f"{file.read_text()}\n{to_text({'store': [new]})}")
                async with here.up("old", "--admin", SUPERUSER):
                    assert "S4" in (await here.run("store", "replace", "S1", *config))["stores"]
                return

            init, recover, _ = sheet_commands((place / "old/recovery-sheet.html").read_text())
            here.stores[0].kill()
            for lost in ("old", "uploads"):
                shutil.rmtree(place / lost)
            (place / "new machine").mkdir()  # which has the old one's address, and knows nothing of the limit
            monkeypatch.setenv(FOLDER_VARIABLE, str(place / "new machine"))
            while servers[0].admits_sftp_by_hand(line.address):
                pass
            assert _WAITS in (await here.run(*init[1:], **secrets))["output"]
            recovered = replace(primary, server=Server(primary.server.binaries, place / "data", free_port()))
            recover[recover.index("--into") + 1] = "data"
            recover[recover.index("--port") + 1] = str(recovered.server.port)
            try:
                await here.run(*recover[1:])
                assert await recovered.sql("TABLE attachments") == [("offer.pdf",)]
                assert (place / "uploads/offer.pdf").read_text() == "offer"
            finally:
                recovered.server.kill()
