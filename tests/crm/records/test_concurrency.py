"""Concurrent changes of few records: no change is lost or duplicated, and the history matches the records.

Workers create, change, delete and restore records concurrently, each based on its last read, and record the responses.
At the end, the version of a record is the number of its acknowledged changes, its fields are those of the last one, and
the hash chain is valid.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from typing import Any
from uuid import UUID

import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm, customer
from tests.support.waiting import delay
from threefold.kernel.errors import BadInput, NotFound
from threefold_crm.datalog import hash_chains, record_history
from threefold_crm.model import list_query
from threefold_crm.model.crm_errors import Stale
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import COMMON_FIELDS, RECORD_TYPES
from threefold_crm.records import service as records
from threefold_crm.sql import repository

pytestmark = pytest.mark.asyncio(loop_scope="module")
ACCOUNTS = RECORD_TYPES["accounts"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm(size=8) as made:
        yield made


class Worker:
    """Changes shared records and keeps the responses."""

    def __init__(self, env: Crm, seed: str, ids: list[UUID]) -> None:
        self.env, self.rng, self.ids = env, random.Random(seed), ids
        self.acknowledged: list[tuple[UUID, int, dict[str, Any]]] = []  # id, version, new fields
        self.stale = 0

    async def work(self, steps: int) -> None:
        for _ in range(steps):
            id_ = self.rng.choice(self.ids)
            try:
                await self.step(id_)
            except Stale:
                self.stale += 1
            except NotFound:
                pass  # another worker has deleted or restored it

    async def step(self, id_: UUID) -> None:
        row = await self.env.get("accounts", id_, deleted=True)
        await delay(self.rng.random() * 0.003)
        what = self.rng.choices(("change", "blind", "delete", "restore"), (6, 2, 1, 2))[0]
        city = f"c{self.rng.getrandbits(40)}"
        async with self.env.database.write(SYSTEM) as tx:
            if what in ("change", "blind"):
                version = row["version"] if what == "change" else None
                after = await records.update(tx, ACCOUNTS, id_, {"city": city}, version)
                if what == "change":
                    assert after["version"] == row["version"] + 1
            elif what == "delete":
                await records.delete(tx, ACCOUNTS, id_, row["version"])
                after = await repository.one(tx.connection, SYSTEM, ACCOUNTS, id_, deleted=True)
            else:
                after = await records.restore(tx, ACCOUNTS, id_)
        self.acknowledged.append((id_, after["version"], after))


@pytest.mark.parametrize("seed", range(4))
async def test_concurrent_changes_are_neither_lost_nor_duplicated(env: Crm, seed: int) -> None:
    ids = [(await env.create("accounts", name=f"s{seed}"))["id"] for _ in range(3)]
    workers = [Worker(env, f"{seed} {number}", ids) for number in range(8)]
    await asyncio.gather(*(worker.work(20) for worker in workers))
    acknowledged: dict[UUID, dict[int, dict[str, Any]]] = defaultdict(dict)
    for worker in workers:
        for id_, version, after in worker.acknowledged:
            assert version not in acknowledged[id_], "two changes returned the same version"
            acknowledged[id_][version] = after
    assert sum(worker.stale for worker in workers) > 0  # there were conflicts
    for id_ in ids:
        row = await env.get("accounts", id_, deleted=True)
        assert row["version"] == len(acknowledged[id_]) + 1
        assert sorted(acknowledged[id_]) == list(range(2, row["version"] + 1))
        assert acknowledged[id_][row["version"]] == row
        async with env.database.read() as connection:
            for version in (2, row["version"] // 2 + 1, row["version"]):
                state = await record_history.state(connection, ACCOUNTS, id_, version)
                assert state["city"] == acknowledged[id_][version]["city"]
    async with env.database.read() as connection:
        report = await hash_chains.verify(connection)
    assert report.sound, report.broken


async def test_one_of_several_changes_to_the_same_version_wins(env: Crm) -> None:
    row = await env.create("accounts", name="contested")
    outcomes = await asyncio.gather(
        *(env.update("accounts", row, city=f"c{number}") for number in range(12)), return_exceptions=True
    )
    kinds = Counter(type(outcome).__name__ for outcome in outcomes)
    assert kinds == {"dict": 1, "Stale": 11}
    winner = next(outcome for outcome in outcomes if isinstance(outcome, dict))
    assert await env.get("accounts", row["id"]) == winner


async def test_customer_finds_only_its_own_records(env: Crm) -> None:
    account = await env.create("accounts", name="Shared")
    mine, other = [await env.contact(account_id=account["id"]) for _ in range(2)]
    ids: dict[str, set[UUID]] = defaultdict(set)  # records of other customers
    own: dict[str, set[UUID]] = defaultdict(set)
    own["contacts"].add(mine["id"])
    ids["contacts"].add(other["id"])
    for contact, into in ((mine, own), (other, ids)):
        query = await env.create("queries", contact_id=contact["id"], subject="findable")
        request = await env.create("requests", contact_id=contact["id"], subject="findable", kind="repair")
        said = await env.create(
            "interactions", contact_id=contact["id"], query_id=query["id"], body="x", channel="chat"
        )
        hidden = await env.create(
            "interactions", contact_id=contact["id"], query_id=query["id"], body="x", internal=True
        )
        into["queries"].add(query["id"])
        into["requests"].add(request["id"])
        into["interactions"].add(said["id"])
        ids["interactions"].add(hidden["id"])
    ids["accounts"].add(account["id"])
    ids["deals"].add((await env.create("deals", name="findable", account_id=account["id"]))["id"])
    ids["tasks"].add((await env.create("tasks", subject="findable"))["id"])
    actor = customer(mine["id"])
    everything = {each for some in (*ids.values(), *own.values()) for each in some}
    async with env.database.read() as connection:
        for kind in RECORD_TYPES.values():
            found = set()
            for id_ in everything:
                for deleted in (False, True):
                    try:
                        row = await records.get(connection, actor, kind, id_, deleted=deleted)
                    except NotFound:
                        continue
                    found.add(row["id"])
            assert found == own[kind.name], kind.name
            for asked in (ListQuery(limit=200), ListQuery(limit=200, deleted=True)):
                try:
                    rows = (await records.page(connection, actor, kind, asked)).rows
                except NotFound:
                    assert asked.deleted or not own[kind.name]
                    continue
                assert {row["id"] for row in rows} <= own[kind.name] or kind.name in ("products", "prices")
            with pytest.raises(NotFound):
                await records.timeline(connection, actor, kind, mine["id"])
            for id_ in everything:
                with pytest.raises(NotFound):
                    await records.as_of(connection, actor, kind, id_, mine["updated_at"])
        hits = await records.search(connection, actor, "findable", 100)
        assert {hit.id for hit in hits} == own["queries"] | own["requests"]
    for kind in RECORD_TYPES.values():
        for id_ in everything:
            for attempt in (_update, _delete, _restore):
                with pytest.raises(NotFound):
                    await attempt(env, actor, kind.name, id_)
    made = await env.create("queries", actor, subject="mine", contact_id=str(mine["id"]))
    assert made["contact_id"] == mine["id"]
    with pytest.raises(NotFound):
        await env.create("queries", actor, subject="theirs", contact_id=other["id"])
    with pytest.raises(NotFound):
        await env.create("interactions", actor, query_id=next(iter(ids["queries"])), body="in yours")


async def _update(env: Crm, actor: Any, kind: str, id_: UUID) -> None:
    async with env.database.write(actor) as tx:
        await records.update(tx, RECORD_TYPES[kind], id_, {}, None)


async def _delete(env: Crm, actor: Any, kind: str, id_: UUID) -> None:
    async with env.database.write(actor) as tx:
        await records.delete(tx, RECORD_TYPES[kind], id_, None)


async def _restore(env: Crm, actor: Any, kind: str, id_: UUID) -> None:
    async with env.database.write(actor) as tx:
        await records.restore(tx, RECORD_TYPES[kind], id_)


async def test_pages_show_each_record_once_during_changes(env: Crm) -> None:
    made = {
        (await env.create("teams", name=f"t{number:02}", description=str(number % 3)))["id"] for number in range(40)
    }
    for sort in ("name", "-description", "created_at", "-id"):
        seen: list[UUID] = []
        after = None
        while True:
            async with env.database.read() as connection:
                found = await records.page(connection, SYSTEM, RECORD_TYPES["teams"], ListQuery((), sort, after, 7))
            seen += [row["id"] for row in found.rows]
            new = await env.create("teams", name=f"t{len(seen):02}a", description="1")
            assert new["id"] not in made
            after = found.next
            if after is None:
                break
        assert len(seen) == len(set(seen))
        assert made <= set(seen), sort


async def test_every_list_query_is_refused_or_valid_sql(env: Crm) -> None:
    rng = random.Random(5)
    values = [
        "true",
        "-name",
        "%",
        "\\",
        "'",
        "1",
        "-1",
        "2026-01-01",
        "2026-01-01T00:00:00Z",
        "a,b",
        "",
        str(UUID(int=7)),
    ]
    names = [field.name for field in COMMON_FIELDS]
    understood = 0
    async with env.database.read() as connection:
        for _ in range(500):
            kind = rng.choice(list(RECORD_TYPES.values()))
            fields = rng.choices([*names, *(field.name for field in kind.fields), "sort", "q"], k=1)
            ops = rng.choices(["", "", ".ne", ".lt", ".ge", ".in", ".contains", ".starts", ".empty"], k=1)
            params = [(field + op, rng.choice(values)) for field, op in zip(fields, ops, strict=True)]
            try:
                asked = list_query.parse(kind, [*params, ("limit", "3")])
            except BadInput:
                continue
            await records.page_json(connection, SYSTEM, kind, asked)
            understood += 1
    assert understood > 50
