"""On a machine with little memory, the log keeps its invariants, and a reader finds the same end and the same WAL."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest

from tests.support.sampling import sampled
from tests.system.simulation.leader import Client, Reader
from tests.system.simulation.plan import draw_plan
from tests.system.simulation.run import Run
from tests.system.simulation.world import STORES, run_immediately
from threefold.kernel.errors import Damaged
from threefold.storage.quorum import walked_entries
from threefold.storage.quorum.membership import MembershipChangedError
from threefold.storage.quorum.read_procedure import read_log
from threefold.storage.quorum.slot_view import Keep
from threefold.storage.quorum.writer_limits import SMALL_LIMITS

CHUNK = 10


def _connect_lean(reader: Reader, *arguments: Any) -> Any:
    return replace((yield from Client.connect(reader, *arguments)), keeps=Keep.WAL)


def _small_run(seed: int) -> Run:
    """Every second world has a slow line, on which segments are postponed."""
    run = Run(seed, lambda world: replace(draw_plan(world), narrow=bool(seed % 2)))
    run.limits = replace(
        run.limits, segments_waiting=SMALL_LIMITS.segments_waiting, segments_postponed=SMALL_LIMITS.segments_postponed
    )
    return run.execute()


def _read(run: Run, stores: tuple[str, ...], keeps: Keep) -> tuple[object, list[bytes]]:
    """Return the positions that a reader finds, or the kind of its error, and the WAL after the newest segment."""
    try:
        found = run_immediately(run.world, read_log(replace(run.scope(stores, "0" * 32), keeps=keeps)), stores)
    except (TimeoutError, Damaged, MembershipChangedError) as error:
        return type(error), []
    headers = [each.header for each in found.recent]
    return (found.end, found.spans, found.segment, headers, len(found.tail)), [each.payload for each in found.recent]


@pytest.mark.parametrize("first", sampled(range(0, 300, CHUNK), quick=1, slow=1))
def test_small_limits_and_lean_readers_lose_nothing(first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reader, "connect", _connect_lean)
    # The simulated entries and bundles are so small that the real stride would never divide a read.
    monkeypatch.setattr(walked_entries, "_LEAN_STRIDE", 1)
    monkeypatch.setattr(walked_entries, "_LEAN_STRIDE_BYTES", 600)
    entries = 0
    for seed in range(first, first + CHUNK):
        print(f"seed {seed}")
        run = _small_run(seed)
        for stores in (STORES, *combinations(STORES, 2)):
            positions, wal = _read(run, stores, Keep.ALL)
            assert _read(run, stores, Keep.WAL) == (positions, wal)
            assert _read(run, stores, Keep.HEADER)[0] == positions
            entries += len(wal)
    assert entries > CHUNK
