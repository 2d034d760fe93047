"""An undo loses no newer value in seeded histories, while another connection writes between its statements.

`SEED=7 make test PYTEST="tests/features/undo/test_histories.py -k single"` repeats one history.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable
from functools import partial

import pytest
import pytest_asyncio

from tests.support.invariant import InvariantViolation
from tests.support.postgres.cluster import cluster
from tests.support.sampling import sampled
from tests.support.undo import engine as harness
from tests.support.undo.history import History, create_schemas
from tests.support.undo.history_schemas import SCHEMAS
from tests.support.undo.key_changes import create_key_schemas, play_key_changes

pytestmark = pytest.mark.asyncio(loop_scope="module")

HISTORIES = 10_000
BATCH = 100
FAILED_SEEDS = [172, 545, 930, 1138, 1819, 1938, 2673]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def engine():
    async with cluster(18, settings=harness.SETTINGS) as primary, harness.open_engine(primary) as opened:
        create_schemas(opened.client)
        create_key_schemas(opened.client)
        yield opened


async def _play(engine: harness.Engine, seeds: Iterable[int]) -> Counter[str]:
    async def undo(choice, writer):
        return await engine.write(choice, interceptor=partial(writer.interleave, engine.backend))

    seen: Counter[str] = Counter()
    for seed in seeds:
        seen += await History(engine, seed).play(undo)
    return seen


@pytest.mark.parametrize("first", sampled(range(0, HISTORIES, BATCH), quick=0, slow=1))
async def test_no_newer_value_is_lost(engine, first) -> None:
    engine.client.execute("VACUUM")  # temporary tables leave dead rows in the catalog
    seen = await _play(engine, range(first, first + BATCH))
    print(dict(seen))
    assert seen["overlapped"] >= 0.5 * BATCH
    assert seen["met_a_lock"] >= 0.2 * BATCH
    for outcome in ("updated_back", "inserted_back", "removed", "kept_newer", "deleted_since", "key_taken"):
        assert seen[outcome], outcome


@pytest.mark.parametrize("first", sampled(range(0, 500, 50), quick=0, slow=1))
async def test_changed_keys_are_undone_exactly_or_reported(engine, first) -> None:
    exact = [await play_key_changes(engine, seed) for seed in range(first, first + 50)]
    assert exact.count(True) >= 2 * exact.count(False)


async def test_changed_keys_in_single_seeds(engine) -> None:
    for seed in (7, 28, 31, 53, 82, 96, 365):
        await play_key_changes(engine, seed)


async def test_single_seeds(engine) -> None:
    await _play(engine, [int(os.environ["SEED"])] if os.environ.get("SEED") else FAILED_SEEDS)


@pytest.mark.parametrize(
    ("break_merge", "schema", "finding"),
    [
        (harness.overwrite_newer_values, "composite_keys", "newer work is lost"),
        (harness.omit_lock_and_guard, "composite_keys", "newer work is lost"),
        (harness.remove_referenced_rows, "composite_keys", "newer work is lost"),
        (harness.ignore_triggers, "counters", "wrong counter"),
        (harness.skip_updates, "composite_keys", "damage is not undone"),
    ],
)
@pytest.mark.slow
async def test_broken_merge_fails_the_same_check(engine, monkeypatch, break_merge, schema, finding) -> None:
    break_merge(monkeypatch)
    with pytest.raises(InvariantViolation, match=finding):
        await _play(engine, (seed for seed in range(2000) if SCHEMAS[seed % len(SCHEMAS)].name == schema))
