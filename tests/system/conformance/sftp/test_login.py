"""The login of an SFTP store, and the key of its host."""

from __future__ import annotations

import asyncio
import pwd
import subprocess
from dataclasses import replace

import pytest

from threefold.kernel.errors import BadInput, Unavailable
from threefold.storage.stores.sftp.admin import declare_empty, fetch_host_key
from threefold.storage.stores.sftp.ssh_login import needs_passphrase
from threefold.storage.stores.store import ABSENT, Unknown


@pytest.mark.parametrize("kind", ["ed25519", "rsa -b 2048 -m PEM"])
async def test_a_key_with_a_passphrase_logs_in(kind, start, connect) -> None:
    server = start()
    assert not needs_passphrase(server.key_file.read_text())
    server.key_file.unlink()
    subprocess.run(["ssh-keygen", "-qa1", "-t", *kind.split(), "-N", "öpen it", "-f", server.key_file], check=True)
    assert needs_passphrase(server.key_file.read_text())
    assert await connect(server.config, key_passphrase="öpen it").read("format") is ABSENT
    for passphrase in (None, "wrong"):
        with pytest.raises(BadInput, match="cannot read the key of store S1"):
            connect(server.config, key_passphrase=passphrase)
    with pytest.raises(BadInput, match="cannot read the key of store S1"):
        connect(server.config, secret_access_key=server.key_file.with_suffix(".pub").read_text())


@pytest.mark.parametrize("password", [False, True])
async def test_a_password_logs_in_and_a_wrong_one_is_tried_once(password, start, connect) -> None:
    server = start(interactive=True, password=password, settings="LogLevel VERBOSE")
    for _ in range(5):
        store = connect(server.config, secret_access_key="wrong")
        answers = await asyncio.gather(store.read("format"), store.list("packs"))
        assert answers == [Unknown("S1 refuses the password of user backup-user")] * 2
        await store.close()
    assert await connect(server.config).read("format") is ABSENT
    assert server.log.count("Failed password") + server.log.count("Failed keyboard") == 1
    assert f"Accepted {'password' if password else 'keyboard-interactive'}" in server.log


async def test_a_person_can_try_again_at_once_after_a_refused_key(start) -> None:
    server = start()
    away = server.key_file.with_suffix(".pub").rename(server.home / "away")
    with pytest.raises(Unavailable, match="refuses the key"):
        await declare_empty(server.unmarked("new"))
    away.rename(server.key_file.with_suffix(".pub"))
    assert await declare_empty(server.unmarked("new"))


async def test_a_changed_host_key_is_refused_before_the_login(start, connect) -> None:
    server = start()
    config = server.config
    assert await fetch_host_key(replace(config, host_key="", secret_access_key=None)) == server.host_key
    server.change_host_key()
    for pinned in (config.host_key, config.host_key.split()[1]):
        answer = await connect(config, host_key=pinned).read("format")
        assert answer == Unknown(f"S1 has a changed host key: {server.host_key}")
        assert "host_key of S1" in answer.hint
    assert "Accepted" not in server.log
    assert await connect(config, host_key=f"{config.host_key}, {server.host_key}").read("format") is ABSENT
    server.kill()
    with pytest.raises(Unavailable, match="cannot be reached: connection refused"):
        await fetch_host_key(config)


async def test_any_key_of_the_host_can_be_pinned_in_any_form(openssh, connect, caplog) -> None:
    caplog.set_level("INFO")
    line = (openssh.home / "second-host.pub").read_text()
    for pinned in (openssh.second_host_key, openssh.second_host_key.split()[1], line):
        assert await connect(openssh.config, host_key=pinned).read("format") is ABSENT
    assert not caplog.records


async def test_the_users_own_ssh_files_are_ignored(start, connect, tmp_path, monkeypatch) -> None:
    server = start()
    config = server.config
    server.change_host_key()
    files = tmp_path / ".ssh"
    files.mkdir()
    (files / "config").write_text("ProxyCommand false\n")
    (files / "id_ed25519").write_text(server.key_file.read_text())
    (files / "known_hosts").write_text("* " + (server.home / "host.pub").read_text())
    monkeypatch.setenv("HOME", str(tmp_path))
    assert "changed host key" in (await connect(config).read("format")).reason
    assert "refuses the password" in (await connect(server.config, secret_access_key="x").read("format")).reason


async def test_a_local_user_without_an_account_logs_in(openssh, connect, monkeypatch) -> None:
    for name in ("HOME", "LOGNAME", "USER", "LNAME", "USERNAME"):
        monkeypatch.setenv(name, "")  # so that it is restored
        monkeypatch.delenv(name)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    assert await connect(openssh.config).read("format") is ABSENT


@pytest.mark.parametrize("command", ["false", "echo Welcome to this machine; cat"])
async def test_a_login_without_sftp_is_explained(command, start, connect) -> None:
    answer = await connect(start(settings=f"ForceCommand {command}").config).read("format")
    assert "enable SFTP" in answer.hint
