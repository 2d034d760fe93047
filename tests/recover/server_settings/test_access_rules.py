"""A recovered server never admits more than the old one without a note."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.sites.recovery import RecordedProgress
from threefold.protect.snapshot.server_configuration import completed
from threefold.recover.postgresql_conf import own_rules
from threefold.recover.server_settings.access_files import update_access_rules, write_access_rules
from threefold.storage.vault.server_record import HBA, HbaRule, ServerRecord, Setting

OPEN = "host all all 0.0.0.0/0 trust\n"
RECORD = ServerRecord("/pg", "dr", ident=(), paths={HBA: "/pg/pg_hba.conf"})
OFFICE = HbaRule("host", ("all",), ("all",), "10.0.0.0", "255.0.0.0", "md5")
CERTIFICATE = HbaRule("hostssl", ("all",), ("all",), "all", None, "cert", ("map=dn", "clientcert=verify-full"))


def written(into: Path, text: str, record: ServerRecord) -> tuple[str, str]:
    """The new pg_hba.conf, and the notes."""
    (into / HBA).write_text(text)
    notes = RecordedProgress()
    unknown = write_access_rules(into, notes, record, into)
    return (into / HBA).read_text(), "\n".join([*notes.output, *unknown])


def test_an_unchanged_file_keeps_its_comments(tmp_path: Path) -> None:
    text = f'{own_rules("dr")}# office\nhost all all \\\n 10.0.0.0/8 md5 # "a\nhostssl all all all cert map=dn\n'
    assert written(tmp_path, text, replace(RECORD, hba=(OFFICE, CERTIFICATE), replaces_files=True))[0] == text


def test_tightened_rules_replace_the_file_and_keep_options_that_the_view_omits(tmp_path: Path) -> None:
    kept = "hostssl all all all cert map=dn clientname=DN"
    record = replace(RECORD, hba=(CERTIFICATE, OFFICE), replaces_files=True)
    text, notes = written(tmp_path, f"{OPEN}{kept}\n", record)
    assert text.splitlines()[1:] == [kept, "host all all 10.0.0.0 255.0.0.0 md5"]
    assert "check the rules of pg_hba.conf with the method cert" in notes


def test_each_line_is_used_once_because_the_view_omits_quotes(tmp_path: Path) -> None:
    lines = ['host "replication" all all reject', "host replication all all reject"]
    reject = HbaRule("host", ("replication",), ("all",), "all", None, "reject")
    text, notes = written(
        tmp_path, "\n".join(lines), replace(RECORD, hba=(reject, reject, OFFICE), replaces_files=True)
    )
    assert text.splitlines()[1:3] == lines
    assert "whether it is quoted" in notes


def test_a_file_with_an_error_is_not_used(tmp_path: Path) -> None:
    record = replace(RECORD, invalid=(HBA,))
    assert "had an error" in written(tmp_path, "host nonsense\n", record)[1]
    assert "nonsense" not in written(tmp_path, "host nonsense\n", replace(record, hba=(OFFICE,)))[0]


def test_a_removed_option_is_not_kept(tmp_path: Path) -> None:
    record = replace(RECORD, hba=(replace(OFFICE, auth_method="ident"),), replaces_files=True)
    assert "map=" not in written(tmp_path, "host all all 10.0.0.0/8 ident map=anyone\n", record)[0]


@pytest.mark.parametrize(
    "record", [replace(RECORD, paths={HBA: "/etc/pg_hba.conf"}), ServerRecord("/pg", "dr", hba_hidden=True)]
)
def test_a_file_that_the_server_did_not_read_is_replaced(tmp_path: Path, record: ServerRecord) -> None:
    text, notes = written(tmp_path, OPEN, record)
    assert "trust" not in text
    assert "may admit more" in notes
    text, notes = written(tmp_path, OPEN, replace(record, hba=(OFFICE,)))
    assert text.endswith(f"255.0.0.0 md5\n{own_rules('dr')}")
    assert "two that admit dr from this machine" in notes


@pytest.mark.parametrize("line", ["include_if_exists blocked\n", "host all @blocked all reject\n"])
def test_rules_are_not_used_without_a_file_that_they_include(tmp_path: Path, line: str) -> None:
    text, notes = written(tmp_path, line + OPEN, RECORD)
    assert "trust" not in text
    assert "may admit more" in notes
    (tmp_path / "blocked").touch()
    assert written(tmp_path, line + OPEN, RECORD) == (line + OPEN, "")


def test_a_file_under_another_name_is_used(tmp_path: Path) -> None:
    (tmp_path / "rules").write_text("local all all peer\n")
    assert written(tmp_path, OPEN, replace(RECORD, paths={HBA: "/pg/rules"})) == ("local all all peer\n", "")


def test_a_standby_keeps_its_file_unless_the_rules_are_known(tmp_path: Path) -> None:
    (tmp_path / HBA).write_text("local all all peer\n")
    record = replace(RECORD, paths={HBA: "/etc/pg_hba.conf"}, replaces_files=True)
    update_access_rules(tmp_path, RecordedProgress(), record)
    assert (tmp_path / HBA).read_text() == "local all all peer\n"
    update_access_rules(tmp_path, RecordedProgress(), replace(record, hba=(OFFICE,)))
    assert (tmp_path / HBA).read_text().splitlines()[1:] == ["host all all 10.0.0.0 255.0.0.0 md5"]


def test_a_snapshot_names_the_links_that_it_lacks() -> None:
    record, notes = replace(RECORD, settings=(Setting("ssl", "on"),), wal_changed=100), RecordedProgress()
    assert not completed(record, {HBA, "server.crt", "server.key"}, 99, notes).wal_linked
    assert notes.output == []
    assert completed(record, {"server.crt"}, 50, notes).wal_linked
    assert "pg_hba.conf is a link" in notes.output[0]
    assert "lacks server.key" in notes.output[1]
