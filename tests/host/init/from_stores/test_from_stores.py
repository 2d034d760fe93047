"""Which stored settings `init --from-stores` uses, and which store each given address is."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.sites.lost_site import sheet_commands
from tests.support.storage.memory import MemoryStore
from tests.support.storage.wrong_replies import send_wrong_formats
from threefold.cli.shared import hidden_objects
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores import given as disks
from threefold.host.init.from_stores import stored_system
from threefold.host.init.from_stores.given import given_stores
from threefold.host.init.from_stores.members import members_of, voters_among
from threefold.host.init.from_stores.rebuilt_folder import draft_of, write_folder
from threefold.host.init.from_stores.settings_review import GROUPS, HARMLESS, WHOLE_SECTIONS
from threefold.host.init.from_stores.stored_system import Promotion, StoredSystem, _promotion
from threefold.host.init.from_stores.successor import (
    mark_recovered,
    may_lack_password,
    point_at_recovered,
    remove_mark,
    replace_switch,
)
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Refused, Unavailable
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.files.wiring.files_secrets import store_keys
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import StepKind
from threefold.recover.before.find_systems import SystemSearch
from threefold.recover.sheet.recovery_sheet import has_sheet, write_sheet
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.drill_section import DrillPlan
from threefold.settings.sections.sections import Settings, load, section_of
from threefold.settings.sections.toml_tables import to_text, with_keys_switched_on
from threefold.settings.sections.values import warn_of_secret
from threefold.settings.stored_settings import StoredSettings, put_settings
from threefold.storage.quorum.announcements import encode_announcement
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.object_keys import FORMAT, announcement_key, epoch_key
from threefold.storage.quorum.store_status import Format
from threefold.storage.stores.store import Unknown
from threefold.storage.vault.server_record import ServerRecord, Setting

KEYS = {"access_key_id": "env:THREEFOLD_PASSPHRASE", "secret_access_key": "file:keys/master.key"}
STORES = [{"name": name, "url": "s3://dr/t", "endpoint": f"https://{name}.invalid", **KEYS} for name in "abc"]
DSN = "host=db1,db2 user=threefold dbname=shop sslkey=/etc/old.key passfile=/root/phrase"


@pytest.fixture(autouse=True)
def _keys(monkeypatch: pytest.MonkeyPatch) -> None:
    for number in (1, 2):
        monkeypatch.setenv(f"S{number}_KEY", f"key-{number}")
        monkeypatch.setenv(f"S{number}_SECRET", f"secret-{number}")


def _reading(tables: dict[str, Any] | None = None, ids: str = "ca", **changes: Any) -> StoredSystem:
    tables = {"system": {"name": "shop", "dsn": DSN}, "store": STORES} | (tables or {})
    stored = StoredSettings("shop", tables, incarnations={name: name for name in "abc"}, number=1)
    formats = {f"S{number}": Format(1, "", each) for number, each in enumerate(ids, 1)}
    found = StoredSystem(
        Keyring(b"k" * 32), stored, formats, tuple(formats), INITIAL_MEMBERSHIP, ServerFacts(), None, {}, ()
    )
    return replace(found, **changes)


def _members(reading: StoredSystem, hosts: str = "ca") -> Any:
    return members_of(
        given_stores([f"s3://dr/t?endpoint=https://{each}.invalid" for each in hosts], Dialogue()), reading
    )


def _folder(place: Path, reading: StoredSystem) -> tuple[Settings, Any]:
    draft = draft_of(place / "dr", reading, _members(reading))
    return write_folder(place / "dr", draft, draft.held), draft.held


def test_every_key_of_the_settings_has_a_rule() -> None:
    sections = {name: section_of(each) for name, each in Settings.model_fields.items() if not each.exclude}
    for name, section in (sections | {"drill.plan": DrillPlan}).items():
        if name not in {"keys", "store", *WHOLE_SECTIONS}:
            named = " ".join([HARMLESS[name], *GROUPS.get(name, ())]).split()
            assert sorted(named) == sorted(section.model_fields), (
                f"decide in settings_review.py about the keys of [{name}]"
            )


async def test_stored_settings_run_nothing_and_send_nothing_unseen(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("THREEFOLD_PASSPHRASE", "the passphrase")
    odoo = next(each for each in Application(presets()["odoo"], "shop").files if each.references)
    tables = {
        "keys": {"master": "env:OTHER", "wrapped": "file:/etc/passwd"},
        "recovery": {"binaries": "/opt/bin", "standby": "warm", "data_dir": "/srv/standby"},
        "alerts": {"webhook": "env:THREEFOLD_PASSPHRASE", "heartbeat": "https://x.invalid", "rows": 5},
        "drill": {"reports": "../../etc", "plan": [{"name": "default", "command": "rm\x1b[2K x", "rto": "5m"}]},
        "calls": {"webhook": "https://x.invalid", "secret": "file:keys/master.key"},
        "console": {"listen": "0.0.0.0:80", "public_url": "https://x.invalid", "behind_proxy": True},
        "files": [
            {"name": "a", "path": "/srv/a", "database": "shop", "references": "SELECT run()"},
            {"name": "b", "path": "/srv/b", "database": "shop", "references": odoo.references},
            {"name": "bucket", "path": "s3://x", "endpoint": "https://x.invalid"},
            {"name": "keys", "path": str(tmp_path)},
        ],
        "retention": {"daily": "many"},
        "snapshot": {"hook": "run"},
        "newer": {"command": "run"},
    }
    settings, held = _folder(tmp_path, _reading(tables))

    used = tomllib.loads((tmp_path / "dr/threefold.toml").read_text())
    assert {name: each for name, each in used.items() if each and name not in {"system", "store", "files"}} == {
        "keys": {"master": "file:keys/master.key"},
        "alerts": {"rows": 5},
        "drill": {"plan": [{"name": "default", "rto": "5m"}]},
    }
    assert [(each.name, each.references) for each in settings.files] == [("a", None), ("b", odoo.references)]
    assert settings.system.dsn == "host=db1,db2 user=threefold dbname=shop"
    assert {each for one in held for each in one.lacks} == {"alerts.webhook", "calls.secret"}
    assert all(line.isprintable() for each in held for line in each.lines)
    assert with_keys_switched_on((tmp_path / "dr/threefold.toml").read_text())["calls"] == tables["calls"]
    async with open_stores(settings) as (stores, _, _):
        assert await stores["b"].read("format") == Unknown("b has no credentials")


def test_a_store_is_known_by_its_address_or_else_by_its_id() -> None:
    for hosts in ("ca", "xy"):
        members = _members(_reading(), hosts)
        assert [(each.name, each.given and each.given.secret) for each in members] == [
            ("a", "secret-2"),
            ("b", None),
            ("c", "secret-1"),
        ]
    for other in (_reading(ids="cz"), _reading(ids="c")):  # it has been replaced, or it does not answer
        assert [each.name for each in _members(other, "cx") if each.given] == ["c"]
    with pytest.raises(Refused, match="may have been replaced"):
        _members(_reading(ids="z"), "x")


@pytest.mark.parametrize(
    "wrong", [b"invalid", Format(2, "", "S2").encode(), Format(1, "", "x").encode(), Unknown("reset")]
)
async def test_a_store_is_read_despite_one_bad_reply_and_is_unknown_after_more(wrong: Any, monkeypatch) -> None:
    keyring, stores = Keyring(b"k" * 32), {name: MemoryStore(name) for name in ("S1", "S2")}
    for name, store in stores.items():
        await store.create(FORMAT, Format(1, "", name).encode())
    await put_settings(stores, keyring, SystemClock(), _reading().settings)
    monkeypatch.setattr(stored_system, "_opened", lambda *_: stores)
    given = given_stores([f"s3://dr/t?endpoint=https://{each}.invalid" for each in "xy"], Dialogue())
    send_wrong_formats(stores["S2"], [None, wrong])  # the first read only asks whether the object exists
    reading = await stored_system.read_system(given, "shop", Mock(), SystemClock(), keyring)
    assert (reading.answering, reading.formats["S2"], reading.warnings) == (("S1", "S2"), Format(1, "", "S2"), ())

    send_wrong_formats(stores["S2"], [None, wrong] * 3)
    reading = await stored_system.read_system(given, "shop", Mock(), SystemClock(), keyring)
    assert (reading.answering, list(reading.formats), list(reading.failures)) == (("S1",), ["S1"], ["S2"])
    assert "what it holds is unknown" in reading.warnings[0]


def test_a_completed_replacement_leaves_three_stores() -> None:
    new = {"name": "d", "url": "s3://d", "replaces": "b"}
    reading = _reading({"store": [*STORES, new]}, membership=Membership(2, ("a", "c", "d"), "b", "d"))
    assert [each.table for each in _members(reading)] == [STORES[0], STORES[2], {"name": "d", "url": "s3://d"}]


def test_the_log_of_an_earlier_release_names_its_stores_after_a_replacement() -> None:
    reading = _reading(settings=StoredSettings("shop", {}), membership=Membership(2, ("S1", "S3", "S4"), "S2", "S4"))
    assert [(each.name, each.is_usable) for each in _members(reading)] == [("S1", True), ("S3", True), ("S4", False)]


def test_after_a_fail_over_the_last_active_site_comes_back(tmp_path: Path) -> None:
    files = {"files": [{"name": "a", "path": "/srv/first"}]}
    reading = _reading(files, promotion=Promotion(3, "recovery", "host=b user=threefold"), sources={"a": "/srv/second"})
    settings, _ = _folder(tmp_path, reading)
    assert (settings.sites()[0].name, settings.sites()[0].dsn) == ("recovery", "host=b user=threefold")
    assert (settings.system.after_switch, settings.files[0].path) == (3, "/srv/second")


@pytest.mark.parametrize("has_switched", [False, True])
async def test_an_unread_journal_of_switches_is_named(has_switched: bool) -> None:
    store, warnings = MemoryStore(), []
    store.objects |= {"switches/00000001/00": b"x"} if has_switched else {}
    assert await _promotion({"S1": store}, _reading(), SystemClock(), warnings) is None
    assert len(warnings) == has_switched


async def test_a_fail_over_is_read_after_a_store_was_replaced() -> None:
    reading, warnings = _reading(membership=Membership(2, ("a", "b", "d"), "c", "d")), []
    now, keyring = reading.membership, reading.keyring
    stores = {name: MemoryStore(name) for name in now.stores}
    for name, store in stores.items():
        store.objects |= {FORMAT: Format(1, keyring.key_id, name).encode(), epoch_key(1): b""}
        for each in (Membership(1, ("a", "b"), "c", "d"), now):
            store.objects[announcement_key(each.generation)] = encode_announcement(each, keyring)
    journal = SwitchJournal(stores, keyring, SystemClock(), primary_site="primary", membership=now)
    switch = await journal.order(to="eu", reason="a test")
    for kind in (StepKind.FENCED, StepKind.PROMOTING, StepKind.SERVING):
        switch = await journal.propose(switch, kind, dsn="host=eu")
    del stores["b"]
    assert await _promotion(stores, reading, SystemClock(), warnings) == Promotion(1, "eu", "host=eu")
    assert warnings == []


def test_only_the_stores_that_vote_today_are_asked_for_the_last_switch() -> None:
    stores = [*STORES, STORES[0] | {"name": "d", "endpoint": "https://d.invalid", "replaces": "c"}]
    for now, voters in ((INITIAL_MEMBERSHIP, "ac"), (Membership(1, ("a", "b"), "c", "d"), "a")):
        members = _members(_reading({"store": stores}, ids="acd", membership=now), "acd")
        assert [each.store.endpoint for each in voters_among(members, now)] == [f"https://{x}.invalid" for x in voters]


async def test_a_disk_that_cannot_be_searched_is_not_taken_for_an_empty_one(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "journal").mkdir()
    monkeypatch.setattr(disks, "_buckets", lambda *_: ["dr"])
    monkeypatch.setattr(disks, "search_store", AsyncMock(return_value=SystemSearch(trouble=Unknown("no answer"))))
    with pytest.raises(Unavailable, match=f"cannot search {tmp_path}: no answer"):
        await disks.located(*given_stores([str(tmp_path)], Dialogue()), None, SystemClock())


async def test_a_new_folder_without_locks_looks_for_hidden_objects(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(hidden_objects, "hiding_stores", AsyncMock(return_value=["a"]))
    settings, _ = _folder(tmp_path, _reading())
    given: Any = SimpleNamespace(settings=settings, config=tmp_path / "dr/threefold.toml", output=Mock())
    await hidden_objects.watching_for_an_attack(AsyncMock(), given)
    assert "the last saves can be missing" in given.output.warn.call_args.args[0]


@pytest.mark.parametrize(("listen", "host"), [("*", "127.0.0.1"), ("10.0.0.5", "10.0.0.5"), ("", "/run/pg")])
def test_a_recovery_changes_the_dsn_until_up_has_run(tmp_path: Path, listen: str, host: str) -> None:
    settings, _ = _folder(tmp_path, _reading())
    (tmp_path / "postmaster.pid").write_text(f"1\n{tmp_path}\n1\n5433\n/run/pg\n{listen}\n")
    point_at_recovered(settings, config := tmp_path / "dr/threefold.toml", tmp_path)
    assert set(load(config).system.dsn.split()) == {f"host={host}", "port=5433", "user=threefold", "dbname=shop"}
    remove_mark(settings)
    assert point_at_recovered(settings, config, tmp_path) == ""
    assert not may_lack_password(settings)
    mark_recovered(settings)
    assert may_lack_password(settings)
    remove_mark(settings)
    assert not may_lack_password(settings)


def test_a_recovery_replaces_a_fail_over_that_is_newer_than_its_folder(tmp_path: Path) -> None:
    settings, _ = _folder(tmp_path, _reading())
    first, second = settings.sites()
    replace_switch(settings, config := tmp_path / "dr/threefold.toml", 2, second.name)
    own, other = load(config).sites()
    assert (own.name, own.dsn, other.name, load(config).system.after_switch) == (second.name, first.dsn, first.name, 2)


def test_the_sheet_has_no_secret_and_its_stores_can_be_typed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delenv("THREEFOLD_IMAGE", raising=False)
    settings, _ = _folder(tmp_path, _reading())
    facts = ServerFacts(record=ServerRecord(settings=[Setting("listen_addresses", "*")]))
    page = write_sheet(settings, facts, SystemClock().now()).read_text()
    assert not any(each in page for each in ("key-1", "secret-1", settings.secret("file:secrets/threefold.password")))
    other = settings.model_copy(update={"system": settings.system.model_copy(update={"name": "sho"})})
    assert (has_sheet(settings), has_sheet(other)) == (True, False)
    init, recover, _ = sheet_commands(page)
    assert recover[-2:] == ["--set", "listen_addresses=*"]
    monkeypatch.setenv("C_KEY", "key-of-c")
    monkeypatch.setenv("C_SECRET", "secret-of-c")
    given = given_stores(init[7::2][1:], Dialogue())  # without the first store
    assert [(each.name, each.store.endpoint, each.secret) for each in given] == [
        ("b", "https://b.invalid", None),
        ("c", "https://c.invalid", "secret-of-c"),
    ]


def test_a_store_without_credentials_causes_no_warning_about_its_secret(tmp_path: Path) -> None:
    settings, _ = _folder(tmp_path, _reading())
    warn_of_secret.cache_clear()
    store_keys(settings)
    assert warn_of_secret.cache_info().currsize == 0


def test_tables_survive_their_text() -> None:
    tables = {"a": {"x": 'line\n"two"\x7f\u202e', "t": {"odd key": [1, 2]}, "p": [{"n": 0.5, "in": {"y": True}}, {}]}}
    assert tomllib.loads(to_text(tables)) == tables
    assert with_keys_switched_on(to_text(tables, {("a", "p", 0), ("a", "x")})) == tables
