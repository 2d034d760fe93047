"""A recovery works with a PostgreSQL package that has no pg_config."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from tests.support.postgres.cluster import binaries
from threefold.postgres.binaries import account
from threefold.recover.machine.lacks import lacks
from threefold.recover.machine.offer import inspect_offer
from threefold.recover.server_settings.server_files import inspect_machine
from threefold.storage.vault.server_record import Collation, DatabaseNeeds, ServerRecord


def test_without_pg_config_missing_features_are_not_reported(tmp_path: Path) -> None:
    found = binaries(15)
    (tmp_path / "postgres").symlink_to(found.bin_dir / "postgres")
    bare = replace(found, bin_dir=tmp_path)
    needs = DatabaseNeeds("crm", collations=(Collation("i", "de", ""),), extensions=("no_such_extension",))
    record = ServerRecord(databases=(needs,))
    assert "no_such_extension" in str(lacks(record, inspect_offer(found, record)))
    assert "no_such_extension" not in str(lacks(record, inspect_offer(bare, record)))
    assert not inspect_machine(found, account(), tmp_path).has_library("no_such_library")
    assert inspect_machine(bare, account(), tmp_path).has_library("no_such_library")
