"""The copy of the settings in the stores: it follows each change, has no key, and one store cannot change it."""

from __future__ import annotations

import base64
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock
from urllib.parse import quote

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.wrong_replies import send_wrong_formats
from threefold.host.serving.settings_keeper import SettingsKeeper
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput
from threefold.recover.before.find_systems import _scan
from threefold.settings.sections.sections import load
from threefold.settings.stored_settings import WITHHELD, StoredSettings, put_settings, read_newest
from threefold.storage.quorum.store_status import Format

KEYRING = Keyring(b"k" * 32)
KEY_ID, SECRET = "AKIA0123456789ABCDEF", "wJalr/K7MDENG+bPxRfiCYEXAMPLE"
TEXT = """\
[system]
name = "shop"
dsn = "host=db user=threefold sslpassword=of-the-key"
[keys]
master = "file:master.key"
""" + "".join(
    f'[[store]]\nname = "S{n}"\nurl = "s3://b{n}"\naccess_key_id = "env:ID"\nsecret_access_key = "env:KEY"\n'
    for n in (1, 2, 3)
)


class Quick(SystemClock):
    async def sleep(self, seconds: float) -> None:
        await super().sleep(min(seconds, 0))


@pytest.fixture
def stores() -> dict[str, Any]:
    return {name: MemoryStore(name) for name in ("S1", "S2", "S3")}


@pytest.fixture
def keep(tmp_path: Path, stores: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Any:
    """Returns a function that gives a DRaaS server this text, and returns what the stores have then."""
    monkeypatch.setenv("ID", KEY_ID)
    monkeypatch.setenv("KEY", SECRET)
    monkeypatch.setattr(SettingsKeeper, "_superuser", AsyncMock(return_value="postgres"))
    (file := tmp_path / "threefold.toml").write_text(TEXT)
    settings, keepers = load(file), {}

    async def given(text: str, keyring: Keyring = KEYRING, process: int = 1) -> StoredSettings | None:
        parts: Any = SimpleNamespace(settings=settings, stores=stores, keyring=keyring, clock=Quick())
        file.write_text(text)
        await keepers.setdefault(process, SettingsKeeper(parts, AsyncMock(), file)).store_if_changed(text)
        return (await read_newest(stores, keyring, "shop")).settings

    return given


async def test_the_superuser_follows_the_primary_and_stays_while_it_is_unknown(keep: Any) -> None:
    SettingsKeeper._superuser.side_effect = ["postgres", "admin", ""]
    assert [(await keep(TEXT, process=each)).superuser for each in range(3)] == ["postgres", "admin", "admin"]


async def test_each_change_is_stored_once(keep: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (await keep(TEXT)).number == 1
    assert (await keep(f"{TEXT}# a comment\n")).number == 1
    assert (await keep(TEXT, process=2)).number == 1
    with pytest.raises(BadInput):
        await keep(f"{TEXT}[retention]\ndialy = 3\n")
    assert (await keep(f"{TEXT}[retention]\ndaily = 3\n")).tables["retention"] == {"daily": 3}
    monkeypatch.setenv("THREEFOLD_RETENTION__WEEKLY", "2")
    assert (await keep(TEXT, process=3)).tables["retention"] == {"weekly": "2"}
    rotated = KEYRING.followed_by(b"n" * 32).activated()
    newest = await keep(TEXT, rotated, process=4)
    assert (newest.number, newest.key_id) == (4, rotated.key_id)


async def test_a_damaged_reply_does_not_become_the_id_of_a_store(keep: Any, stores: dict[str, Any]) -> None:
    for name, store in stores.items():
        await store.create("format", Format(1, KEYRING.key_id, name).encode())
    assert (await keep(TEXT)).incarnations == {name: name for name in stores}
    send_wrong_formats(stores["S2"], [Format(1, KEYRING.key_id, "S9").encode()])
    assert (await keep(TEXT, process=2)).incarnations["S2"] == "S2"
    stores["S2"].objects["format"] = Format(1, KEYRING.key_id, "filled again").encode()
    assert (await keep(TEXT, process=3)).incarnations["S2"] == "filled again"


async def test_an_unchanged_file_causes_no_request(keep: Any, stores: dict[str, Any], tmp_path: Path) -> None:
    parts: Any = SimpleNamespace(
        settings=load(tmp_path / "threefold.toml"), stores=stores, keyring=KEYRING, clock=Quick()
    )
    keeper = SettingsKeeper(parts, AsyncMock(), tmp_path / "threefold.toml")
    await keeper.store_if_changed(TEXT)
    parts.stores = None  # any use fails
    await keeper.store_if_changed(TEXT)


@pytest.mark.parametrize(
    "spelling",
    [
        SECRET,
        KEY_ID,
        quote(SECRET, safe=""),
        SECRET.replace("/", "\\/"),
        SECRET.encode().hex(),
        *(base64.b64encode(f"{user}:{SECRET}".encode()).decode() for user in ("a", "ab", "abc")),
        "https://user:another-password@example.com",
    ],
)
async def test_no_spelling_of_an_access_key_is_stored(keep: Any, spelling: str) -> None:
    stored = await keep(f"{TEXT}# {SECRET}\n[[drill.plan]]\nname = 'a'\ncommand = 'check {spelling} now'\n")
    assert stored.tables["drill"]["plan"] == [{"name": "a", "command": WITHHELD}]
    assert not any(each in json.dumps(stored.tables) for each in (SECRET, KEY_ID, "of-the-key"))


async def test_the_passwords_of_an_existing_database_are_not_stored(keep: Any, tmp_path: Path) -> None:
    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets/postgres.password").touch(mode=0o600)
    (tmp_path / "secrets/postgres.password").write_text("of the superuser")
    assert (await keep(TEXT)).own_secrets == {}
    own = await keep(TEXT.replace("[keys]", 'data_dir = "primary"\n[keys]'))
    assert own.own_secrets == {"postgres.password": "of the superuser"}


async def _three_versions(stores: dict[str, Any]) -> list[str]:
    for number in (1, 2, 3):
        await put_settings(stores, KEYRING, SystemClock(), StoredSettings("shop", {"n": number}, number=number))
    return sorted(stores["S1"].objects)


async def test_one_store_can_neither_read_nor_forge_nor_hide_the_settings(stores: dict[str, Any]) -> None:
    oldest, _, newest = await _three_versions(stores)
    objects, given = stores["S1"].objects, {name: stores[name] for name in ("S1", "S2")}
    assert not any(b"shop" in body for body in objects.values())

    del objects[newest]
    found = await read_newest(given, KEYRING, "shop")
    assert found.settings is not None
    assert (found.settings.tables, found.behind) == ({"n": 3}, ("S1",))

    objects |= {oldest.replace("0000000001", f"{number:010d}"): objects[oldest] for number in range(4, 100)}
    other = replace(found.settings, number=200, tables={"n": "forged"})
    await put_settings({"S1": stores["S1"], "X": MemoryStore("X")}, Keyring(b"x" * 32), SystemClock(), other)
    after = await read_newest(given, KEYRING, "shop")
    assert (after.settings, after.damaged) == (found.settings, ("S1",))
    assert (await read_newest(given, KEYRING, "another-system")).settings is None


async def test_systems_are_found_among_other_objects() -> None:
    store, paths = MemoryStore(), []
    for system in ("crm", "crm-2", "log", "deep/er/shop"):
        store.objects |= {f"{system}/{key}": b"x" for key in ("format", *(f"bundles/{n}" for n in range(300)))}
    store.objects |= dict.fromkeys(("a.txt", "photos/files/1.jpg", "locked/keys/0123456789abcdef"), b"x")
    assert await _scan(store, paths) is None
    assert sorted(paths) == ["crm", "crm-2", "deep/er/shop", "locked", "log"]
