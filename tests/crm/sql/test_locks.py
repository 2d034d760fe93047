"""Concurrent changes of several records lock them in one order. A deadlock would end one of them with a 503.

Each test runs two changes that would deadlock without this order. A third transaction locks a record that both need
until both wait, and then releases it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any
from uuid import UUID

import psycopg
import pytest
import pytest_asyncio

from tests.support.crm.database import Crm, crm
from threefold.kernel.errors import NotFound
from threefold_crm.api import models
from threefold_crm.api.bulk_operations import all_or_nothing
from threefold_crm.clocks import case_clocks
from threefold_crm.model.crm_errors import Conflict, Stale
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.records import batches
from threefold_crm.records import merging as merge
from threefold_crm.records import service as records
from threefold_crm.request_context import Tx
from threefold_crm.sql import locks, repository

pytestmark = pytest.mark.asyncio(loop_scope="module")

ACCOUNTS, CONTACTS, QUERIES = RECORD_TYPES["accounts"], RECORD_TYPES["contacts"], RECORD_TYPES["queries"]
Operation = Callable[[Tx], Awaitable[Any]]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def env() -> AsyncIterator[Crm]:
    async with crm(settings={"deadlock_timeout": "100ms"}) as running:
        yield running


async def _run(env: Crm, operation: Operation) -> Any:
    async with env.database.write(SYSTEM) as tx:
        return await operation(tx)


async def _until_waiting(env: Crm, count: int) -> None:
    await env.pg.until_waiting("Lock", count)


async def _run_against_each_other(env: Crm, kind: str, middle: UUID, *operations: Operation) -> list[Any]:
    """Run the operations while ``middle`` is locked until all of them wait. Return their results."""
    async with await psycopg.AsyncConnection.connect(env.pg.dsn()) as holder:
        await holder.execute(f"SELECT FROM crm.{kind} WHERE id = %s FOR UPDATE".encode(), [middle])
        tasks = [asyncio.create_task(_run(env, operations[0]))]
        await _until_waiting(env, 1)
        tasks += [asyncio.create_task(_run(env, waiting_operation)) for waiting_operation in operations[1:]]
        await _until_waiting(env, len(operations))
        await holder.rollback()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException) and not isinstance(result, (Conflict, Stale, NotFound)):
            raise result
    return results


async def _contacts(env: Crm, count: int) -> list[Any]:
    return sorted([await env.contact() for _ in range(count)], key=lambda row: row["id"])


def _bulk_changes(rows: Sequence[Any], **values: Any) -> list[Any]:
    items = [{"do": "change", "id": str(row["id"]), "version": row["version"], "changes": values} for row in rows]
    return models.BULK["contacts"](items=items).items  # type: ignore[call-arg,attr-defined,no-any-return]


async def test_two_bulk_requests_in_opposite_orders(env: Crm) -> None:
    rows = await _contacts(env, 3)
    for order in (rows, rows[::-1]):  # the first one succeeds, the other is stale
        now = {row["id"]: await env.get("contacts", row["id"]) for row in rows}
        one, other = (_bulk_changes([now[row["id"]] for row in each], phone="1") for each in (order, order[::-1]))
        results = await _run_against_each_other(
            env,
            "contacts",
            rows[1]["id"],
            lambda tx, one=one: all_or_nothing(tx, CONTACTS, one),  # type: ignore[misc]
            lambda tx, other=other: all_or_nothing(tx, CONTACTS, other),  # type: ignore[misc]
        )
        assert sum(isinstance(result, Stale) for result in results) == 1


async def test_undo_of_a_batch_and_a_new_batch(env: Crm) -> None:
    rows = await _contacts(env, 3)
    items = [(row["id"], None) for row in rows]
    batch = await _run(env, lambda tx: batches.apply(tx, CONTACTS, items, {"phone": "1"}))
    undone, _ = await _run_against_each_other(
        env,
        "contacts",
        rows[1]["id"],
        lambda tx: batches.undo(tx, batch["id"]),
        lambda tx: batches.apply(tx, CONTACTS, items, {"phone": "2"}),
    )
    assert undone["left_over"] == []
    assert [(await env.get("contacts", row["id"]))["phone"] for row in rows] == ["2"] * 3


async def test_undo_of_a_merge_and_deletion_with_related_records(env: Crm) -> None:
    one = await env.create("accounts", name="Acme")
    two = await env.create("accounts", name="Acme", city="Bonn")  # the merge copies the city
    deals = [await env.create("deals", name=f"d{n}", account_id=two["id"]) for n in range(2)]
    merged = await _run(env, lambda tx: merge.merge(tx, ACCOUNTS, one["id"], two["id"]))
    await _run_against_each_other(
        env,
        "deals",
        max(deal["id"] for deal in deals),
        lambda tx: merge.undo(tx, merged),
        lambda tx: batches.delete(tx, ACCOUNTS, [(one["id"], None)]),
    )


async def test_move_of_a_case_to_an_account_that_is_being_merged(env: Crm) -> None:
    one, two = [await env.create("accounts", name="Acme") for _ in range(2)]
    contact = await env.contact()
    cases = sorted(
        [await env.create("queries", subject="x", contact_id=contact["id"], account_id=two["id"]) for _ in range(2)],
        key=lambda row: row["id"],
    )
    items = [
        {"do": "change", "id": str(case["id"]), "version": 1, "changes": changes}
        for case, changes in zip(cases, ({"priority": 2}, {"account_id": str(one["id"])}), strict=True)
    ]
    changes_requested = models.BULK["queries"](items=items).items  # type: ignore[call-arg,attr-defined]
    await _run_against_each_other(
        env,
        "queries",
        cases[1]["id"],
        lambda tx: all_or_nothing(tx, QUERIES, changes_requested),
        lambda tx: merge.merge(tx, ACCOUNTS, one["id"], two["id"]),
    )
    for case in cases:
        assert (await env.get("queries", case["id"]))["account_id"] == one["id"]


async def test_answer_in_a_case_whose_account_is_being_merged(env: Crm) -> None:
    one, two = [await env.create("accounts", name="Acme") for _ in range(2)]
    contact = await env.contact()
    case = await env.create("queries", subject="x", contact_id=contact["id"], account_id=two["id"])
    async with env.database.write(SYSTEM) as tx:
        held = await case_clocks.lock_case(tx, QUERIES, case["id"])
        merging = asyncio.create_task(_run(env, lambda other: merge.merge(other, ACCOUNTS, one["id"], two["id"])))
        await _until_waiting(env, 1)
        interaction = {"query_id": case["id"], "account_id": held["account_id"], "contact_id": contact["id"]}
        await repository.insert(tx, RECORD_TYPES["interactions"], {**interaction, "body": "hello"})
    await merging
    assert (await env.get("queries", case["id"]))["account_id"] == one["id"]


async def test_restore_of_a_record_and_undo_of_its_batch(env: Crm) -> None:
    rows = await _contacts(env, 3)
    batch = await _run(env, lambda tx: batches.delete(tx, CONTACTS, [(row["id"], None) for row in rows]))
    undone, _ = await _run_against_each_other(
        env,
        "contacts",
        rows[1]["id"],
        lambda tx: batches.undo(tx, batch["id"]),
        lambda tx: records.restore(tx, CONTACTS, rows[0]["id"]),
    )
    assert undone is not None
    for row in rows:
        assert (await env.get("contacts", row["id"]))["deleted_at"] is None


async def test_lock_order_covers_all_record_types(env: Crm) -> None:
    assert {*locks.ORDER} == {*RECORD_TYPES, "attachments"}
    for kind in RECORD_TYPES.values():  # referenced records are locked first
        for field in kind.fields:
            if field.refers in ("accounts", "contacts", "queries", "requests") and field.refers != kind.name:
                assert locks.RANK[field.refers] < locks.RANK[kind.name], (kind.name, field.name)
