"""The settings of a warm standby, and what may be done with its data folder."""

from __future__ import annotations

from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from threefold.features.standby.standby_rules import (
    SYNCHRONOUS_STANDBY_NAMES,
    FolderAction,
    FolderState,
    age,
    choose_action,
    first_difference,
    kept_when_promoted,
    standby_overrides,
)
from threefold.features.standby.upstream import hba_lines, own_conninfo, primary_conninfo
from threefold.kernel.errors import Refused
from threefold.postgres.binaries import account
from threefold.recover.conf_overrides import with_standby, without_standby
from threefold.recover.folder.marker import Marker
from threefold.recover.server_settings.server_files import NOT_IN_FILES

OURS = {"standby": True, "finished": True}
LIMITS = {"max_connections": "80"}


def _folder(
    marker: dict[str, object] | None = None,
    *,
    empty: bool = False,
    postgres: bool = True,
    signal: bool = False,
    running: int | None = None,
) -> FolderState:
    return FolderState(Path("/srv/standby"), empty, Marker(**marker or {}), postgres, signal, running)


@pytest.mark.parametrize("rebuild", [False, True])
def test_empty_and_unfinished_folders_are_restored(rebuild: bool) -> None:
    assert choose_action(_folder(empty=True, postgres=False), rebuild=rebuild) is FolderAction.RESTORE
    assert choose_action(_folder({"standby": True, "finished": False}), rebuild=rebuild) is FolderAction.RESTORE


def test_a_standby_is_kept_unless_it_diverged_or_a_rebuild_is_ordered() -> None:
    ours = _folder(OURS, signal=True, running=7)
    assert choose_action(ours, rebuild=False) is FolderAction.KEEP
    assert choose_action(ours, rebuild=True) is FolderAction.REBUILD
    assert choose_action(_folder({**OURS, "foreign": "it differs"}, signal=True), rebuild=False) is FolderAction.REBUILD


@pytest.mark.parametrize(
    ("found", "rebuild", "message"),
    [
        (_folder(postgres=False), True, "not a PostgreSQL data folder"),
        (_folder(), False, "not a standby of Threefold"),
        (_folder(signal=True), False, "not a standby of Threefold"),  # another standby
        (_folder(OURS), False, "not a standby of Threefold"),  # it was promoted
        (_folder({"finished": True}, signal=False), False, "not a standby of Threefold"),
        (_folder(running=7), True, "is running"),
        (_folder(OURS, running=7), True, "is running"),
    ],
)
def test_other_databases_are_not_overwritten(found: FolderState, rebuild: bool, message: str) -> None:
    with pytest.raises(Refused, match=message):
        choose_action(found, rebuild=rebuild)


def test_a_former_primary_is_rebuilt_on_order() -> None:
    assert choose_action(_folder(), rebuild=True) is FolderAction.REBUILD


def test_a_promoted_standby_requires_synchronous_commits_and_keeps_no_standby_settings() -> None:
    standby = standby_overrides(LIMITS, 16 * 2**20, follow="host=a")
    assert standby["synchronous_standby_names"] == SYNCHRONOUS_STANDBY_NAMES
    assert not {"archive_mode", "archive_command"} & standby.keys()
    assert standby["primary_slot_name"] == ""
    assert standby["max_connections"] == "80"
    assert standby["wal_keep_size"] == "256MB"
    assert standby_overrides(LIMITS, 2**30, follow="")["wal_keep_size"] == "4096MB"
    assert standby_overrides(LIMITS, 2**30, follow="", cancel_queries=True)["max_standby_streaming_delay"] == "0"
    kept = kept_when_promoted({**standby, "primary_conninfo": ""}, {"synchronous_standby_names": ""})
    assert kept["synchronous_standby_names"] == ""
    assert not {name for name in kept if name.startswith(("max_standby", "wal_receiver"))}
    assert not standby.keys() & {*NOT_IN_FILES}  # removing them would need a restart


def test_standby_settings_are_replaced_in_their_own_block() -> None:
    file = "port = '5432'\n"
    one = with_standby(file, {"a": "1", "primary_conninfo": "host='x'"})
    assert "primary_conninfo = 'host=''x'''" in one
    two = with_standby(one, {"a": "2"})
    assert two.count("a = ") == 1
    assert two.startswith(file)
    assert without_standby(two) == file
    assert without_standby(two + "b = '3'\n") == file + "b = '3'\n"
    assert without_standby(one.partition("# Up to here.")[0]) == file  # an incomplete block is ignored


def test_the_first_different_byte_is_found() -> None:
    data = bytes(range(256)) * 100
    assert first_difference(data, data) is None
    assert first_difference(b"", b"") is None
    assert first_difference(data, data[:500]) == 500
    for at in (0, 1, 255, 12_345, len(data) - 1):
        other = bytearray(data)
        other[at] ^= 1
        assert first_difference(data, bytes(other)) == at


def test_the_age_of_a_standbys_data() -> None:
    assert age(caught_up_s_ago=None, last_commit_s_ago=None) is None
    assert age(caught_up_s_ago=3.0, last_commit_s_ago=None) == 3.0
    assert age(caught_up_s_ago=3.0, last_commit_s_ago=600.0) == 3.0
    assert age(caught_up_s_ago=30.0, last_commit_s_ago=2.0) == 2.0


def test_the_password_is_in_a_password_file(tmp_path: Path) -> None:
    passfile = tmp_path / "standby.pgpass"
    dsn = r"host=db.example port=5432 user=threefold dbname=crm password='a:b\\c d' sslmode=require"
    made = conninfo_to_dict(primary_conninfo(dsn, site="eu-cloud", passfile=passfile, owner=account()))
    assert made["application_name"] == "threefold_standby_eu-cloud"
    assert made["passfile"] == str(passfile)
    assert made["sslmode"] == "require"
    assert "password" not in made
    assert "dbname" not in made
    assert passfile.read_text() == "*:*:*:*:a\\:b\\\\c d\n"
    assert passfile.stat().st_mode & 0o777 == 0o600


def test_the_own_server_is_reached_with_the_primarys_role() -> None:
    dsn = (
        "host=db.example hostaddr=10.0.0.9 port=5432 user=threefold dbname=crm password=x target_session_attrs=primary"
    )
    for host, reached in (("0.0.0.0", "127.0.0.1"), ("10.0.0.5", "10.0.0.5"), ("", "127.0.0.1")):
        own = conninfo_to_dict(own_conninfo(dsn, host=host, port=5433))
        assert (own["host"], own["port"], own["user"], own["dbname"]) == (reached, "5433", "threefold", "crm")
        assert not {"hostaddr", "target_session_attrs"} & own.keys()
    assert 'host all "threefold" samehost md5\n' in hba_lines(dsn)
    assert hba_lines("host=db.example user=threefold") == ""


def test_libpq_accepts_the_own_connection_of_a_dsn_with_the_systems_authorities(tmp_path: Path) -> None:
    dsn = "host=db.example user=threefold sslmode=verify-full sslrootcert=system"
    with pytest.raises(psycopg.OperationalError, match="socket"):  # the options are valid, only the server is missing
        psycopg.connect(own_conninfo(dsn, host=str(tmp_path), port=5433))
