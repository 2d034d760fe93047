"""The recovery sheet is complete with the application's login, its commands work, and a change outdates it."""

from __future__ import annotations

import html
import re
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support import ROOT
from tests.support.docs.pages import commands_of_sheet
from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.server_certificates import self_signed
from tests.support.sites.lost_site import sheet_commands
from threefold.health.checks.printed_sheet import check_sheet
from threefold.kernel.errors import Unavailable
from threefold.protect.primary.active_site import slot_name
from threefold.protect.primary.cluster_manager import Manager, Tool
from threefold.recover.sheet import reaching_stores as authorities
from threefold.recover.sheet.printed import changes, essentials_of, read_printed
from threefold.recover.sheet.recovery_sheet import facts_of_primary, refresh_sheet, write_sheet
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.sections.sections import Settings, load_tables
from threefold.storage.vault.server_record import DatabaseNeeds, ServerRecord

NOW = datetime(2027, 1, 2, tzinfo=UTC)
SERVER = ServerFacts(17)
SFTP = {"url": "sftp://dr@nas.invalid/dr", "password": "env:NAS", "host_key": "SHA256:" + "a" * 43}


@pytest.fixture(autouse=True)
def _right_recovery_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """These settings have no key, so they get no file. test_recovery_file.py covers its notes."""
    monkeypatch.setattr("threefold.health.checks.printed_sheet.file_changes", lambda *_: [])


def _settings(folder: Path, first: dict[str, str] | None = None, **more: Any) -> Settings:
    stores = [
        {"name": "S1", "url": "s3://one"} | (first or {}),
        *({"name": f"S{n}", "url": f"s3://b{n}x"} for n in "23"),
    ]
    tables = {"system": {"name": "shop", "dsn": "host=pg"}, "keys": {"master": "file:none"}, "store": stores}
    return load_tables(folder / "threefold.toml", tables | more)


def _page(settings: Settings, facts: ServerFacts | None = SERVER) -> str:
    assert facts is not None
    return write_sheet(settings, facts, NOW).read_text()


def _release(page: str) -> list[str]:
    blocks = re.findall(r'<pre class="release">(.*?)</pre>', page, re.DOTALL)
    return html.unescape("\n".join(blocks)).splitlines()


def _authority(folder: Path) -> bytes:
    """Write a new certificate with its key and the line ends of Windows."""
    certificate, key = self_signed(NOW, NOW + timedelta(days=1))
    (folder / "ca.pem").write_bytes((key + certificate).replace(b"\n", b"\r\n"))
    return certificate


async def test_the_first_sheet_stays_right_and_its_sql_frees_commits(tmp_path: Path) -> None:
    settings = _settings(tmp_path)
    async with cluster(18, all_databases=True) as primary:
        await primary.sql(f"CREATE ROLE shop LOGIN PASSWORD '{PASSWORD}'")
        page = _page(settings, await facts_of_primary(primary.dsn(user="shop", client_encoding="UTF8")))
        assert "apt-get install -y postgresql-18" in commands_of_sheet(page)
        assert SUPERUSER in sheet_commands(page)[-1]

        await primary.sql("SELECT pg_create_physical_replication_slot(%s, true)", (slot_name("shop"),))
        await primary.set(synchronous_standby_names="FIRST 2 (threefold, threefold_files)")
        context = Mock(present_settings=settings, primary=lambda: Mock(dsn=primary.dsn()), timeout_s=60)
        assert await check_sheet(context) == []
        commit = await primary.begin_unconfirmed("CREATE TABLE orders ()")
        for statement in _release(page):
            await primary.sql(statement)
        await commit
        assert await primary.sql("SELECT slot_name FROM pg_replication_slots") == []

        await primary.set(synchronous_standby_names='FIRST 2 (threefold, "db-2")')
        assert "list of synchronous standbys or its cluster manager changed" in (await check_sheet(context))[0].cause
        await primary.sql(_release(_page(settings, await facts_of_primary(primary.dsn())))[0])
        await primary.set()
        assert await primary.sql("SHOW synchronous_standby_names") == [('ANY 1 ("db-2")',)]


def test_a_cluster_is_freed_through_patroni(tmp_path: Path) -> None:
    page = _page(_settings(tmp_path), replace(SERVER, manager=Manager(Tool.PATRONI, "main")))
    assert _release(page) == [
        "patronictl edit-config main -p synchronous_standby_names=null",
        f"patronictl edit-config main -s slots.{slot_name('shop')}=null",
    ]
    assert "pre_promote" in page


def test_an_authority_may_follow_init_and_then_outdates_the_sheet(tmp_path: Path) -> None:
    settings = _settings(tmp_path, {"endpoint": "https://nas.invalid", "ca_file": "ca.pem"})
    assert "This sheet cannot show it" in _page(settings)
    assert changes(read_printed(settings), essentials_of(settings, SERVER)) == []
    _authority(tmp_path)
    assert changes(read_printed(settings), essentials_of(settings, SERVER)) == ["the certificate authority of S1"]


def test_a_private_authority_can_be_typed_from_the_sheet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate = _authority(tmp_path)
    settings = _settings(tmp_path, {"endpoint": "https://nas.invalid", "ca_file": "ca.pem"})
    page = _page(settings)
    (command,) = (each for each in commands_of_sheet(page) if each.startswith("tee "))
    printed = subprocess.check_output(["sh", "-c", command], cwd=tmp_path, text=True)
    assert (tmp_path / "S1.pem").read_bytes() == certificate
    assert printed[:16] in page
    assert "PRIVATE" not in page

    monkeypatch.setenv("THREEFOLD_IMAGE", "1")
    init = " ".join(sheet_commands(_page(settings))[0])
    assert re.search(r"--volume \$PWD/S1.pem:/S1.pem threefold-recover .*ca_file=/S1.pem", init)

    before = essentials_of(settings, SERVER)
    (tmp_path / "ca.pem").write_bytes(certificate * 100)
    assert "BEGIN CERTIFICATE" not in _page(settings)
    assert changes(before, essentials_of(settings, SERVER)) == ["the certificate authority of S1"]


@pytest.mark.parametrize("place", ["SSL_CERT_FILE", "SSL_CERT_DIR", "system"])
def test_an_authority_that_only_this_machine_trusts_is_printed(tmp_path: Path, monkeypatch, place: str) -> None:
    (folder := tmp_path / "trusted").mkdir()
    certificate = _authority(folder)
    public = b"".join(self_signed(NOW, NOW + timedelta(days=1))[0] for _ in range(5))
    (tmp_path / "bundle").write_bytes(public)
    (tmp_path / "extended").write_bytes(public + certificate)
    monkeypatch.setattr(authorities, "_BUNDLES", [str(tmp_path / "bundle")])
    monkeypatch.setattr(authorities, "_ADDED", [str(folder)] if place == "system" else [])
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / ("extended" if place == "SSL_CERT_FILE" else "bundle")))
    monkeypatch.setenv("SSL_CERT_DIR", str(folder) if place == "SSL_CERT_DIR" else "")
    assert "CERTIFICATE" not in _page(_settings(tmp_path))
    for host, file in (("nas.lan", "S1.pem"), ("nas.invalid", "own.pem")):
        page = _page(_settings(tmp_path, {"endpoint": f"https://{host}"}))
        (command,) = (each for each in commands_of_sheet(page) if each.startswith("tee "))
        subprocess.check_output(["sh", "-c", command], cwd=tmp_path)
        assert (tmp_path / file).read_bytes() == certificate
        assert f"ca_file={file}" in page
    monkeypatch.setenv("THREEFOLD_IMAGE", "1")
    page = html.unescape(_page(_settings(tmp_path, {"endpoint": "https://nas.invalid"})))
    assert all(each in page for each in ("ca_file=/own.pem", '--volume "$PWD/own.pem:/own.pem"'))


def test_the_processor_is_named(tmp_path: Path) -> None:
    assert re.search(r"Linux with systemd on (x86-64|ARM64)", _page(_settings(tmp_path)))


def test_the_account_at_azure_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACCOUNT", "acmedr")
    assert "storage account acmedr" in _page(_settings(tmp_path, {"url": "az://one", "access_key_id": "env:ACCOUNT"}))


@pytest.mark.parametrize(
    ("major", "seen", "folder"),
    [(17, "", "data"), (18, "", "18/docker"), (15, "/var/lib/postgresql/data/pgdata", "data/pgdata")],
)
def test_compose_gets_the_real_names(tmp_path: Path, monkeypatch, major: int, seen: str, folder: str) -> None:
    monkeypatch.setenv("THREEFOLD_IMAGE", "1")
    record = ServerRecord(seen, databases=[DatabaseNeeds("shop", locales=["de_DE.utf8", "en_US.utf8"])])
    page = _page(_settings(tmp_path), ServerFacts(major, "odoo", record))
    _, recover, up = sheet_commands(page)
    assert recover[recover.index("--into") + 1] == f"/var/lib/postgresql/{folder}"
    assert ("sets PGDATA" in page) == (not seen)
    assert "pg" in up
    assert "docker compose exec pg psql -U odoo postgres" in page
    (release,) = re.findall(r"ARG BUILD_BASE=debian:(\w+)", (ROOT / "Containerfile").read_text())
    assert f"BASE=postgres:{major}-{release} --build-arg LOCALES=de_DE.UTF-8 --tag" in page


@pytest.mark.parametrize(
    ("store", "tables", "major", "changed"),
    [
        ({}, {"retention": {"daily": 11}}, 17, []),
        ({"password": "env:OTHER"}, {}, 0, []),
        ({}, {}, 18, ["PostgreSQL's version"]),
        ({"name": "S4"}, {}, 17, ["the list of stores"]),
        ({"url": "sftp://dr@new.invalid/dr"}, {}, 17, ["the address of S1"]),
        ({"host_key": "SHA256:" + "b" * 43}, {}, 17, ["the host key of S1"]),
        ({"password": None, "private_key": "env:NAS"}, {}, 17, ["the login of S1"]),
        ({}, {"files": [{"name": "docs", "path": "/srv/docs"}]}, 17, ["the protected folders"]),
        ({}, {"system": {"name": "shop", "dsn": "host=pg port=5433"}}, 0, ["the database's port"]),
    ],
)
def test_only_what_the_steps_depend_on_outdates_it(tmp_path: Path, store, tables, major, changed) -> None:
    printed = essentials_of(_settings(tmp_path, SFTP), SERVER)
    assert changes(printed, essentials_of(_settings(tmp_path, SFTP | store, **tables), ServerFacts(major))) == changed


def test_another_superuser_outdates_it(tmp_path: Path) -> None:
    printed = essentials_of(_settings(tmp_path), SERVER)
    now = essentials_of(_settings(tmp_path), replace(SERVER, superuser="admin"))
    assert changes(printed, now) == ["the database's superuser"]


def test_the_first_start_of_an_own_database_outdates_nothing(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("THREEFOLD_IMAGE", "1")
    settings = _settings(tmp_path, system={"name": "crm", "dsn": "host=127.0.0.1", "data_dir": "primary"})
    running = replace(SERVER, record=ServerRecord(str(tmp_path / "primary")))
    assert changes(essentials_of(settings, SERVER), essentials_of(settings, running)) == []
    assert changes(essentials_of(settings, ServerFacts()), essentials_of(settings, running)) == ["PostgreSQL's version"]


async def test_the_note_stays_until_the_user_asks_for_a_new_sheet(tmp_path: Path) -> None:
    moved = _settings(tmp_path, {"url": "s3://other"})
    context = Mock(present_settings=moved, primary=Mock(side_effect=Unavailable("no answer")))
    assert await check_sheet(context) == []
    _page(_settings(tmp_path))
    assert "s3://other" in refresh_sheet(moved, SERVER, NOW).read_text()
    (note,) = await check_sheet(context)
    assert (note.is_fault, note.is_reminder, "threefold keys sheet" in note.remedy) == (False, False, True)
    _page(moved)
    assert await check_sheet(context) == []
