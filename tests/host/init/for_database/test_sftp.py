"""An SFTP store from the value of ``--store`` to the settings, and who may write its marker. With real OpenSSH."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import asyncssh
import pytest

from tests.support.storage.sftp_servers import SftpServer, openssh
from threefold.host.init.create import write_secret
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.sftp import names_sftp, sftp_store
from threefold.host.init.from_stores.given import given_stores
from threefold.host.systemd.system_settings import read_folder
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput, Refused
from threefold.protect.files.wiring.files_secrets import store_keys
from threefold.protect.leader.log_init import NewLog, open_or_create_log
from threefold.recover.before.find_systems import search_store
from threefold.settings.no_credentials import store_argument
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.toml_tables import to_text
from threefold.settings.store_markers import declare_empty, mark_new_system
from threefold.settings.stored_settings import WITHHELD, secrets_of, storable_tables
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.probe import probe
from threefold.storage.stores.store import list_keys

FINGERPRINT = "SHA256:uNiVztksCsDhcc0u9e8Bu+QXVUpKZ/DTMczCvj3tD2s"


class Typing(Dialogue):
    interactive = True

    def __init__(self, *answers: str | Path) -> None:
        self.answers = list(map(str, answers))
        self.shown = ""

    def ask(self, question: str, *, secret: bool = False) -> str:
        self.say(question + " (hidden)" * secret)
        return self.answers.pop(0)

    def say(self, text: str) -> None:
        self.shown += f"{text}\n"


@pytest.fixture(scope="module")
def server() -> Iterator[SftpServer]:
    with openssh() as running:
        yield running


@pytest.fixture(autouse=True)
def _no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (f"S{number}_{part}" for number in "1234" for part in ("KEY", "SECRET")):
        monkeypatch.delenv(name, raising=False)


def _settings(folder: Path, server: SftpServer, more: str = "", **changes: Any) -> Settings:
    """Three stores below ``folder``."""
    if not (folder / "key").exists():
        write_secret(folder / "key", server.key_file.read_text())
    url = f"sftp://{server.user}@127.0.0.1:{server.port}{folder}"
    login = {"host_key": server.host_key, "private_key": "file:key"} | changes
    stores = [{"name": name, "url": f"{url}/{name}"} | login for name in ("S1", "S2", "S3")]
    tables = {"system": {"name": "shop", "dsn": "host=127.0.0.1"}, "keys": {"master": "file:master"}, "store": stores}
    (folder / "threefold.toml").write_text(to_text(tables) + more)
    return load(folder / "threefold.toml")


@pytest.mark.parametrize(
    ("typed", "url"),
    [
        (" SFTP://ann@NAS//volume1/dr/", "sftp://ann@nas/volume1/dr"),
        ("ann@nas:/volume1/dr", "sftp://ann@nas/volume1/dr"),
        ("sftp:ann@nas:/dr", "sftp://ann@nas/dr"),
        ("sftp://ann@nas:/dr", "sftp://ann@nas/dr"),
        ("ann@nas:dr", "sftp://ann@nas/~/dr"),
        ("ann@nas:~/100%", "sftp://ann@nas/~/100%25"),
        ("ssh://ann@nas:23/./dr", "sftp://ann@nas:23/~/dr"),
        ("sftp://ann@nas", "sftp://ann@nas/~"),
        ("sftp://ann@nas/", "sftp://ann@nas/"),
        ("ann@[::1]:dr", "sftp://ann@[::1]/~/dr"),
        ("sftp://ann@acme.example@[::1]:23/@my dr#2", "sftp://ann%40acme.example@[::1]:23/%40my%20dr%232"),
        ("ACME\\ann@nas:/büro", "sftp://ACME%5Cann@nas/b%C3%BCro"),
    ],
)
def test_addresses_become_one_url_that_the_sheet_repeats(typed: str, url: str) -> None:
    (given,) = given_stores([f"{typed}?host_key={FINGERPRINT}"], Dialogue())
    assert (given.store.url, given.store.host_key, given.lacks_key) == (url, FINGERPRINT, True)
    assert given_stores([store_argument(given.store)], Dialogue())[0].store == given.store


@pytest.mark.parametrize("text", ["s3://k:s@dr/t", "s3:/dr", "https://nas/dr", "/mnt/a@b:c", "./a@b:c", "disk:2"])
def test_buckets_and_folders_are_no_servers(text: str) -> None:
    assert not names_sftp(text)


@pytest.mark.parametrize(
    ("typed", "error"),
    [
        ("sftp://ann:hush@127.0.0.1/dr?", "contains a password"),
        ("sftp://ann:22/hush?#@127.0.0.1/dr?", "contains a password"),
        ("sftp://ann@acme.example:hush/@127.0.0.1/dr?", "contains a password"),
        ("ann:hush@127.0.0.1:dr?", "contains a password"),
        ("sftp://ann@127.0.0.1/dr?password=hush&", "contains a password"),
        ("sftp://ann@127.0.0.1/dr?private_key=hush&", "cannot read the private key"),
        ("sftp://ann@127.0.0.1/dr?hostkey=hush&", "unknown key: hostkey"),
        ("sftp://ann@127.0.0.1/dr?hush==&", "unknown key"),
        ("sftp:/ann@127.0.0.1/dr?", "two slashes"),
        ("127.0.0.1:/dr?", "has no user"),
        ("sftp://ann@::1/dr?", "brackets"),
        ("ann@127.0.0.1:23/dr?", "a port or a folder"),
        ("sftp://ann@127.0.0.1:99999/dr?", "invalid host or port"),
    ],
)
def test_a_wrong_address_is_explained_without_its_secret(typed: str, error: str) -> None:
    with pytest.raises(BadInput) as refusal:
        given_stores([f"{typed}host_key={FINGERPRINT}"], Dialogue())
    said = f"{refusal.value.message} {refusal.value.hint}"
    assert error in said
    assert "hush" not in said


@pytest.mark.parametrize("answer", [None, "", FINGERPRINT])
def test_an_unconfirmed_host_key_is_refused_before_any_login(server: SftpServer, answer: str | None) -> None:
    with pytest.raises(BadInput, match="not confirmed") as refusal:
        sftp_store("S1", server.url, Dialogue() if answer is None else Typing(answer))
    assert refusal.value.hint.endswith(f"?host_key={server.host_key.split()[1]}")


def test_a_terminal_confirms_the_host_key_and_gives_the_login(server: SftpServer) -> None:
    person = Typing("y", f"{server.key_file}.pub", server.key_file)
    store, files = sftp_store("S1", server.url, person)
    assert server.host_key in person.shown
    assert "without .pub" in person.shown
    assert (store.host_key, store.private_key) == (server.host_key, "file:secrets/S1.secret")
    assert files == {"S1.secret": server.key_file.read_text().strip()}

    person = Typing(server.host_key, "", "hush")
    (given,) = given_stores([server.url], person)
    assert "password (hidden)" in person.shown
    assert given.secret == "hush"


def test_an_encrypted_key_needs_its_passphrase(server: SftpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    key = asyncssh.read_private_key(server.key_file).export_private_key("pkcs8-pem", "hush")
    address = f"{server.url}?host_key={server.host_key}"
    monkeypatch.setenv("S1_KEY", key.decode())
    with pytest.raises(BadInput, match="needs its passphrase"):
        sftp_store("S1", address, Dialogue())
    with pytest.raises(BadInput, match="cannot read the key"):
        sftp_store("S1", address, Typing("mistyped"))
    monkeypatch.setenv("S1_SECRET", "hush")
    assert sftp_store("S1", address, Dialogue())[1]["S1.passphrase"] == "hush"


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"host_key": ""}, "needs host_key"),
        ({"password": "env:P"}, "either private_key or password"),
        ({"password": "hush"}, "not a reference"),
        ({"url": "sftp://ann:hush@nas/dr"}, "contains a password"),
        ({"url": "s3://dr"}, "needs an sftp"),
        ({"endpoint": "https://nas"}, "is for a bucket"),
    ],
)
def test_wrong_settings_are_explained(server: SftpServer, tmp_path: Path, changes: dict[str, str], error: str) -> None:
    with pytest.raises(BadInput, match=error) as refusal:
        _settings(tmp_path, server, **changes)
    assert "hush" not in f"{refusal.value.message} {refusal.value.hint}"


def test_the_key_reaches_the_services_and_no_store(server: SftpServer, tmp_path: Path) -> None:
    key = server.key_file.read_text()
    more = f'\n[locks]\nperiod = "30d"\n[[drill.plan]]\nname = "a"\ncommand = {json.dumps(key)}\n'
    settings = _settings(tmp_path, server, more)
    assert not settings.locked_stores
    assert tmp_path / "key" in read_folder(tmp_path).needed_files(["store"])
    assert not read_folder(tmp_path).identity_variables()

    stored = storable_tables((tmp_path / "threefold.toml").read_text(), settings, secrets_of(settings))
    assert stored["drill"]["plan"][0]["command"] == WITHHELD
    assert stored["store"][0]["url"] == settings.store[0].url
    (sign,) = store_keys(settings)
    assert sign.decode() in key
    assert sign not in asyncssh.generate_private_key("ssh-ed25519").export_private_key()


async def _mark_as_init(settings: Settings) -> object:
    async with open_stores(settings) as (stores, _, _):
        return await mark_new_system(settings, stores)


async def test_only_a_new_system_is_marked_unasked(server: SftpServer, tmp_path: Path) -> None:
    settings = _settings(tmp_path, server)
    assert await _mark_as_init(settings) == {}
    for store in settings.store:
        (tmp_path / store.name / "shop/format").write_bytes(Format(1, "key", store.name).encode())
    (given,) = given_stores([f"{store_argument(settings.store[2])}&private_key={server.key_file}"], Dialogue())
    assert (await search_store(given.config())).names == ["shop"]

    for name in ("S2", "S3"):
        (tmp_path / name).rename(tmp_path / f"unmounted-{name}")
    assert (await search_store(given.config())).trouble
    await _mark_as_init(settings)
    with pytest.raises(Refused, match="only S1 answers"):
        await declare_empty(settings, "S3")
    assert not (tmp_path / "S3").exists()

    (tmp_path / "unmounted-S2").rename(tmp_path / "S2")
    assert not await declare_empty(settings, "S2")
    assert await declare_empty(settings, "S3")
    assert not (tmp_path / "S3/shop/format").exists()


async def test_silent_stores_do_not_show_that_a_system_is_new(server: SftpServer, tmp_path: Path) -> None:
    settings = _settings(tmp_path, server)
    *others, third = settings.store
    silent = [each.model_copy(update={"host_key": FINGERPRINT}) for each in others]
    with pytest.raises(Refused, match="S1 has a changed host key"):
        await declare_empty(settings.model_copy(update={"store": (*silent, third)}), "S3")
    assert not (tmp_path / "S3").exists()
    assert await declare_empty(settings, "S3")


async def test_one_folder_under_two_addresses_gets_no_log(server: SftpServer, tmp_path: Path) -> None:
    (tmp_path / "S2").mkdir()
    (tmp_path / "S3").symlink_to("S2")
    settings = _settings(tmp_path, server)
    await _mark_as_init(settings)
    async with open_stores(settings) as (stores, _, clock):
        with pytest.raises(Refused, match="S2 and S3 have the same location"):
            await open_or_create_log(stores, Keyring(bytes(32)), clock, lambda *_, **__: None, NewLog(7, 2**24, None))
        for store in stores.values():
            assert await list_keys(store, "") == set()


@pytest.mark.parametrize("path", ["/dr", "/closed/my%20dr"])
async def test_a_refused_absolute_path_suggests_a_relative_one_that_works(path: str, tmp_path: Path) -> None:
    """As on a storage box, the user can write only in the folder in which its session begins."""
    with openssh(password=True) as box:
        (box.home / "closed").mkdir(0o700)
        absolute = path.replace("/closed", f"{box.home}/closed")
        write_secret(tmp_path / "password", box.password)
        login = {"host_key": box.host_key, "password": "file:password"}

        def settings_with(url: str) -> Settings:
            stores = [{"name": name, "url": f"{box.url}/{name}"} | login for name in ("S1", "S2", "S3")]
            stores[0]["url"] = given_stores([f"{url}?host_key={box.host_key.split()[1]}"], Dialogue())[0].store.url
            tables = {"system": {"name": "shop", "dsn": ""}, "keys": {"master": "file:master"}, "store": stores}
            (tmp_path / "threefold.toml").write_text(to_text(tables))
            return load(tmp_path / "threefold.toml")

        settings = settings_with(f"sftp://{box.user}@127.0.0.1:{box.port}{absolute}")
        async with open_stores(settings) as (stores, _, _):
            (failure,) = (await mark_new_system(settings, stores)).values()
        suggested = failure.hint.split()[-1]
        assert suggested == f"sftp://{box.user}@127.0.0.1:{box.port}/~{absolute}"

        settings = settings_with(suggested)
        async with open_stores(settings) as (stores, _, clock):
            assert await mark_new_system(settings, stores) == {}
            assert (await probe(stores["S1"], clock)).refusal == ""
        assert Path(f"{box.folder}{unquote(absolute)}/shop/.threefold/marker").exists()
