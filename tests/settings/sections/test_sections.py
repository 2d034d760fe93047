"""Errors in threefold.toml are reported with a hint. Secrets are read when they are needed, and never shown."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.sites.settings_text import GOOD, load_good, store_sections, write_settings
from threefold.kernel.errors import BadInput, Refused
from threefold.settings.sections.sections import load, load_crm
from threefold.settings.sections.values import duration


def test_the_defaults_are_safe(tmp_path: Path) -> None:
    settings = load_good(tmp_path)
    assert settings.system.durability == "sync"
    assert settings.system.max_lag == timedelta(seconds=1)
    assert settings.recovery.standby == "cold"
    assert settings.warnings() == []


@pytest.mark.parametrize(
    ("system", "message", "hint"),
    [
        ('durabilty = "sync"', "unknown key system.durabilty", "did you mean durability?"),
        ('colour = "red"', "unknown key system.colour", "valid keys here: name, dsn"),
        ('durability = "maybe"', "system.durability", ""),
        ('max_lag = "5"', "write a number and a unit", ""),
        ('password = "hunter2"', "not a reference", ""),
    ],
)
def test_errors_name_the_setting_and_have_a_hint(tmp_path: Path, system: str, message: str, hint: str) -> None:
    with pytest.raises(BadInput) as caught:
        load_good(tmp_path, system)
    assert message in caught.value.message
    assert hint in caught.value.hint
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("providers", [("a", "b"), ("a", "b", "c", "d"), ()])
def test_exactly_three_stores_are_required(tmp_path: Path, providers: tuple[str, ...]) -> None:
    with pytest.raises(BadInput, match="exactly three"):
        load_good(tmp_path, stores=store_sections(providers))


def test_an_unknown_key_of_a_store_names_the_store(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match=r"unknown key store\.3\.endpiont") as caught:
        load_good(tmp_path, stores=store_sections() + 'endpiont = "http://x:1"\n')
    assert caught.value.hint == "did you mean endpoint?"


def test_two_stores_with_one_name_are_refused(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="same name"):
        load_good(tmp_path, stores=store_sections().replace("S3", "S2"))


def test_stores_in_one_failure_domain_cause_a_warning(tmp_path: Path) -> None:
    assert "one failure domain" in load_good(tmp_path, stores=store_sections(("a", "a", "a"))).warnings()[0]


def test_a_password_in_the_dsn_is_refused_and_not_repeated(tmp_path: Path) -> None:
    for dsn in ("host=x password=hunter2", "postgresql://me:hunter2@x/postgres"):
        text = GOOD.format(system="", stores=store_sections()).replace(
            "host=db.example user=threefold dbname=postgres", dsn
        )
        with pytest.raises(BadInput, match="contains a password") as caught:
            load(write_settings(tmp_path, text))
        assert "hunter2" not in str(caught.value)


def test_missing_and_invalid_files_are_refused(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="not found") as caught:
        load(tmp_path / "threefold.toml")
    assert "threefold init" in caught.value.hint
    with pytest.raises(BadInput, match="not valid TOML"):
        load(write_settings(tmp_path, "[system\n"))


def test_environment_variables_override_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("THREEFOLD_SYSTEM__SITE", "elsewhere")
    assert load_good(tmp_path, 'site = "here"').system.site == "elsewhere"


def test_secrets_are_read_when_needed_relative_to_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = load_good(tmp_path)
    with pytest.raises(BadInput, match="cannot read"):
        settings.secret(settings.keys.master)
    (tmp_path / "keys").mkdir()
    key = tmp_path / "keys/master.key"
    key.touch(mode=0o600)
    key.write_text("abc\n")
    assert settings.secret(settings.keys.master) == "abc"
    with pytest.raises(BadInput, match="NOT_SET_HERE is not set"):
        settings.secret("env:NOT_SET_HERE")
    monkeypatch.setenv("NOT_SET_HERE", "x")
    assert settings.secret("env:NOT_SET_HERE") == "x"


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o644])
def test_a_secret_that_other_users_may_read_is_refused(tmp_path: Path, mode: int) -> None:
    settings = load_good(tmp_path)
    key = tmp_path / "secret"
    key.write_text("hunter2\n")
    key.chmod(mode)
    with pytest.raises(Refused, match="other users may read") as caught:
        settings.secret("file:secret")
    assert f"chmod 600 {key}" in caught.value.hint
    assert "hunter2" not in str(caught.value)
    key.chmod(0o400)
    assert settings.secret("file:secret") == "hunter2"


def test_durations_are_parsed() -> None:
    assert duration("250ms") == timedelta(milliseconds=250)
    assert duration("1.5 h") == timedelta(minutes=90)
    with pytest.raises(ValueError, match="not a duration"):
        duration(5)


@pytest.mark.parametrize(
    ("url", "warnings"),
    [
        ("https://crm.example.org", []),
        ("https://crm.example.org:8443/", []),
        ("https://10.0.0.7:8443", ["IP address"]),
        ("https://[2001:db8::7]", ["IP address"]),
        ("https://crm.example.org/crm/", ["has a path"]),
    ],
)
def test_a_public_url_that_passkeys_do_not_support_causes_a_warning(
    tmp_path: Path, url: str, warnings: list[str]
) -> None:
    found = load_crm(write_settings(tmp_path, f'[crm]\ndsn = "dbname=crm"\npublic_url = "{url}"\n')).warnings()
    assert len(found) == len(warnings)
    assert all(expected in warning for expected, warning in zip(warnings, found, strict=True))
