"""A database of Patroni or CloudNativePG starts by hand, and has the manager's values when that takes it over."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.postgres.cluster import cluster
from tests.support.sites.recovery import (
    RecordedProgress,
    fill_table,
    read_file_log,
    recover_server,
    snapshot,
    three_stores,
)
from threefold.postgres.wal.timeline import CHOSEN_END, chosen_ends
from threefold.protect.primary.cluster_manager import SIGNS_QUERY, Tool
from threefold.protect.production.recovery_marks import recoveries_in
from threefold.recover.conf_overrides import PROMOTED
from threefold.recover.plan.targets import Immediate, Latest
from threefold.recover.postgresql_conf import conf_lines, effective, of_file
from threefold.recover.server_settings.configure import AUTO_CONF, update_files, write_files
from threefold.recover.server_settings.original_server import Decision
from threefold.recover.server_settings.outbound_connections import OutboundConnections
from threefold.recover.server_settings.server_files import ServerFiles
from threefold.storage.vault.server_record import CONF, ServerRecord, Setting

BASE = "postgresql.base.conf"
WAITS = {"synchronous_standby_names": "ANY 1 (threefold)"}
ARCHIVES = {"archive_mode": "on", "archive_command": "push %p"}
PATRONI = {CONF: f"include '{BASE}'\n{conf_lines(WAITS | ARCHIVES)}", BASE: "work_mem = 1MB\n"}
OPERATOR = {
    "archive_mode": "on",
    "archive_command": "/controller/manager wal-archive --log-destination /controller/log/postgres.json %p",
    "cnpg.config_sha256": "abc",
    "allow_alter_system": "off",
    "restart_after_crash": "false",
    "logging_collector": "on",
    "log_destination": "csvlog",
    "log_directory": "/controller/log",
    "log_filename": "postgres",
    "listen_addresses": "*",
    "unix_socket_directories": "/controller/run",
    "ssl": "on",
    "ssl_ca_file": "/controller/certificates/client-ca.crt",
    "ssl_cert_file": "/controller/certificates/server.crt",
    "ssl_key_file": "/controller/certificates/server.key",
    "synchronous_standby_names": 'FIRST 2 ("threefold","shop-2")',
}
FOLLOWS = {"primary_conninfo": "host=shop-rw", "restore_command": "/controller/manager wal-restore %f %p"}
INCLUDES = "include 'custom.conf'\ninclude 'override.conf'\n"


def recovered(into: Path, files: dict[str, str], *, isolated: bool, for_patroni: bool = False) -> str:
    """Writes the settings, and replaces postgresql.auto.conf as the promotion does. Returns the notes."""
    for name, text in files.items():
        (into / name).write_text(text)
    (into / "global").mkdir()
    (into / "global" / "pg_control").touch()
    notes = RecordedProgress()
    connections = OutboundConnections(notes, Decision(isolated, "it is a test"))
    ServerFiles(into, notes, "false", {"jit": "off"}, connections, for_patroni=for_patroni).write(None)
    assert of_file(into / AUTO_CONF).keys() - of_file(into / PROMOTED).keys() == {  # Patroni removes these
        "restore_command",
        "recovery_end_command",
        "recovery_min_apply_delay",
    }
    (into / PROMOTED).replace(into / AUTO_CONF)
    return "\n".join(notes.output)


def test_patronis_values_apply_when_it_rewrites_its_file(tmp_path: Path) -> None:
    altered = conf_lines({"synchronous_standby_names": "old", "geqo": "off"})
    notes = recovered(tmp_path, PATRONI | {AUTO_CONF: altered, "patroni.dynamic.json": "{}"}, isolated=False)
    assert of_file(tmp_path / AUTO_CONF) == {"geqo": "off"}
    assert "has set geqo. That hides the values of Patroni" in notes
    assert "delete that file to start with bootstrap.dcs" in notes
    assert effective(tmp_path).items() >= {"synchronous_standby_names": "", "jit": "off", **ARCHIVES}.items()
    (tmp_path / CONF).write_text(PATRONI[CONF])
    assert effective(tmp_path).items() >= {**WAITS, "jit": "off"}.items()


def test_a_copy_stays_isolated_under_a_patroni_that_sets_nothing(tmp_path: Path) -> None:
    base = conf_lines(ARCHIVES | {"shared_preload_libraries": "pg_cron"})
    notes = recovered(tmp_path, PATRONI | {BASE: base, "patroni.dynamic.json": "{}"}, isolated=True)
    assert not (tmp_path / "patroni.dynamic.json").exists()
    assert "patronictl edit-config" in notes
    assert "ALTER SYSTEM SET" not in notes
    off = {"archive_mode": "off", "shared_preload_libraries": "", "max_logical_replication_workers": "0"}
    assert effective(tmp_path).items() >= off.items()
    (tmp_path / CONF).write_text(f"include '{BASE}'\nmax_logical_replication_workers = 8\n")
    assert effective(tmp_path).items() >= off.items()


def test_a_plain_server_yields_to_patroni_after_its_bootstrap(tmp_path: Path) -> None:
    recovered(tmp_path, {CONF: "", AUTO_CONF: conf_lines(WAITS)}, isolated=False, for_patroni=True)
    assert of_file(tmp_path / AUTO_CONF) == {}
    assert effective(tmp_path)["synchronous_standby_names"] == ""


def test_the_operators_values_apply_when_it_rewrites_its_file(tmp_path: Path) -> None:
    files = {CONF: INCLUDES, "custom.conf": conf_lines(OPERATOR), "override.conf": conf_lines(FOLLOWS)}
    recovered(tmp_path, files, isolated=False)
    assert not [value for value in effective(tmp_path).values() if "/controller/manager" in value or "shop" in value]
    (tmp_path / "custom.conf").write_text(files["custom.conf"])
    assert effective(tmp_path).items() >= OPERATOR.items()


@pytest.mark.parametrize(
    ("files", "home"),
    [(PATRONI, BASE), ({CONF: INCLUDES, "custom.conf": "work_mem = 1MB\n", "override.conf": ""}, "custom.conf")],
)
def test_a_value_from_after_the_snapshot_returns_to_its_file(tmp_path: Path, files: dict[str, str], home: str) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    record = ServerRecord("/pg", settings=[Setting("work_mem", "9MB", f"/pg/{home}")], replaces_files=True)
    write_files(tmp_path, RecordedProgress(), record)
    assert of_file(tmp_path / home)["work_mem"] == effective(tmp_path)["work_mem"] == "9MB"


def test_a_plain_server_with_the_operators_file_names_keeps_its_settings(tmp_path: Path) -> None:
    for name, text in {CONF: INCLUDES, "custom.conf": "restart_after_crash = off\n", "override.conf": ""}.items():
        (tmp_path / name).write_text(text)
    write_files(tmp_path, RecordedProgress(), None)
    assert effective(tmp_path)["restart_after_crash"] == "off"


def test_a_warm_standby_never_gets_the_operators_archive_command(tmp_path: Path) -> None:
    for name, text in {CONF: INCLUDES, "custom.conf": "", "override.conf": ""}.items():
        (tmp_path / name).write_text(text)
    settings = [Setting(name, value, "/pg/custom.conf") for name, value in OPERATOR.items()]
    update_files(tmp_path, RecordedProgress(), ServerRecord("/pg", settings=settings, replaces_files=True))
    assert OPERATOR.keys() - effective(tmp_path).keys() >= {"archive_mode", "archive_command", "cnpg.config_sha256"}


def test_the_sign_of_a_chosen_end_refers_to_one_timeline() -> None:
    assert chosen_ends(f"1\t0/10\tx\n\n2\t0/20\tx\n{CHOSEN_END}\n\n3\t0/30\tx\n".encode()) == {2}


@pytest.mark.parametrize("target", [Immediate(), pytest.param(Latest(), marks=pytest.mark.slow)])
async def test_a_database_of_the_operator_starts_outside_its_pods(target: Immediate | Latest) -> None:
    stores = three_stores()
    async with cluster(18) as primary:
        await fill_table(primary, 10)
        data = primary.server.data_dir
        for name, settings in (("custom.conf", OPERATOR), ("override.conf", FOLLOWS)):
            (data / name).write_text(conf_lines(settings))  # never loaded: the paths of a pod do not exist here
        with (data / CONF).open("a") as conf:
            conf.write(INCLUDES)
        (data / AUTO_CONF).chmod(0o400)
        (data / "read-only").write_text("only root can restore this with its mode")
        (data / "read-only").chmod(0o444)
        await snapshot(primary, stores)
        async with recover_server(stores, await read_file_log(primary), target, production=True) as (done, sql):
            assert done.manager is Tool.CLOUDNATIVEPG
            assert (done.into / "read-only").stat().st_mode & 0o600 == 0o600
            await sql("INSERT INTO customer (name) VALUES ('a commit returns')")
            assert of_file(done.into / AUTO_CONF) == {}
            assert await sql("SHOW archive_mode") == [("off",)]
            assert await sql(f"SELECT operator_settings FROM ({SIGNS_QUERY}) signs") == [(False,)]
            history = (done.into / "pg_wal" / "00000002.history").read_bytes()
            assert history.count(CHOSEN_END.encode()) == len(chosen_ends(history)) == (target != Latest())
            assert len(recoveries_in(2, history)) == 1
