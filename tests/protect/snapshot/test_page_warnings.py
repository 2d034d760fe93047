"""The server's warnings about checksums in any language, and which snapshot ends a known damage."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from threefold.health.monitor.faults import of_damage
from threefold.postgres.replication.base_backup import FailedFile, RelationDataFile, failed_files
from threefold.protect.snapshot.damaged_pages import KnownDamage, ServerDamage, with_relations
from threefold.storage.vault.manifest import DamagedFile

A, B, UNNAMED = DamagedFile("base/5/1", 1, (3,)), DamagedFile("base/5/2", 1, (4,)), DamagedFile("", 1)
PRIMARY = ServerDamage("primary", "7/1", "2026-11-01T00:00:00+00:00", (A, B, UNNAMED))
CLEAN = replace(PRIMARY, since="2026-11-02T00:00:00+00:00", files=())


@pytest.mark.parametrize(
    "warning",
    [
        'checksum verification failed in file "{}", block 7: calculated 12 but expected 8192',
        "Fehler in Datei »{}«, Block 7: berechnet A1F, aber erwartet 99",
        "fichier « {} », bloc 7 : calculé 1, mais attendu FFFF",
        'ファイル"{}"のブロック7で失敗: A1Fですが9です',
    ],
)
@pytest.mark.parametrize(
    ("sent", "file"),
    [
        ("./base/5/16384_vm", RelationDataFile("base/5/16384_vm", 1663, 5, 16384)),
        ("./global/1262", RelationDataFile("global/1262", 1664, 0, 1262)),
        ("/x/d 1/PG_18_2025/9/77.2", RelationDataFile("pg_tblspc/21/PG_18_2025/9/77.2", 21, 9, 77)),
    ],
)
def test_warnings_are_read_in_any_language(warning: str, sent: str, file: RelationDataFile) -> None:
    others = ['skipping special file "./x"', 'no checksum in "./base/1/2", block 1: size 100 and page size 8192 differ']
    assert failed_files([*others, warning.format(sent)], [(20, "/d 1"), (21, "/x/d 1")]) == (FailedFile(file, 1, (7,)),)


async def test_damage_without_a_warning_is_still_marked() -> None:
    assert await with_relations((), "") == (UNNAMED,)


def test_damage_ends_only_where_a_snapshot_has_read() -> None:
    known = KnownDamage(1, (PRIMARY,))
    assert known.after(CLEAN, None) == ()
    assert known.after(CLEAN, {A.path}) == (replace(PRIMARY, files=(A, UNNAMED)),)
    assert known.after(replace(CLEAN, server="standby"), None) == (PRIMARY,)
    assert known.after(replace(CLEAN, server="standby", history="7/2"), None) == ()


def test_damage_is_a_fault() -> None:
    assert [each.is_fault for each in of_damage(KnownDamage(1, (PRIMARY,)), datetime.now(UTC))] == [True]
    assert [each.is_fault for each in of_damage(KnownDamage(), datetime.now(UTC))] == [False]
