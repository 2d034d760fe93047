"""`threefold init --desk` refuses what could not work on the day, and the desk keeps testing its mail server."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.command_line import last_line, threefold
from tests.support.crm.smtp_server import smtp_server
from tests.support.plain_output import unwrapped
from tests.support.ports import free_port
from tests.support.sites.lost_site import machine
from tests.support.storage.sftp_servers import openssh
from threefold.cli.init.desk_dialog import _asked, _object_to_shared_keys
from threefold.cli.shared.output import Output
from threefold.features.desk_feed.desk_health import check_mail
from threefold.features.registered import FEATURES
from threefold.health.status.setup_list import setup_list
from threefold.host.init.key_reach import other_system
from threefold.kernel.errors import Refused
from threefold.settings.sections.sections import load
from threefold.storage.stores.open_store import StoreConfig, open_store

ANSWERS = "--administrator ada@example.com --company Acme --sender help@example.com --smtp-server 127.0.0.1:1"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--desk desk.example.com", "needs --administrator, --company, --sender, --smtp-server"),
        (f"--desk http://desk.example.com {ANSWERS}", "https://"),
        (f"--desk desk.example.com {ANSWERS} --sender Acme", "invalid --sender"),
        (f"--desk desk.example.com {ANSWERS} --tls-certificate any.pem", "port 443"),
        ("--company Acme", "is for a new emergency desk"),
    ],
)
def test_wrong_options_make_no_folder(tmp_path: Path, options: str, message: str) -> None:
    done = threefold("init", "desk", "--json", *options.split(), cwd=tmp_path)
    assert (done.returncode, list(tmp_path.iterdir())) == (2, [])
    assert message in last_line(done)["error"]


def test_a_terminal_asks_again() -> None:
    answers, said = ["ada", "ada@example.com"], []
    dialogue = SimpleNamespace(interactive=True, ask=lambda _: answers.pop(0), say=said.append)
    assert _asked("administrator", dialogue) == "ada@example.com"
    assert "not an e-mail address" in said[0]


def test_the_mail_server_is_tested_with_the_sender_of_the_notices(tmp_path: Path) -> None:
    with smtp_server() as inbox:
        options = f"--desk http://localhost:{free_port(9)} {ANSWERS} --smtp-server 127.0.0.1:{inbox.port}"
        assert threefold("init", "desk", *options.split(), cwd=tmp_path).returncode == 0
        context = SimpleNamespace(settings=load(tmp_path / "desk/threefold.toml"), in_leader=False)
        assert [each.is_fault for each in asyncio.run(check_mail(context))] == [False]
    (alert,) = inbox.received
    assert "help@example.com" in alert.message["From"]
    assert [each.is_fault for each in asyncio.run(check_mail(context))] == [True]


def test_a_desk_is_watched_only_when_a_site_has_connected(tmp_path: Path) -> None:
    threefold("init", "desk", "--desk", f"http://localhost:{free_port(9)}", *ANSWERS.split(), cwd=tmp_path)
    settings = load(tmp_path / "desk/threefold.toml")
    assert "watch" not in [each.key for each in setup_list(settings, None, FEATURES) if each.done]
    (tmp_path / "desk/crm").mkdir()
    (tmp_path / "desk/crm/desk.json").write_text("{}")
    assert "watch" in [each.key for each in setup_list(settings, None, FEATURES) if each.done]


@pytest.mark.usefixtures("quick_passphrases")
@pytest.mark.parametrize("keeps", [False, True])
def test_a_key_that_reaches_the_site_needs_consent(tmp_path: Path, keeps: bool) -> None:
    with openssh(keeps=keeps) as server:
        login = f"?private_key={server.key_file}&host_key={server.host_key}&at_site=false"
        stores = [word for name in "123" for word in ("--store", f"{server.url}/desk/{name}{login}")]
        options = ["--desk", f"http://localhost:{free_port(9)}", *ANSWERS.split(), *stores]
        alone = threefold("init", "alone", *options, cwd=tmp_path)
        assert (alone.returncode, "reach another system" in unwrapped(alone.stderr)) == (0, False)

        server.marked("site/crm")
        (server.folder / "site/crm/format").touch()
        script = threefold("init", "script", *options, cwd=tmp_path)
        assert script.returncode == 0
        assert "also reach another system's copies in S1 (" in unwrapped(script.stderr)
        assert "site/crm)" in script.stderr

        settings = load(tmp_path / "script/threefold.toml")
        answers = ["", "y"]
        terminal = SimpleNamespace(interactive=True, ask=lambda _: answers.pop(0), say=print)
        with pytest.raises(Refused, match="no folder was made"):
            _object_to_shared_keys(settings, terminal, Output())
        _object_to_shared_keys(settings, terminal, Output())


async def test_the_site_is_seen_anywhere_in_the_bucket(tmp_path: Path) -> None:
    async with machine(tmp_path, stores=1) as here:
        bucket = StoreConfig("S1", "s3://crm-dr", f"http://127.0.0.1:{here.stores[0].port}", "S1", "the secret of S1")
        desk = replace(bucket, url="s3://crm-dr/public/desk")
        store = open_store(bucket)
        await store.create("public/desk/format", b"own")
        assert await other_system(desk) == ""
        await store.create("threefold/crm/format", b"site")
        await store.close()
        assert await other_system(desk) == "s3://crm-dr/threefold/crm"
