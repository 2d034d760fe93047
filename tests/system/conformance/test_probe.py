"""The probe accepts correct stores, and refuses others with the reason. Each broken store violates one requirement."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from tests.support.storage.memory import MemoryStore
from tests.support.storage.store_servers import GOOD, Server
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.probe import ProbeReport, probe
from threefold.storage.stores.store import CreateResult, Gone, Page, Unknown


def _failed(report: ProbeReport) -> set[str]:
    return {finding.subject for finding in report.findings if finding.is_fault}


@pytest.fixture(params=GOOD)
def server(request: pytest.FixtureRequest) -> Server:
    found: Server = request.getfixturevalue(request.param)
    return found


async def test_a_correct_server_passes_and_no_objects_remain(server: Server) -> None:
    store = open_store(server.config)
    report = await probe(store, SystemClock())
    assert report.passed, report.refusal
    assert 0 < report.create_p50 <= report.create_p99 < 5
    assert await store.list("probe") == Page((), last=True)


async def test_a_server_that_ignores_conditions_is_refused(rclone: Server) -> None:
    report = await probe(open_store(rclone.config), SystemClock())
    assert {"create once", "race"} <= _failed(report)
    assert "a second create of the same key succeeded" in report.refusal
    assert all(finding.remedy for finding in report.findings if finding.is_fault)


async def test_the_memory_store_passes() -> None:
    store = MemoryStore()
    assert (await probe(store, SystemClock())).passed
    assert store.objects == {}


class _Overwrites(MemoryStore):
    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        self.objects[key] = body
        return CreateResult.CREATED


class _TwoWinners(MemoryStore):
    """Checks and then writes, which is conditional but not atomic."""

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        exists = key in self.objects
        await asyncio.sleep(0)
        return CreateResult.EXISTS if exists else await super().create(key, body) and CreateResult.CREATED


class _LastBytesStay(MemoryStore):
    """Reports the right winner, but keeps the loser's bytes."""

    async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
        answer = await super().create(key, body)
        self.objects[key] = body
        return answer


class _IgnoresAfter(MemoryStore):
    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        return await super().list(prefix, limit=limit)


class _ListsLate(MemoryStore):
    async def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page | Unknown:
        page = await super().list(prefix, after=after, limit=limit)
        assert isinstance(page, Page)
        return Page(page.objects[:-1], page.last)


class _IgnoresRanges(MemoryStore):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        return await super().read(key)


class _KeepsAll(MemoryStore):
    async def delete(self, keys: Sequence[str]) -> None | Unknown:
        return Unknown("locked")


class _NeverAbsent(MemoryStore):
    async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
        answer = await super().read(key, start=start, length=length)
        return Unknown("404 NoSuchBucket") if isinstance(answer, Gone) else answer


class _OldWrites(MemoryStore):
    async def write(self, key: str, body: bytes) -> None | Unknown:
        self.objects.setdefault(key, body)
        return None


@pytest.mark.parametrize(
    ("broken", "finding"),
    [
        (_Overwrites, "create once"),
        (_TwoWinners, "race"),
        (_LastBytesStay, "race"),
        (_IgnoresAfter, "list"),
        (_ListsLate, "list"),
        (_IgnoresRanges, "ranges"),
        (_KeepsAll, "delete"),
        (_NeverAbsent, "answers"),
        (_OldWrites, "overwrite"),
    ],
)
async def test_every_violated_requirement_is_found(broken: type[MemoryStore], finding: str) -> None:
    report = await probe(broken(), SystemClock())
    assert finding in _failed(report)
    assert report.refusal


async def test_a_409_reply_in_a_race_is_accepted() -> None:
    """AWS answers 409 to concurrent creates. The result is undecided, which is no reason to refuse the store."""

    class Conflicts(MemoryStore):
        async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
            answer = await super().create(key, body)
            return Unknown("answered 409") if answer is CreateResult.EXISTS and "/race/" in key else answer

    report = await probe(Conflicts(), SystemClock())
    assert report.passed, report.refusal
    assert "95 undecided" in next(one.text for one in report.findings if one.subject == "race")


async def test_a_connection_that_closes_after_a_refused_create_is_accepted() -> None:
    class Closes(MemoryStore):
        is_closed = False

        async def create(self, key: str, body: bytes) -> CreateResult | Unknown:
            answer = await super().create(key, body)
            self.is_closed = answer is CreateResult.EXISTS
            return answer

        async def read(self, key: str, *, start: int = 0, length: int | None = None) -> bytes | Gone | Unknown:
            was_closed, self.is_closed = self.is_closed, False
            return Unknown("closed") if was_closed else await super().read(key, start=start, length=length)

    report = await probe(Closes(), SystemClock())
    assert report.passed, report.refusal
