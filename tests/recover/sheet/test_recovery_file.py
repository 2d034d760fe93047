"""The recovery file has what a recovery asks for, opens as people bring it, and is known to be outdated."""

from __future__ import annotations

import os
import textwrap
from pathlib import Path
from unittest.mock import Mock

import pytest

from threefold.cli.shared.keep_safe import keeping_lines
from threefold.health.checks.printed_sheet import check_sheet
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.from_file import stores_of_file, vouches_for
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto import shares, wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, WrongOpener
from threefold.kernel.errors import BadInput, Damaged, Unavailable
from threefold.kernel.parsing import text_file
from threefold.protect.files.wiring.files_secrets import withheld
from threefold.recover.sheet.file_format import from_text
from threefold.recover.sheet.recovery_file import record_new_opener, write_recovery_file
from threefold.recover.sheet.recovery_sheet import write_sheet
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.sections.sections import load
from threefold.upkeep.keys.rewrap import new_split

pytestmark = pytest.mark.usefixtures("quick_passphrases")
KEYRING = Keyring(bytes(range(32)))
PASSPHRASE = Passphrase("correct horse battery staple")
HOST_KEY = "ssh-ed25519 SHA256:" + "a" * 43
SECRETS = {"S1": "password-of-one", "S3.key": "id-of-three", "S3": "secret-of-three", "hook": "https://x.invalid/t0pic"}
SETTINGS = f"""
[system]
name = "shop"
dsn = "host=pg"
[keys]
master = "file:none"
wrapped = "file:none"
[alerts]
webhook = "file:hook"
[[store]]
name = "S1"
url = "sftp://dr@one.invalid/dr"
host_key = "{HOST_KEY}"
password = "file:S1"
[[store]]
name = "S2"
url = "s3://two/crm"
[[store]]
name = "S3"
url = "s3://three/crm"
endpoint = "https://three.invalid"
access_key_id = "file:S3.key"
secret_access_key = "file:S3"
[[files]]
name = "uploads"
path = "."
database = "shop"
references = "SELECT file AS path FROM orders"
"""


@pytest.fixture
def config(tmp_path: Path) -> Path:
    for name, secret in SECRETS.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(secret)
    (tmp_path / "threefold.toml").write_text(SETTINGS)
    return tmp_path / "threefold.toml"


def _write(config: Path, *openers: wrapped_keys.Opener) -> Path:
    wrapped = [wrapped_keys.wrap(KEYRING, each, salt=os.urandom(16)) for each in openers or [PASSPHRASE]]
    return write_recovery_file(load(config), config, KEYRING, wrapped, SystemClock())


def _open(file: Path, opener: wrapped_keys.Opener = PASSPHRASE):
    return from_text(text_file.read_text(file), file.name).unlock(opener)[0]


def test_it_has_the_keys_the_trust_and_the_addresses_and_shows_none(config: Path, tmp_path: Path) -> None:
    file = _write(config)
    content = _open(file)
    first, second, third = stores_of_file(content, [], tmp_path, Dialogue())
    assert (first.secret, first.store.host_key) == ("password-of-one", HOST_KEY)
    assert (second.name, second.secret, second.lacks_key) == ("S2", None, False)
    assert (third.key_id, third.secret, third.store.endpoint) == ("id-of-three", SECRETS["S3"], "https://three.invalid")
    assert content.secrets == {"alerts.webhook": SECRETS["hook"]}

    readable = file.read_text() + (tmp_path / ".recovery-file-shop.json").read_text()
    assert not any(each in readable for each in (*SECRETS.values(), "one.invalid"))
    assert file.stat().st_mode & 0o077 == 0
    settings = load(config)
    assert file.name in withheld(settings, settings.files[0], tmp_path)
    assert "no key of S2" in " ".join(keeping_lines(settings, file, tmp_path / "sheet.html"))


def test_the_passphrase_or_two_shares_open_it(config: Path) -> None:
    split = new_split()
    file = _write(config, PASSPHRASE, split.opener)
    assert _open(file) == _open(file, shares.combine(list(split.shares[1:])))
    with pytest.raises(WrongOpener, match="the passphrase does not open") as failure:
        _open(file, Passphrase("a later passphrase"))
    assert "of that day" in failure.value.hint


@pytest.mark.parametrize(
    "brought",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: textwrap.indent(f"Here it is:\n{text}\nRegards", "> ").encode("utf-8-sig"),
        lambda text: " ".join(text.split()).encode(),
    ],
    ids=["from PowerShell", "quoted in a mail", "from a field of one line"],
)
def test_it_opens_as_people_bring_it(config: Path, brought) -> None:
    file = _write(config)
    content = _open(file)
    file.write_bytes(brought(file.read_text()))
    assert _open(file) == content


def test_damage_is_not_taken_for_a_wrong_passphrase(config: Path) -> None:
    file = _write(config)
    lines = file.read_text().splitlines(keepends=True)
    for text, problem in [
        ("".join(lines[:-3]), "the end of shop.recovery is missing"),
        ("".join(lines[:9] + lines[10:]), "damaged"),
        ("".join([*lines[:9], lines[9].swapcase(), *lines[10:]]), "damaged"),
    ]:
        file.write_text(text)
        with pytest.raises(Damaged, match=problem):
            _open(file)
    with pytest.raises(BadInput, match="not a recovery file"):
        _open(config)


def test_it_vouches_only_for_unchanged_settings(config: Path) -> None:
    content = _open(_write(config))
    query = [("files", 0, "references")]
    assert vouches_for(content, {"files": [{"references": "SELECT file AS path FROM orders"}]}, query)
    assert not vouches_for(content, {"files": [{"references": "SELECT lo_export(1, '/tmp/x')"}]}, query)
    assert not vouches_for(content, {"drill": {"plan": [{"command": "x"}]}}, [("drill", "plan", 0, "command")])


def test_a_given_store_replaces_the_one_of_its_name_or_address(config: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("NEW", "a new secret")
    texts = [f"sftp://dr@{host}.invalid/dr?password=env:NEW&host_key={HOST_KEY}" for host in ("four", "one")]
    stores = stores_of_file(_open(_write(config)), texts, tmp_path, Dialogue())
    assert [each.name for each in stores] == ["S1", "S2", "S3", "given-1"]
    assert stores[0].secret == "a new secret"


async def _notes(config: Path) -> list[str]:
    parts, primary = Mock(keyring=KEYRING), Mock(side_effect=Unavailable("no answer"))
    return [each.cause for each in await check_sheet(Mock(present_settings=load(config), parts=parts, primary=primary))]


@pytest.mark.parametrize(
    ("file", "old", "new", "changed"),
    [
        ("S3", "three", "new", "the key of S3"),
        ("hook", "t0pic", "other", "an address for alerts"),
        ("threefold.toml", "[alerts]", '[alerts]\nheartbeat = "https://beat.invalid/1"', "an address for alerts"),
        ("threefold.toml", "one.invalid", "new.invalid", "the address of S1"),
        ("threefold.toml", '"S2"', '"S4"', "the list of stores"),
        ("threefold.toml", "[keys]", "[retention]\ndaily = 11\n[keys]", ""),
    ],
)
async def test_status_says_what_has_outdated_it(config: Path, file: str, old: str, new: str, changed: str) -> None:
    write_sheet(load(config), ServerFacts(17), SystemClock().now())
    assert "no recovery file yet" in (await _notes(config))[0]
    _write(config).unlink()  # the user has moved it away
    assert await _notes(config) == []

    (config.parent / file).write_text((config.parent / file).read_text().replace(old, new))
    notes = await _notes(config)
    assert [note.rpartition(": ")[2] for note in notes] == ([f"{changed} changed"] if changed else [])
    assert all("recovery file" in note for note in notes)


async def test_a_new_passphrase_outdates_it_and_an_unreadable_secret_does_not(config: Path) -> None:
    write_sheet(load(config), ServerFacts(17), SystemClock().now())
    _write(config)
    for name in ("S3", "hook"):
        (config.parent / name).chmod(0o644)
    assert await _notes(config) == []
    assert record_new_opener(load(config))
    assert "the passphrase" in (await _notes(config))[0]


async def test_status_names_an_interrupted_change_of_the_passphrase(config: Path) -> None:
    write_sheet(load(config), ServerFacts(17), SystemClock().now())
    _write(config)
    record_new_opener(load(config), locks_out=True)
    assert "has not ended" in (await _notes(config))[0]
    _write(config)
    assert await _notes(config) == []


async def test_a_system_without_a_passphrase_is_not_asked_for_a_file(config: Path) -> None:
    config.write_text(SETTINGS.replace('wrapped = "file:none"', ""))
    write_sheet(load(config), ServerFacts(17), SystemClock().now())
    assert await _notes(config) == []


def test_the_way_to_fetch_it_suits_a_user_of_sudo(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SUDO_USER", "alice")
    monkeypatch.setattr("socket.gethostname", lambda: "crm1")
    said = "\n".join(keeping_lines(load(config), Path("/dr/shop.recovery"), Path("/dr/recovery-sheet.html")))
    assert "apart from the passphrase" in said
    assert "sudo install -o alice -m 600 /dr/shop.recovery /dr/recovery-sheet.html ~alice" in said
    assert "scp alice@crm1:shop.recovery .\n  scp alice@crm1:recovery-sheet.html ." in said
