"""The settings files of a recovered server, which are parsed like PostgreSQL does and adapted to this machine."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from tests.support.postgres.cluster import BOTH, binaries
from tests.support.sites.recovery import RecordedProgress
from threefold.postgres.server.accepted_settings import rejected_settings
from threefold.postgres.server.process import Server
from threefold.recover.conf_overrides import PROMOTED
from threefold.recover.placement import restore_command
from threefold.recover.postgresql_conf import conf_lines, effective, of_file, parse, trusts_local_users
from threefold.recover.server_settings import local_settings, server_files
from threefold.recover.server_settings.configure import take_out, write_files
from threefold.storage.vault.server_record import (
    HbaRule,
    LogicalSlot,
    ServerRecord,
    Setting,
    grant_rules,
)

MB = 2**20
EVERYTHING = local_settings.MachineChecks(readable=lambda _: True, writable=lambda _: True, has_library=lambda _: True)
NOTHING = local_settings.MachineChecks(
    readable=lambda _: False, writable=lambda _: False, has_library=lambda name: name == "auto_explain"
)


def test_settings_files_are_parsed_like_postgresql_does() -> None:
    text = (
        "Work_Mem=5MB # more\n  port 5433\nx.y = 'it''s \\'so\\' \\101\\n'\n# a = 1\ninclude_dir 'conf.d'\nempty = ''\n"
    )
    assert list(parse(text)) == [
        ("work_mem", "5MB"),
        ("port", "5433"),
        ("x.y", "it's 'so' A\n"),
        ("include_dir", "conf.d"),
        ("empty", ""),
    ]
    odd = {"a": "it's \\ and\nmore", "b": ""}
    assert dict(parse(conf_lines(odd))) == odd


def test_the_last_value_counts_also_in_included_files(tmp_path: Path) -> None:
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/1.conf").write_text("work_mem = 2MB\nport = 2\n")
    (tmp_path / "postgresql.conf").write_text(
        "work_mem = 1MB\ninclude_dir 'conf.d'\nport = 3\ninclude 'postgresql.conf'\n"
    )
    (tmp_path / "postgresql.auto.conf").write_text("max_connections = 7\n")
    assert effective(tmp_path) == {"work_mem": "2MB", "port": "3", "max_connections": "7"}


def test_a_refused_value_is_removed_and_the_previous_one_applies(tmp_path: Path) -> None:
    (tmp_path / "postgresql.conf").write_text("lc_messages = C # mine\nLC_messages = 'xx'\n")
    assert take_out(tmp_path, "lc_messages", RecordedProgress(), "no such locale", value="xx")
    assert effective(tmp_path) == {"lc_messages": "C"}
    assert not take_out(tmp_path, "lc_messages", RecordedProgress(), "no such locale", value="xx")


def test_hba_rules_keep_their_meaning(tmp_path: Path) -> None:
    rules = [
        HbaRule("local", ("all",), ("all",), None, None, "peer", ("map=staff",)),
        HbaRule("host", ("crm", "my db"), ("+sales team", "all"), "10.0.0.0", "255.0.0.0", "md5"),
        HbaRule(
            "hostssl", ("replication",), ("standby",), "samenet", None, "scram-sha-256", ["clientcert=verify-full"]
        ),
    ]
    write_files(tmp_path, RecordedProgress(), ServerRecord(hba=rules))
    assert (tmp_path / "pg_hba.conf").read_text().splitlines()[1:] == [
        "local all all peer map=staff",
        'host crm,"my db" +"sales team",all 10.0.0.0 255.0.0.0 md5',
        "hostssl replication standby samenet scram-sha-256 clientcert=verify-full",
    ]


def test_settings_files_outside_the_data_folder_are_restored_from_the_record(tmp_path: Path) -> None:
    settings = (
        Setting("work_mem", "7MB", "/etc/postgresql/postgresql.conf"),
        Setting("wal_level", "logical"),  # from the command line
        Setting("port", "1", "/srv/pg/postgresql.auto.conf"),  # in the base backup
        Setting("hba_file", "/etc/postgresql/pg_hba.conf", "/etc/postgresql/postgresql.conf"),
        Setting("recovery_target_time", "2026-01-01", "/etc/postgresql/postgresql.conf"),
    )
    record = ServerRecord(
        "/srv/pg", "threefold", settings, hba=(HbaRule("local", ("all",), ("all",), None, None, "peer"),)
    )
    for _ in range(2):
        write_files(tmp_path, RecordedProgress(), record)
        assert dict(parse((tmp_path / "postgresql.conf").read_text())) == {"work_mem": "7MB", "wal_level": "logical"}
    hba = (tmp_path / "pg_hba.conf").read_text()
    assert "local all all peer\n" in hba
    assert 'host replication "threefold" samehost md5\n' in hba


def test_without_hba_rules_a_strict_file_is_written_and_the_grant_is_suggested(tmp_path: Path) -> None:
    notes = RecordedProgress()
    write_files(tmp_path, notes, ServerRecord("/srv/pg", "threefold", hba_hidden=True))
    assert "host replication all all md5\n" in (tmp_path / "pg_hba.conf").read_text()
    assert "trust" not in (tmp_path / "pg_hba.conf").read_text()
    assert any("may admit more" in each for each in notes.output)
    assert sum(grant_rules("threefold") in each for each in notes.output) == 1


def test_settings_that_this_machine_does_not_support_are_replaced_and_reported() -> None:
    old = {
        "ssl": "on",
        "ssl_cert_file": "/etc/ssl/crm.pem",
        "ssl_ca_file": "/etc/ssl/ca.pem",
        "log_directory": "/var/log/postgresql",
        "shared_preload_libraries": "auto_explain, timescaledb",
    }
    assert list(local_settings.paths(old, EVERYTHING)) == list(local_settings.libraries(old, EVERYTHING)) == []
    changes = {
        change.name: change for change in [*local_settings.paths(old, NOTHING), *local_settings.libraries(old, NOTHING)]
    }
    assert {name: change.value for name, change in changes.items()} == {
        "ssl_cert_file": "threefold-server.pem",
        "ssl_key_file": "threefold-server.pem",
        "ssl_ca_file": "",
        "log_directory": "log",
        "shared_preload_libraries": "auto_explain",
    }
    assert "timescaledb is not installed" in str(changes["shared_preload_libraries"])
    assert list(local_settings.paths({"log_directory": "log"}, NOTHING)) == []
    linked, _ = local_settings.paths({"ssl": "on"}, NOTHING)
    assert "server.crt on this machine, so TLS uses a self-signed certificate" in str(linked)
    only_authority = local_settings.MachineChecks(lambda path: path == "ca.crt", lambda _: True, lambda _: True)
    closed = local_settings.paths({"ssl_ca_file": "ca.crt", "ssl_crl_dir": "/etc/crl"}, only_authority)
    assert {change.name: change.value for change in closed} == {"ssl_crl_dir": "", "ssl_ca_file": ""}


def test_memory_settings_are_reduced_to_the_available_memory() -> None:
    def changed(shared_mb: int, *, huge_mb: int = 0, **settings: str) -> dict[str, str]:
        found = local_settings.memory(settings, shared_mb * MB, machine_bytes=1000 * MB, huge_bytes=huge_mb * MB)
        return {change.name: change.value for change in found}

    assert changed(400) == {}
    assert changed(4000) == {"shared_buffers": "250MB"}
    assert changed(400, huge_pages="on") == {"huge_pages": "try"}
    assert changed(400, huge_mb=500, huge_pages="on") == {}


def test_an_existing_socket_folder_is_chosen() -> None:
    assert local_settings.sockets({"unix_socket_directories": "/a, /b"}, lambda folder: folder == "/b") == "/b"
    assert local_settings.sockets({"unix_socket_directories": "/gone"}, lambda folder: folder == "/tmp") == "/tmp"
    assert local_settings.sockets({"unix_socket_directories": ""}, lambda _: True) == ""
    assert local_settings.sockets({}, lambda _: True) == "/var/run/postgresql"


@pytest.mark.parametrize(
    ("old", "recorded", "now", "exposed"),
    [
        ({"unix_socket_directories": "/srv/private"}, True, "/tmp", True),
        ({"unix_socket_directories": "/srv/private, /tmp"}, True, "/tmp", False),
        ({"unix_socket_directories": ""}, True, "", False),
        ({}, True, "/tmp", False),  # the default, as before
        ({}, False, "/tmp", True),  # the command line may have disabled sockets, as `threefold up` does
    ],
)
def test_a_socket_in_another_folder_may_be_exposed(
    old: dict[str, str], recorded: bool, now: str, exposed: bool
) -> None:
    assert local_settings.is_exposed(old, now, recorded=recorded) is exposed


def test_hba_rules_without_authentication_are_recognised() -> None:
    assert trusts_local_users("# hba\nlocal  all all   trust\n")
    assert trusts_local_users("local all \\\n all trust\n")
    assert not trusts_local_users(
        "#local all all trust\nlocal all all peer # not trust\nhost all all 127.0.0.1/32 trust\n"
    )


def test_limits_are_at_least_the_primarys() -> None:
    assert local_settings.limits(
        {"max_connections": "50", "max_wal_senders": "20"}, {"max_connections": "100", "max_wal_senders": "10"}
    ) == {"max_connections": "100"}


def test_the_statement_for_a_logical_slot_has_its_options() -> None:
    assert (
        LogicalSlot("a", "pgoutput", "crm").statement() == "SELECT pg_create_logical_replication_slot('a', 'pgoutput');"
    )
    assert LogicalSlot("a", "p", "crm", two_phase=True).statement().endswith("'p', false, true);")
    assert LogicalSlot("a", "p", "crm", failover=True).statement().endswith("'p', false, false, true);")


def test_the_restore_command_provides_the_needed_history_files() -> None:
    assert restore_command(snapshot=1, wanted=1, known=[]) == "false"
    assert restore_command(snapshot=1, wanted=3, known=[2, 3]) == "false"
    assert "00000002.history) : > %p" in restore_command(snapshot=1, wanted=3, known=[3])
    assert "00000002.history|00000003.history) test" in restore_command(snapshot=1, wanted=1, known=[3])


@pytest.mark.parametrize("major", BOTH)
def test_postgresql_reports_rejected_settings(major: int) -> None:
    wrong = {"work_mem": "much", "no_such_setting": "1", "lc_messages": "xx_YY.UTF-8"}
    good = {"max_connections": "70", "my.own": "it's", "TimeZone": "UTC"}
    assert rejected_settings(binaries(major), good | wrong) == sorted(wrong)
    assert rejected_settings(binaries(major), good) == []


def _folder(into: Path, files: dict[str, str]) -> Path:
    for name, text in {"pg_hba.conf": "local all all peer\n", "pg_ident.conf": "", **files}.items():
        (into / name).parent.mkdir(parents=True, exist_ok=True)
        (into / name).write_text(text)
    return into


def test_a_newer_record_replaces_the_values_of_the_files(tmp_path: Path) -> None:
    conf = "work_mem = 5MB\ninclude 'more.conf'\napp.tenant = 'north'\nauto_explain.log_analyze = on\n"
    files = {"postgresql.conf": conf, "more.conf": "jit = off\n", "postgresql.auto.conf": "lock_timeout = '9s'\n"}
    settings = (
        Setting("work_mem", "9MB", "/pg/postgresql.auto.conf"),
        Setting("lock_timeout", "1s", "/pg/postgresql.conf"),
    )
    record = ServerRecord("/pg", "dr", settings, known_dotted=("auto_explain.log_analyze",), replaces_files=True)
    notes = RecordedProgress()
    write_files(_folder(tmp_path, files), notes, record)
    # The record cannot show a custom setting, and ALTER SYSTEM RESET work_mem gives the old server's result.
    assert of_file(tmp_path / "postgresql.conf") == {"work_mem": "5MB", "app.tenant": "north", "lock_timeout": "1s"}
    assert of_file(tmp_path / "postgresql.auto.conf") == {"work_mem": "9MB"}
    assert any("custom settings" in each and "after the snapshot are open again" in each for each in notes.output)


def test_a_record_of_a_role_without_pg_monitor_removes_nothing(tmp_path: Path) -> None:
    _folder(tmp_path, {"postgresql.conf": "shared_preload_libraries = 'auto_explain'\n"})
    write_files(tmp_path, RecordedProgress(), ServerRecord(settings=(Setting("jit", "off"),), replaces_files=True))
    assert effective(tmp_path) == {"shared_preload_libraries": "auto_explain", "jit": "off"}


def test_settings_of_links_and_of_absolute_includes_are_restored(tmp_path: Path) -> None:
    conf = "work_mem = 4096kB\ninclude_dir 'conf.d'\ninclude '/pg/more.conf'\n"
    _folder(tmp_path, {"postgresql.conf": conf, "conf.d/plain.conf": "", "more.conf": "jit = off\n"})
    sources = {"work_mem": "postgresql.conf", "lock_timeout": "conf.d/link.conf", "jit": "more.conf"}
    settings = tuple(Setting(name, "0", f"/pg/{file}") for name, file in sources.items())
    write_files(tmp_path, RecordedProgress(), ServerRecord("/pg", "dr", settings))
    assert effective(tmp_path) == {"work_mem": "4096kB", "lock_timeout": "0", "jit": "0"}


def test_a_file_that_the_server_did_not_read_is_not_used(tmp_path: Path) -> None:
    _folder(tmp_path, {"postgresql.conf": "fsync = off\n"})
    write_files(tmp_path, RecordedProgress(), ServerRecord("/pg", "dr", paths={"postgresql.conf": "/etc/pg.conf"}))
    assert effective(tmp_path) == {}


def test_a_limit_that_was_lowered_later_is_raised_for_the_replay_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_files, "read_limits", lambda _: {"max_connections": "200", "max_wal_senders": "10"})
    _folder(tmp_path, {"postgresql.conf": "max_connections = 50\nmax_wal_senders = 10\n"})
    highest, last = {"max_wal_senders": "30"}, {"max_connections": "50", "max_wal_senders": "20"}
    server_files.ServerFiles(tmp_path, RecordedProgress(), "false", highest_limits=highest, last_limits=last).write(
        None
    )
    assert [effective(tmp_path)[name] for name in last] == ["200", "30"]
    (tmp_path / PROMOTED).replace(tmp_path / "postgresql.auto.conf")
    assert [effective(tmp_path)[name] for name in last] == ["50", "20"]


async def test_a_folder_that_the_user_starts_is_adapted_to_this_machine(tmp_path: Path) -> None:
    conf = "shared_preload_libraries = 'absent'\nunix_socket_directories = '/absent'\nssl = on\n"
    conf += "unix_socket_group = absent\n"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        _folder(
            tmp_path, {"postgresql.conf": f"{conf}listen_addresses = '127.0.0.1'\nport = {taken.getsockname()[1]}\n"}
        )
        notes = RecordedProgress()
        await server_files.ServerFiles(tmp_path, notes, "false").write_for_user(Server(binaries(15), tmp_path, 0), None)
    found = effective(tmp_path)
    assert (found["shared_preload_libraries"], found["ssl_cert_file"]) == ("", "threefold-server.pem")
    assert found["unix_socket_directories"] in {"/var/run/postgresql", "/tmp"}
    assert [each.split()[0] for each in notes.output] == [
        "ssl_cert_file",
        "ssl_key_file",
        "unix_socket_group",
        "unix_socket_permissions",
        "shared_preload_libraries",
        "unix_socket_directories",
        "port",
    ]


def test_changed_addresses_are_listed() -> None:
    here = {"listen_addresses": "127.0.0.1", "port": "5432"}
    assert list(local_settings.addresses({}, here)) == []
    address, port = local_settings.addresses({"listen_addresses": "*", "port": "6000"}, here)
    assert "--set 'listen_addresses=*'" in str(address)
    assert "--port 6000" in str(port)
