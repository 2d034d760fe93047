"""Text files in the encodings that editors write. An error names the line and the cause."""

from __future__ import annotations

import logging
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.sites.settings_text import GOOD, load_good, store_sections
from threefold.features.cost.measurements import Growth
from threefold.features.cost.model import retained_data
from threefold.kernel.crypto import keyfile
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import MAX_BYTES, FileMissing, decode, read_text, stripped
from threefold.kernel.parsing.toml_text import parse_toml
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.values import duration, warn_of_secret
from threefold.storage.traffic.prices import parse_prices
from threefold.storage.vault.retention import RetentionPolicy

TEXT = 'site = "Köln"\nname = "crm"\n'


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
        TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
        TEXT.replace("\n", "\r").encode(),
    ],
)
def test_common_encodings_are_decoded(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "text"
    path.write_bytes(data)
    assert read_text(path) == TEXT


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("a\r\nb\r\nJörg".encode("cp1252"), "x: line 3 is not UTF-8"),
        (b"\xff\xfea\0\n\0\0\xd8", "x: line 2 is damaged UTF-16"),
        (b"PK\x03\x04\0\0\0\0\x08\0abcdefghijklmnop\0\0", "x is not a text file"),
    ],
)
def test_an_encoding_error_names_the_line(data: bytes, message: str) -> None:
    with pytest.raises(BadInput, match=message) as caught:
        decode(data, "x")
    assert "codec" not in str(caught.value)


def test_missing_files_directories_and_huge_files_are_refused(tmp_path: Path) -> None:
    with pytest.raises(FileMissing, match="no such file"):
        read_text(tmp_path / "absent")
    with pytest.raises(BadInput, match="is a directory"):
        read_text(tmp_path)
    large = tmp_path / "large"
    large.touch()
    os.truncate(large, 100 * 2**30)  # sparse: it would take minutes to read
    with pytest.raises(BadInput, match=f"larger than {MAX_BYTES // 2**20} MiB"):
        read_text(large)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("name = “crm”", "line 2 has typographic quotes"),
        ('name = "crm”', "line 2 has typographic quotes"),
        ("name = \u2018crm\u2019 # it's", "line 2 has typographic quotes"),
        ('name\u00a0= "crm"', r"line 2 has an invisible character \(U\+00A0, no-break space\)"),
        ('\u200bname = "crm"', r"U\+200B, zero width space"),
        (r'ca_file = "C:\certs\ca.pem"', "backslash in double quotes"),
        ("strict = True", "line 2 has a boolean with capitals"),
        ("repack_below = 0,5", "line 2 has a number with a comma"),
        ("everything = 500 000", "groups of digits"),
        pytest.param("daily = " + "9" * 5000, "too many digits", id="digits"),
        ("name = crm", "Invalid value"),
    ],
)
def test_an_error_in_toml_names_its_cause(line: str, cause: str) -> None:
    with pytest.raises(BadInput, match=cause) as caught:
        parse_toml(f"[system]\n{line}\n", "x.toml", hint="values of text need quotes")
    assert caught.value.hint


def test_settings_may_have_windows_line_ends_and_a_byte_order_mark(tmp_path: Path) -> None:
    path = tmp_path / "threefold.toml"
    text = (
        GOOD.format(system="", stores=store_sections())
        .replace("host=db.example ", "host=db.example\u00a0")
        .replace("\n", "\r\n")
    )
    path.write_bytes(text.encode("utf-8-sig"))
    assert load(path).system.dsn == "host=db.example user=threefold dbname=postgres"
    with pytest.raises(BadInput, match="line 1 has typographic quotes"):
        parse_prices("currency = “EUR”", "prices.toml")


@pytest.mark.parametrize("written", ["geheim", "\ufeffgeheim\r\n", "\u200b geheim\u00a0\n\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_secret_files_are_read_without_surrounding_white_space(tmp_path: Path, written: str, encoding: str) -> None:
    path = tmp_path / "secret"
    path.touch(mode=0o600)
    path.write_bytes(written.encode(encoding))
    assert load_good(tmp_path).secret("file:secret") == "geheim"


def test_a_quoted_or_empty_secret_is_used_with_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    warn_of_secret.cache_clear()
    path = tmp_path / "secret"
    path.touch(mode=0o600)
    for written, doubt in (('"geheim"', "quotes around it"), ("“geheim”", "quotes around it"), ("", "is empty")):
        path.write_text(written)
        with caplog.at_level(logging.WARNING):
            assert load_good(tmp_path).secret("file:secret") == written
        assert doubt in caplog.records[-1].getMessage()
    assert "geheim" not in caplog.text


def test_key_files_may_have_quotes_comments_and_other_encodings() -> None:
    key = "QUJDREVGR0hJSktMTU5PUFFSU1RVVldYWVowMTIzNDU="
    for written in (key, f"\ufeff{key}\r\n", f'"{key}"', f"# of 2026\n\u00a0{key}\u200b\n"):
        for encoding in ("utf-8", "utf-16"):
            assert keyfile.decode(written.encode(encoding)).ids == keyfile.decode(key.encode()).ids
    with pytest.raises(BadInput, match="line 2 of the key file is not base64"):
        keyfile.decode(f"{key}\n{key}!\n".encode())


def test_long_durations_are_limited_to_a_century() -> None:
    now = datetime(2026, 12, 21, tzinfo=UTC)
    for text in ("999999d", "9" * 400 + "d", "36501d"):
        assert duration(text) == timedelta(days=36500)
        assert now - duration(text) < now < now + 10 * duration(text)
    assert duration("36499d") == timedelta(days=36499)
    stored = retained_data(Growth(interval_days=30.0, wal_day=1e9), RetentionPolicy(duration("999999d"), monthly=10**9))
    assert 3650 < stored.wal_days < 3800


def test_invisible_characters_are_stripped_at_the_ends_only() -> None:
    assert stripped("\ufeff \u200b a\u200bb \u00a0\u200b") == "a\u200bb"


@pytest.mark.parametrize("text", ["90m", "90 Minutes", "1h30m", "1 h 30 min", "1,5\u00a0H", "\u200b5400s"])
def test_durations_may_have_words_capitals_and_several_parts(text: str) -> None:
    assert duration(text) == timedelta(minutes=90)


@pytest.mark.parametrize("text", ["6M", "1,000d", "1y", "forever", "1h30", "-1s", "1e3s", ""])
def test_unclear_durations_are_refused_with_an_example(text: str) -> None:
    with pytest.raises(ValueError, match="; write "):
        duration(text)


def load_with(folder: Path, old: str = "", new: str = "", more: str = "") -> Settings:
    path = folder / "threefold.toml"
    text = GOOD.format(system="", stores=store_sections())
    assert old in text
    path.write_text(f"{text.replace(old, new, 1)}\n{more}\n")
    return load(path)


def test_choices_and_references_may_have_capitals_and_invisible_characters(tmp_path: Path) -> None:
    more = '[failover]\npolicy = "Automatic\u00a0"\n[alerts]\nsmtp_tls = "TLS"\nsecret = "File: Hook.key\u200b"'
    found = load_with(tmp_path, more=more)
    assert (found.failover.policy, found.alerts.smtp_tls, found.alerts.secret) == ("automatic", "tls", "file:Hook.key")


@pytest.mark.parametrize("reference", ["file:pass\u200bword", "env:PASS\u200bWORD"])
def test_an_invisible_character_in_a_missing_name_is_reported(tmp_path: Path, reference: str) -> None:
    with pytest.raises(BadInput) as caught:
        load_good(tmp_path).secret(reference)
    assert "invisible character (U+200B)" in caught.value.hint


def test_a_required_key_in_capitals_is_reported_as_unknown(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match=r"unknown key system\.DSN") as caught:
        load_with(tmp_path, "dsn", "DSN")
    assert caught.value.hint == "did you mean dsn?"


@pytest.mark.parametrize(
    ("section", "key", "value"),
    [
        ("cost", "everything", "inf"),
        ("cost", "hour_of_work", "1e308"),
        ("cost", "years", "1e-320"),
        ("recovery", "listen", '"127.0.0.1:65536"'),
    ],
)
def test_numbers_that_would_overflow_are_refused(tmp_path: Path, section: str, key: str, value: str) -> None:
    with pytest.raises(BadInput, match=f"{section}.{key}: "):
        load_with(tmp_path, more=f"[{section}]\n{key} = {value}")


def test_a_price_table_is_checked_for_forms_that_would_be_misread() -> None:
    table = 'dated = 2026-12-18\n{top}\n[provider.x]\nname = "X"\nput = 1\nget = 1\nlist = 1\negress = 1\n{more}'
    found = parse_prices(table.format(top="", more='storage = 1\nendpoints = "x.example"'), "prices.toml")
    assert found.providers["x"].endpoints == ("x.example",)
    with pytest.raises(BadInput, match=r"invalid price for provider\.x\.storage"):
        parse_prices(table.format(top="", more="storage = " + "9" * 400), "prices.toml")
    with pytest.raises(BadInput, match="machines is not a table"):
        parse_prices(table.format(top="machines = 5", more="storage = 1"), "prices.toml")
