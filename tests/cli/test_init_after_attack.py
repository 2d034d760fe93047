"""`threefold init --after-attack` keeps the settings and nothing that the attacker has. With real OpenSSH."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import asyncssh
import pytest

from tests.support.plain_output import unwrapped
from tests.support.ports import free_port
from tests.support.storage.sftp_servers import SftpServer, openssh
from threefold.cli.init.after_attack_dialog import _renewed_keys
from threefold.cli.init.options import InitOptions
from threefold.cli.init.run import init
from threefold.host.init.create import write_secret
from threefold.host.init.from_stores.waiting_settings import waiting_settings
from threefold.kernel.errors import BadInput, Refused
from threefold.protect.files.restoring.hold import RestoreHold, hold_file, read_hold, write_hold
from threefold.settings.sections.sections import load
from threefold.settings.sections.toml_tables import to_text

pytestmark = pytest.mark.usefixtures("quick_passphrases")
Init = Callable[..., None]
NAMES = ("S1", "S2", "S4")  # S3 was replaced once


@pytest.fixture
def server() -> Iterator[SftpServer]:
    with openssh() as running:
        yield running


@pytest.fixture
def old(tmp_path: Path, server: SftpServer) -> Path:
    folder = tmp_path / "dr"
    (folder / "secrets").mkdir(parents=True)
    write_secret(folder / "secrets/store", server.key_file.read_text())
    login = {"host_key": server.host_key, "private_key": "file:secrets/store", "at_site": False}
    tables = {
        "system": {"name": "shop", "dsn": "host=db user=own", "after_switch": 3, "as_of": "2026-03-01T10:00:00Z"},
        "keys": {"master": "file:keys/master.key"},
        "store": [{"name": name, "url": f"{server.url}/{name}"} | login for name in NAMES],
        "files": [{"name": "uploads", "path": "../uploads"}],
        "retention": {"daily": 11},
        "alerts": {"webhook": "file:secrets/hook", "heartbeat": "https://beat.example/seen", "delay": "2m"},
        "desk": {"url": "https://desk.example.com", "key": "file:secrets/desk.key"},
        "drill": {"plan": [{"name": "kept", "command": "true"}, {"name": "declined", "command": "false"}]},
    }
    (folder / "threefold.toml").write_text(to_text(tables, {("drill", "plan", 1, "command")}))
    (folder / ".after-recovery").touch()
    return folder


@pytest.fixture
def run(old: Path, monkeypatch: pytest.MonkeyPatch) -> Init:
    def run(key: str = "", **options: Any) -> None:
        for number in "123":
            monkeypatch.setenv(f"S{number}_KEY", key)
            monkeypatch.delenv(f"S{number}_SECRET", raising=False)
        init(InitOptions(folder=old.with_name("dr2"), after_attack=old, **options))

    return run


def replace_key(server: SftpServer) -> str:
    key = asyncssh.generate_private_key("ssh-ed25519")
    key.write_public_key(f"{server.key_file}.pub")
    return key.export_private_key().decode()


def test_the_settings_stay_and_the_secrets_go(run: Init, old: Path, server: SftpServer, capsys) -> None:
    hold = RestoreHold("uploads", "/srv/uploads", 1, "/data", aside="/srv/aside")
    write_hold(hold_file(old, "shop", "uploads"), hold)
    key = replace_key(server)

    run(key)

    said = capsys.readouterr().out
    assert "The attacker may know all data" in unwrapped(said)
    config = old.with_name("dr2") / "threefold.toml"
    new = load(config)
    assert (new.system.as_of, new.system.after_switch, new.retention.daily) == (None, 0, 11)
    assert Path(new.files[0].path) == old.with_name("uploads")
    assert [each.command for each in new.drill.plan] == ["true", None]
    assert (new.alerts.webhook, new.alerts.heartbeat, new.desk.key) == (None, None, None)
    assert {each.off[0][1] for each in waiting_settings(config)} == {"webhook", "heartbeat", "url"}
    assert read_hold(hold_file(new.folder, "shop", "uploads")).aside == "/srv/aside"
    for store, name in zip(new.store, NAMES, strict=True):
        assert store.url.startswith(f"{server.url}/{name}/after-")
        assert (store.host_key, store.at_site) == (server.host_key, False)
    earlier = load(old / "threefold.toml")
    assert {earlier.secret(store.private_key) for store in earlier.store} == {key.strip()}
    assert server.log.count("authenticating user") == 1, server.log


def test_what_the_attacker_has_is_refused(run: Init, old: Path, server: SftpServer) -> None:
    disguised = asyncssh.read_private_key(server.key_file)
    disguised.set_comment("new")
    with pytest.raises(Refused, match="the attacker may have it too"):
        run(disguised.export_private_key().decode())
    login = f"host_key={server.host_key}&private_key={server.key_file}"
    with pytest.raises(Refused, match="S1 would share its objects with the old store S1"):
        run(store=[f"{server.url}/{name}?{login}" for name in NAMES], keys_are_new=True)
    with pytest.raises(BadInput, match="--passphrase-file and --after-attack"):
        run(passphrase_file=Path("old"))
    write_hold(hold_file(old, "shop", "uploads"), RestoreHold("uploads", "/srv/uploads", 1, "/data"))
    with pytest.raises(Refused, match="has restored the files of uploads"):
        run(keys_are_new=True)
    assert [each.name for each in old.parent.iterdir()] == ["dr"]


def test_keys_that_are_new_already_and_a_lost_store(run: Init, old: Path, server: SftpServer, capsys) -> None:
    config = old / "threefold.toml"
    config.write_text(config.read_text().replace(f"{server.url}/S4", f"sftp://dr@127.0.0.1:{free_port()}/S4"))
    with pytest.raises(BadInput, match="S3 has not passed") as failure:
        run(keys_are_new=True)
    assert "--store 'URL?name=S4'" in failure.value.hint

    disk = old.with_name("disk")
    run(keys_are_new=True, store=[f"{disk}?name=S4"], database="host=new port=5433", as_json=True)

    made = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert made["dsn"] == "host=new port=5433 user=own"
    assert [each.folder for each in load(Path(made["config"])).store] == [None, None, disk]
    assert "authenticating user" not in server.log


def test_a_named_store_gets_a_new_folder_because_it_may_have_attacked_copies(
    run: Init, old: Path, server: SftpServer
) -> None:
    run(keys_are_new=True, store=[f"{server.url}/S5?name=S2&host_key={server.host_key}&private_key={server.key_file}"])
    assert load(old.with_name("dr2") / "threefold.toml").store[1].url.startswith(f"{server.url}/S5/after-")


def test_a_terminal_asks_about_each_key(old: Path) -> None:
    answers = ["y", "", "yes"]
    dialogue = SimpleNamespace(ask=lambda _: answers.pop(0))
    assert _renewed_keys(load(old / "threefold.toml"), dialogue, are_all_new=False) == ["S1", "S4"]
