"""The services of a recovered PostgreSQL. tests/system/containers/test_start_at_boot.py runs them with systemd."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from threefold.health.checks.access_rules import findings_by_config
from threefold.host.systemd.database_cluster import new_cluster, update_addresses, use_recovered_config, why_no_cluster
from threefold.host.systemd.database_service import starter_of
from threefold.host.systemd.database_starters import Starter, find_starters, parse_starter, rivals
from threefold.host.systemd.database_unit import DatabaseUnit, SocketFolder
from threefold.host.systemd.units import variables_of
from threefold.kernel.errors import Refused
from threefold.postgres.binaries import account
from threefold.recover.folder.lasting_place import parent_among, temporary_parent
from threefold.recover.machine.clusters import debian_clusters, refuse_folder_of_empty_cluster


def _data_folder(folder: Path) -> Path:
    for name in ("base/1", "base/4", "base/5", "pg_tblspc"):
        (folder / name).mkdir(parents=True)
    for name in ("PG_VERSION", "base/5/1259"):
        (folder / name).write_text("15")
    return folder


@pytest.fixture
def main(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The data folder of a Debian cluster 15/trial, as the package creates it."""
    monkeypatch.setenv("PG_CLUSTER_CONF_ROOT", str(tmp_path / "etc"))
    (config := tmp_path / "etc/15/trial").mkdir(parents=True)
    (config / "postgresql.conf").write_text(f"data_directory = '{tmp_path}/main'  # elsewhere\nport = 5432\n")
    (config / "start.conf").write_text("# auto, manual or disabled\n\nauto\n")
    return _data_folder(tmp_path / "main")


def test_the_command_keeps_debians_cluster_from_starting_and_deletes_nothing(main: Path) -> None:
    (main / "postgresql.auto.conf").write_text("port = '5440'")
    (cluster,) = debian_clusters()
    assert (str(cluster), cluster.port, cluster.starts_at_boot) == ("Debian's empty cluster 15/trial", "5440", True)
    subprocess.run(["sh", "-ec", cluster.retire_command.replace("sudo ", "")], check=True, capture_output=True)
    assert not debian_clusters()[0].starts_at_boot
    assert (main / "PG_VERSION").exists()


def test_a_new_cluster_leaves_the_others_alone_and_can_be_taken_back(main: Path, tmp_path: Path) -> None:
    folder = _data_folder(tmp_path / "new")
    before = sorted(tmp_path.rglob("*"))
    assert new_cluster("my-shop", folder, 15, []).unit == "postgresql@15-my_shop.service"
    with ExitStack() as undo:
        use_recovered_config(new_cluster("trial", folder, 15, find_starters()), account(), {}, undo)
        assert {each.config.name: each.data_dir for each in debian_clusters()} == {"trial": main, "trial_2": folder}
        assert new_cluster("trial", tmp_path / "third", 15, find_starters()).config.name == "trial_3"
    assert sorted(tmp_path.rglob("*")) == before


def test_a_second_recovery_changes_the_port_and_keeps_added_lines(main: Path) -> None:
    (cluster,) = debian_clusters()
    conf = cluster.config / "postgresql.conf"
    (main / "postgresql.auto.conf").write_text("port = 5440")
    use_recovered_config(cluster, account(), {}, ExitStack())
    conf.write_text(conf.read_text() + "work_mem = 9MB\n")
    (main / "postgresql.auto.conf").write_text("port = 5441")
    update_addresses(cluster, ExitStack())
    assert conf.read_text().endswith("pg_ident.conf'\nwork_mem = 9MB\nport = '5441'\n")


@pytest.mark.skipif(not shutil.which("pg_conftool"), reason="needs Debian's postgresql-common")
def test_an_edit_that_replaces_the_link_to_the_rules_is_reported(main: Path) -> None:
    (cluster,) = debian_clusters()
    conf = str(cluster.config / "postgresql.conf")
    (main / "postgresql.conf").touch()
    (main / "pg_hba.conf").write_text("local all all trust\n")
    use_recovered_config(cluster, account(), {}, ExitStack())
    assert findings_by_config() == {conf: []}
    subprocess.run(["sed", "-i", "s/trust/peer/", cluster.config / "pg_hba.conf"], check=True)
    (found,) = findings_by_config()[conf]
    subprocess.run(found.remedy.split("`")[1].split(), check=True)
    assert findings_by_config() == {conf: []}


def test_a_server_that_debians_tools_would_change_becomes_no_cluster(main: Path) -> None:
    assert why_no_cluster(main, "postgres", []) == ""
    assert "user postgres" in why_no_cluster(main, "odoo", [])
    assert "same folder" in why_no_cluster(main, "postgres", find_starters())
    (main / "postgresql.auto.conf").write_text("unix_socket_directories = ''")
    assert "Unix socket" in why_no_cluster(main, "postgres", [])


@pytest.mark.parametrize("content", ["base/16384", "base/5/16384", "pg_tblspc/16384"])
def test_only_a_cluster_without_data_is_called_empty(main: Path, content: str) -> None:
    with pytest.raises(Refused, match="empty cluster"):
        refuse_folder_of_empty_cluster(main)
    (main / content).touch()
    refuse_folder_of_empty_cluster(main)


@pytest.mark.parametrize(
    ("command", "environment", "found"),
    [
        ("/usr/bin/postmaster -D ${PGDATA}", "PGDATA=/srv/pg PGPORT=5433", ("/srv/pg", "5433")),
        ("/opt/pg/bin/postgres -D /srv/my pg -p 5434", "", ("/srv/my pg", "5434")),
        ("/opt/pg/bin/pg_ctl -D /srv/pg start", "", ("/srv/pg", "5432")),
        ("/usr/bin/pg_receivewal -D /srv/pg", "PGDATA=/srv/pg", None),
    ],
)
def test_the_units_of_other_installations_are_recognised(
    command: str, environment: str, found: tuple[str, str] | None
) -> None:
    shown = f"{{ path={command.split(maxsplit=1)[0]} ; argv[]={command} ; ignore_errors=no }}"
    starter = parse_starter({"Id": "a.service", "ExecStart": shown, "Environment": environment})
    assert (starter and (str(starter.data_dir), starter.port)) == found


def test_a_rival_starts_another_database_at_boot_on_the_same_port(tmp_path: Path) -> None:
    own, other = _data_folder(tmp_path / "own"), _data_folder(tmp_path / "other")
    (tmp_path / "link").symlink_to(own)
    starters = [
        Starter("own", tmp_path / "link", "5432", at_boot=True),
        Starter("rival", other, "5432", at_boot=True),
        Starter("by hand", other, "5432", at_boot=False),
        Starter("other port", other, "5433", at_boot=True),
        Starter("deleted", tmp_path / "deleted", "5432", at_boot=True),
    ]
    assert [each.unit for each in rivals(starters, own, "5432")] == ["rival"]
    assert starter_of(starters, own, 15) == starters[0]


def test_systemd_accepts_the_unit_of_a_folder_with_special_characters(tmp_path: Path) -> None:
    folder, sockets = Path("/srv/a b%c$d'e"), [SocketFolder(Path("/run/my $pg"), 0o2775, 5, 6)]
    text = DatabaseUnit("shop", Path("/bin/true"), folder, "nobody", socket_folders=sockets).text()
    assert variables_of(text)["PGDATA"] == str(folder)
    if not shutil.which("systemd-analyze"):
        pytest.skip("needs systemd-analyze")
    (file := tmp_path / "postgresql-shop.service").write_text(text.replace("User=nobody", "User=root"))
    done = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_links_hide_no_parent_folder(tmp_path: Path) -> None:
    (own := tmp_path / "own").mkdir()
    (tmp_path / "in").symlink_to(own)
    (own / "out").symlink_to(tmp_path)
    for inside in ("in/data", "own/new/data", "own/out/data", "x/../own/data"):
        assert parent_among(tmp_path / inside, [Path(os.sep), own]) == own
    for outside in ("own-data", "own/../data"):
        assert parent_among(tmp_path / outside, [Path(os.sep), own]) is None
    assert temporary_parent(own)
    assert not temporary_parent(Path("/srv/crm"))
