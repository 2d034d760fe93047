"""[snapshot] max_memory. tests/system/acceptance/test_small_machine.py measures a real snapshot against it."""

from __future__ import annotations

import pytest
from pydantic import ValidationError

from threefold.kernel.errors import Refused
from threefold.kernel.machine.snapshot_memory import MIN_LIMIT_BYTES, buffers_within
from threefold.settings.sections.snapshot_sections import SnapshotSection


def test_sizes_are_read_as_people_write_them() -> None:
    written = {"200MB": 200e6, " 200 mb": 200e6, "200M": 200e6, "256Mi": 2**28, "0.5GiB": 2**29, "Auto": None}
    assert {text: SnapshotSection(max_memory=text).max_memory for text in written} == written


def test_a_limit_below_the_minimum_or_without_a_size_is_refused() -> None:
    for value, reason in {"50MB": "at least", 400: "this is 400 B", "1,5GB": "not a size", "-1": "not a size"}.items():
        with pytest.raises(ValidationError, match=reason):
            SnapshotSection(max_memory=value)


def test_more_cores_and_a_larger_database_leave_less_for_the_packs() -> None:
    small = buffers_within(200 * 10**6, threads=2, chunks=0, files=0)
    assert buffers_within(200 * 10**6, threads=8, chunks=0, files=0).pack_bytes < small.pack_bytes
    assert buffers_within(200 * 10**6, threads=2, chunks=50_000, files=0).pack_bytes < small.pack_bytes


def test_a_large_database_is_refused_only_with_a_limit_and_the_hint_works() -> None:
    buffers_within(None, threads=8, chunks=10**6, files=5000)
    with pytest.raises(Refused) as refusal:
        buffers_within(MIN_LIMIT_BYTES, threads=8, chunks=10**6, files=5000)
    proposed = SnapshotSection(max_memory=refusal.value.hint.split('"')[1]).max_memory
    buffers_within(proposed, threads=8, chunks=2 * 10**6, files=5000)
