"""Which snapshots belong to a new part of the log. Those of a standby with WAL of an earlier part do not."""

from __future__ import annotations

from contextlib import AsyncExitStack
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, Self

import pytest

from threefold.cli.snapshot import run as command
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Refused
from threefold.kernel.lsn import Lsn
from threefold.postgres.replication.connection import SystemIdentity
from threefold.postgres.server_errors import MissingFile
from threefold.protect.leader import log_comparison, part_snapshot
from threefold.protect.snapshot import needed_log
from threefold.storage.vault.manifest import Summary

NOTHING: Any = None
AT = datetime(2026, 12, 21, tzinfo=UTC)


async def test_a_base_backup_that_needs_earlier_wal_does_not_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Vault:
        def __init__(self, *_: object) -> None:
            pass

        async def catalogue(self) -> Any:
            return SimpleNamespace(
                summaries=[Summary("s", "", 7, 18, 2**24, 1, Lsn(50), Lsn(60), AT, AT, 0, 0, part=1)]
            )

    monkeypatch.setattr(part_snapshot, "Vault", Vault)
    part_task = part_snapshot.PartSnapshot((), "dsn", {}, NOTHING, SystemClock(), NOTHING)
    assert await part_task._has_snapshot(1, Lsn(50))
    assert not await part_task._has_snapshot(1, Lsn(51))
    assert not await part_task._has_snapshot(2, Lsn(50))
    await part_task.ensure(1, Lsn(50))  # as after a restart
    await part_task.wait_until_checked()
    assert not part_task.pending
    await part_task.ensure(2, Lsn(70))
    await part_task.wait_until_checked()
    assert part_task.pending
    await part_task.stop()


async def test_a_snapshot_that_needs_earlier_wal_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def extent(*_: object, **__: object) -> Any:
        return SimpleNamespace(start=Lsn(51))

    monkeypatch.setattr(needed_log, "read_extent", extent)
    with pytest.raises(Refused, match="cannot be recovered"):
        await needed_log.snapshot_log({}, NOTHING, SystemClock(), Lsn(50), Lsn(60))


@pytest.mark.parametrize(
    ("part", "standby_wal", "used"), [(0, b"other", True), (1, b"other", False), (1, b"same", True)]
)
async def test_in_a_new_part_a_standby_is_used_only_with_the_primarys_wal(
    monkeypatch: pytest.MonkeyPatch, part: int, standby_wal: bytes, used: bool
) -> None:
    class Link:
        async def __aenter__(self) -> Self:
            return self

        async def __aexit__(self, *_: object) -> None:
            pass

        async def identify(self) -> SystemIdentity:
            return SystemIdentity(7, 1, Lsn(100))

        async def show(self, name: str) -> str:
            return "on" if name == "in_hot_standby" else "16MB"

    async def connect(_: str) -> Link:
        return Link()

    async def wal(dsn: str, _clock: object, begin: Lsn, end: Lsn, timeline: int) -> bytes:
        assert (begin, end, timeline) == (0, 100, 1)
        return b"same" if dsn == "primary" else standby_wal

    monkeypatch.setattr(command, "_connect", connect)
    monkeypatch.setattr(command, "conninfo_of", lambda _found, dsn: dsn)
    monkeypatch.setattr(log_comparison, "wal_of_primary", wal)
    found: Any = SimpleNamespace(sites=lambda: [SimpleNamespace(name="cloud", dsn="standby")])
    leader: Any = SimpleNamespace(part=part, system_identifier=7, timeline=1, settled=Lsn(100))
    async with AsyncExitStack() as links:
        link = await command._connect_to_standby(found, "office", "primary", leader, links, needed=False)
    assert (link is not None) is used


async def test_removed_wal_does_not_count_as_equal(monkeypatch: pytest.MonkeyPatch) -> None:
    async def removed(*_: object) -> bytes:
        raise MissingFile("removed")

    monkeypatch.setattr(log_comparison, "wal_of_primary", removed)
    assert not await log_comparison.same_wal("a", "b", SystemClock(), end=Lsn(100), timeline=1, segment_bytes=2**24)
