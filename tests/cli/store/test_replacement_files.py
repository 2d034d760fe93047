"""What a replacement does to the settings, the secrets and the units, and which changes a running process adopts."""

from __future__ import annotations

import os
import pwd
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.sites.settings_text import load_good, store_sections
from threefold.cli.shared import store_reload
from threefold.cli.store import served_store
from threefold.cli.store.options import ReplaceOptions
from threefold.cli.store.replace_at_url import _Replacement
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.members import Member
from threefold.host.init.from_stores.rebuilt_folder import _host_key
from threefold.host.init.new_store import read_new_store
from threefold.host.init.settings_change import change_settings, finish_replacement, store_secret, with_successor
from threefold.host.process_table import ProcessRole
from threefold.host.systemd import install, unit_folder
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import read_folder
from threefold.host.systemd.units import Runtime
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused
from threefold.recover.sheet.file_format import StoreEntry
from threefold.recover.sheet.printed import changes, essentials_of
from threefold.recover.sheet.recovery_file import _of_store
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.home import Home
from threefold.settings.in_use import changed_parts, fingerprints
from threefold.settings.opened_stores import store_configs
from threefold.settings.replacement_mark import request_replacement
from threefold.settings.sections.sections import Settings, load
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership

STORES = """
# my stores
[[store]]
name = "S1"
url = "s3://one"  # the first
access_key_id = "file:secrets/shared.key"
secret_access_key = "file:secrets/S1.secret"

  [[ store ]]
  name = "S2"
  # in the cellar
  url = "s3://two"
  access_key_id = "file:secrets/shared.key"
  secret_access_key = "file:secrets/cellar"

# rented until May
[[store]]
name = "S3"
url = "s3://three"
#off [desk]
"""
NEW = {"name": "S4", "url": "s3://four", "replaces": "S2"}
FINGERPRINT = f"SHA256:{'a+' * 21}a"


@pytest.mark.parametrize("keeps_old", [True, False])
def test_comments_and_the_secrets_of_others_stay(tmp_path: Path, keeps_old: bool) -> None:
    first, config = load_good(tmp_path, stores=STORES), tmp_path / "threefold.toml"
    for name in ("shared.key", "S1.secret", "cellar", "S2.secret", "S2.passphrase", "S2.pem"):
        store_secret(config, f"secrets/{name}", "secret")
    (tmp_path / "other.toml").write_text('key_passphrase = "file:secrets/S2.passphrase"')
    for url in ("s3://mistaken", "s3://four"):
        change_settings(config, with_successor(config, load(config), NEW | {"url": url}, keeps_old=keeps_old), {})
    during = load(config)
    assert len(during.store) == 3 + keeps_old

    for _ in range(2):
        finish_replacement(config, first, "S2", "S4")
    assert {each.name: (each.url, each.replaces) for each in load(config).store} == {
        "S1": ("s3://one", None),
        "S3": ("s3://three", None),
        "S4": ("s3://four", None),
    }
    assert all(
        each in config.read_text() for each in ("my stores", "the first", "cellar\n", "until May", "#off [desk]")
    )
    assert sorted(each.name for each in (tmp_path / "secrets").iterdir()) == [
        "S1.secret",
        "S2.passphrase",
        "S2.pem",
        "shared.key",
    ]
    assert store_configs(during), "a process that has not reloaded yet can still open its stores"


async def test_a_running_server_begins_a_replacement_only_on_request(tmp_path: Path, monkeypatch) -> None:
    used = load_good(tmp_path)
    parts = Mock(settings=used, membership=INITIAL_MEMBERSHIP, stores=dict.fromkeys(("S1", "S2", "S3")))
    monkeypatch.setattr(store_reload, "read_membership", AsyncMock(return_value=INITIAL_MEMBERSHIP))
    monkeypatch.setattr(store_reload, "open_configured", Mock(return_value=AsyncMock()))

    async def adopted(stores: str) -> Settings:
        return await store_reload._with_stores_of(parts, load_good(tmp_path, 'max_lag = "7s"', stores))

    four = store_sections(("a", "b", "c", "d")) + 'replaces = "S2"\n'
    assert await adopted(four) == used
    request_replacement(used, "S4")
    new = await adopted(four)
    assert (len(new.store), new.system) == (4, used.system)
    for unfinished in (store_sections().replace('"S2"', '"S4"'), store_sections().replace("bucket-S2", "other")):
        with pytest.raises(Refused, match="S2 is missing in the settings, or has another address"):
            await adopted(unfinished)


async def test_a_host_key_in_another_notation_has_not_changed(tmp_path: Path) -> None:
    def settings_with(host_key: str) -> Settings:
        nas = f'[[store]]\nname = "S3"\nurl = "sftp://a@nas/dr"\nhost_key = "{host_key}"\npassword = "env:P"\n'
        return load_good(tmp_path, stores=store_sections(("a", "b")) + nas)

    stored = f"ssh-ed25519 {FINGERPRINT}"
    before, keyring = settings_with(stored), Keyring(bytes(32))
    for given, is_same in {
        FINGERPRINT: True,
        FINGERPRINT.replace("+", "%2B"): True,
        FINGERPRINT[:-1] + "b": False,
    }.items():
        now = settings_with(given)
        sheets = (essentials_of(each, ServerFacts()) for each in (before, now))
        files = (_of_store(StoreEntry({"name": "S3", "host_key": each})) for each in (stored, given))
        assert changes(*sheets) == ([] if is_same else ["the host key of S3"])
        assert (next(files) == next(files)) is is_same
        digests = (fingerprints("protect", each, keyring) for each in (before, now))
        assert changed_parts(*digests) == ([] if is_same else ["store S3"])
        assert (store_reload.tables_in_use(before, ["S3"]) == store_reload.tables_in_use(now, ["S3"])) is is_same
        member = Member({"name": "S3", "host_key": stored}, SimpleNamespace(store=now.store[2]))
        assert _host_key(member) == (stored if is_same else given)


@pytest.mark.parametrize("joins_at", ["the test", "the reload"])
async def test_an_earlier_successor_that_joins_meanwhile_keeps_its_table_and_key(
    tmp_path: Path, monkeypatch, joins_at
) -> None:
    first, config = load_good(tmp_path), tmp_path / "threefold.toml"
    table = NEW | {"access_key_id": "file:secrets/S4.key", "secret_access_key": "file:secrets/S4.secret"}
    change_settings(
        config, with_successor(config, first, table, keeps_old=True), {"secrets/S4.key": "a", "secrets/S4.secret": "b"}
    )
    before, settings = config.read_text(), load(config)
    for name in ("S5_KEY", "S5_SECRET"):
        monkeypatch.setenv(name, "another")
    joined = Membership(2, ("S1", "S3", "S4"), "S2", "S4")
    memberships = [INITIAL_MEMBERSHIP, joined if joins_at == "the test" else INITIAL_MEMBERSHIP, joined]
    monkeypatch.setattr(ReplaceOptions, "open", lambda *_, **__: nullcontext())
    monkeypatch.setattr(_Replacement, "_membership", AsyncMock(side_effect=memberships))
    monkeypatch.setattr(_Replacement, "_test", AsyncMock())
    monkeypatch.setattr(_Replacement, "_complete", AsyncMock(side_effect=Refused("S4 is not in these settings")))

    new = read_new_store(settings, "S2", "S5", "s3://five?region=eu-west-1", Dialogue())
    with pytest.raises(Refused, match="S4 has already taken the place of S2"):
        await _Replacement(ReplaceOptions(config=config, store="S2", settings=settings), "")._begin(new)
    assert (config.read_text(), (tmp_path / "secrets/S4.secret").read_text()) == (before, "b\n")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_new_folder_belongs_to_the_user_of_the_services(tmp_path: Path, monkeypatch) -> None:
    folder, units, nobody = tmp_path / "dr", tmp_path / "units", pwd.getpwnam("nobody")
    folder.mkdir()
    settings, config = load_good(folder), folder / "threefold.toml"
    runtime = Runtime(Path(sys.executable), "nobody", tmp_path / "state", "pretty")

    def plan(role: ProcessRole) -> install.Installation:
        return install.plan_installation(system_services(read_folder(folder), [role], None), runtime, units)

    install.write_units(plan(ProcessRole.PROTECT))
    for module in (unit_folder, sys.modules[_Replacement.__module__]):
        monkeypatch.setattr(module, "SYSTEM_UNITS", units)
    for name in ("S4_KEY", "S4_SECRET"):
        monkeypatch.setenv(name, "")

    owner = _Replacement(ReplaceOptions(config=config, store="S2", settings=settings), "")._owner()
    assert owner == (nobody.pw_uid, nobody.pw_gid)
    table, secrets = read_new_store(settings, "S2", "S4", str(tmp_path / "disk"), Dialogue()).written(
        config, settings, "S4", "S2"
    )
    change_settings(config, with_successor(config, settings, table, keeps_old=True), secrets)
    home = Home(folder, load(config))
    served_store.create_folder(home, home.local_stores[0], owner)

    unit = "threefold-stores-S4@crm.service"
    assert plan(ProcessRole.STORES).changes == {unit: "new"}
    assert {each.stat().st_uid for each in (tmp_path / "disk").rglob("*")} == {nobody.pw_uid}
    monkeypatch.setattr(served_store, "deployment_of", lambda _: SimpleNamespace(services_replace_up=True))
    assert served_store.serving_advice(home) == f"run `threefold service install {folder}`"
