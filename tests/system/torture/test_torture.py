"""A short campaign with a fixed seed, and campaigns that must detect deliberate faults.

`make torture` runs long ones.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.torture.campaign import run
from tests.system.torture.model import Violation
from tests.system.torture.variants import VARIANTS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc/self/fd"),
]
SEED = 1


@pytest.fixture
def disk_folder() -> Iterator[Path]:
    """A folder on a disk. In memory, a sync takes no time, and a power failure takes nothing back."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        yield Path(folder)


async def test_confirmed_writes_survive_kills_and_power_failures(disk_folder: Path) -> None:
    lines: list[str] = []
    try:
        figures = await run(disk_folder, SEED, 1500, sectors=4, report=lines.append)
    except Violation:
        print(*lines, sep="\n")
        raise
    assert figures.processes > 15
    assert figures.compacted > 10
    assert {"by kill -9", "at a system call"} <= figures.ends.keys()
    assert figures.sectors > 3


@pytest.mark.parametrize("variant", sorted(VARIANTS))
async def test_fault_is_detected(disk_folder: Path, variant: str) -> None:
    """Tries several seeds, because the timing decides which of them detects a fault."""
    for seed in range(1, 16):
        try:
            await run(disk_folder / str(seed), seed, 1500, variant=variant)
        except Violation:
            return
    pytest.fail(f"not detected: {variant}")
