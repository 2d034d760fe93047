"""A folder with [system] as_of protects nothing, and each command that would says how to go on."""

from __future__ import annotations

import json
from base64 import b64encode
from pathlib import Path

import pytest
import zstandard

from tests.support.command_line import last_line, threefold
from threefold.cli.main import _GROUPS, _VERBS, commands_of
from threefold.cli.recover.protection_steps import protection_steps
from threefold.cli.shared.past_folder import _NEED_THE_PRESENT, needs_the_present
from threefold.host.recovering.files_step import FilesOutcome
from threefold.settings.sections.sections import load

HOST_KEY = "SHA256:uNiVztksCsDhcc0u9e8Bu+QXVUpKZ/DTMczCvj3tD2s"
SFTP = f'host_key = "{HOST_KEY}"\nprivate_key = "file:key"'
SETTINGS = f"""
[system]
name = "shop"
dsn = "host=127.0.0.1 port=1 user=threefold"
as_of = "2026-03-01T10:00:00Z"
[keys]
master = "file:keys/master.key"
[[store]]
name = "S1"
url = "sftp://dr@127.0.0.1:1/~/stores"
{SFTP}
[[store]]
name = "S2"
url = "sftp://dr@localhost:2/~/stores"
{SFTP}
[[store]]
name = "S3"
url = "s3://acme-dr"
endpoint = "http://127.0.0.1:1"
"""


@pytest.mark.parametrize("command", ["up dr", "guard", "files run", "service install dr --dry-run", "status"])
def test_the_refusal_has_the_steps(tmp_path: Path, command: str) -> None:
    (tmp_path / "dr").mkdir()
    (tmp_path / "dr/threefold.toml").write_text(SETTINGS)
    (tmp_path / "dr/superuser").write_text("boss\n")

    done = threefold(*command.split(), "--json", cwd=tmp_path)

    error = last_line(done)
    assert done.returncode == 3
    assert "protects nothing" in error["error"]
    assert error["hint"].count("sudo threefold-sftp install dr --key 'NEW PUBLIC KEY'") == 1
    assert f"threefold init {tmp_path}/dr2 --after-attack {tmp_path}/dr\n" in error["hint"]
    assert f"threefold up {tmp_path}/dr2 --admin boss" in error["hint"]


@pytest.mark.parametrize(
    ("text", "reason"),
    [("a = " + "[" * 5000, "nested brackets"), ("", "larger than 1 MiB"), ("a." * 400_000 + "a = 1", "too many dots")],
    ids=range(3),
)
def test_another_file_is_refused_without_reading_all_of_it(tmp_path: Path, text: str, reason: str) -> None:
    with (tmp_path / "crm.dump").open("w") as file:
        file.write(text)
        file.truncate(len(text) or 1 << 40)

    done = threefold("status", "--config", "crm.dump", "--json", cwd=tmp_path)

    assert reason in last_line(done)["error"]


def test_a_recovery_file_of_nested_brackets_is_damaged(tmp_path: Path) -> None:
    body = b64encode(zstandard.compress(b"[" * 900_000)).decode()
    text = f"-----BEGIN THREEFOLD RECOVERY FILE-----\n{body}\n-----END THREEFOLD RECOVERY FILE-----\n"
    (tmp_path / "crm.recovery").write_text(text)

    done = threefold("recover", "crm.recovery", "--dry-run", "--json", cwd=tmp_path)

    assert last_line(done)["error"] == "crm.recovery is damaged"


def test_a_folder_without_a_time_refuses_too_and_names_a_store_that_has_joined_later(tmp_path: Path) -> None:
    (tmp_path / "dr").mkdir()
    (tmp_path / "dr/threefold.toml").write_text(SETTINGS.replace("as_of", "# as_of"))
    (tmp_path / "dr/.attacked").touch()
    joined = {"name": "S4", "url": "sftp://other@three.example.com/crm", "host_key": HOST_KEY, "replaces": "S2"}
    forged = joined | {"url": "sftp://dr@four.example.com/\x1b[2K", "replaces": "S1"}
    (tmp_path / "dr/.later-stores.json").write_text(json.dumps([joined, forged]))

    hint = last_line(threefold("up", "dr", "--json", cwd=tmp_path))["hint"]

    assert "# replace the stolen key on 127.0.0.1:\n" in hint
    assert "sudo threefold-sftp install other --key" in hint
    assert "--store 'sftp://other@three.example.com/crm?name=S2&host_key=" in hint
    assert "four" not in hint


def test_the_refused_commands_exist_and_the_readers_stay() -> None:
    commands = {f"{verb} {each}" for verb in _GROUPS for each in commands_of(verb)}
    assert commands.union(_VERBS) >= _NEED_THE_PRESENT
    for reader in ("recover", "list", "verify", "eject", "down", "files list", "files restore", "drill run"):
        assert not needs_the_present(*reader.partition(" ")[::2])


def test_a_recovery_leads_to_new_keys(tmp_path: Path) -> None:
    old = tmp_path / "dr2"
    old.mkdir()
    (config := old / "threefold.toml").write_text(SETTINGS)

    steps = protection_steps(load(config), config, FilesOutcome([]), "boss")

    commands = [each.partition(":  ")[2] for each in steps]
    assert commands[-2] == f"threefold init {tmp_path}/dr3 --after-attack {old}"
    assert not [each for each in commands if each.startswith(f"threefold up {old} ")]
