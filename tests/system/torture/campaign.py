"""Random operations on the storage server, which is killed and restarted many times. A model checks each response.

    python -m tests.system.torture.campaign --seed 7 --operations 10000
    python -m tests.system.torture.campaign --variant "does not sync the journal"     with a deliberate fault

Many server processes use one data folder, one after the other. Several clients send requests until a process ends: by
`kill -9` at any moment, by its own SIGKILL at a chosen system call (within a write, a change of the journal file, a
compaction or its start), or by SIGTERM. Often the power fails as well, which reverts a part of what was not synced
(power_failure.py). Then check.py verifies everything, and the next process starts. A seed always gives the same plan,
but the timing differs.

Eight clients send every kind of request, including competing creates: by default 10,000, in two to eight minutes.
Journal files of 12 kB keep compaction active. The chosen system call is the n-th `pwrite`, `fdatasync`, `fsync`,
`rename` or `unlink`. The journal must name every file, and shrink at the end.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.waiting import delay, next_poll
from tests.system.torture.check import check, check_journal_size
from tests.system.torture.client import Client, NoResponse, NotSent
from tests.system.torture.ledger import Ledger
from tests.system.torture.model import Violation
from tests.system.torture.operations import BUCKETS, RandomClient
from tests.system.torture.power_failure import KILL_MOMENTS, KillPoint, fail_power
from tests.system.torture.server import JOURNAL_FILE_BYTES, Process
from tests.system.torture.variants import VARIANTS

CLIENTS = 8
# The counts are low enough for most processes to reach them.
_MAX_CALLS = {
    ("pwrite", "journal"): 40,
    ("pwrite", "objects"): 10,
    ("fdatasync", "journal"): 25,
    ("fsync", "journal"): 8,
    ("fsync", "objects"): 10,
    ("rename", "journal"): 3,
    ("unlink", "journal"): 2,
    ("unlink", "objects"): 5,
}


@dataclass
class Figures:
    seed: int
    operations: int = 0
    seconds: float = 0.0
    processes: int = 0
    compacted: int = 0  # journal files that compaction removed
    ends: Counter[str] = field(default_factory=Counter)
    power_failures: int = 0
    sectors: int = 0  # reverted by power failures
    names: int = 0

    def __str__(self) -> str:
        ends = ", ".join(f"{ending} {count}" for ending, count in sorted(self.ends.items()))
        return (
            f"seed {self.seed}: {self.operations} operations, {self.processes} server processes, {self.seconds:.0f} s, "
            f"{self.compacted} journal files compacted\nends: {ends}\n"
            f"{self.power_failures} power failures reverted {self.sectors} sectors and {self.names} names"
        )


@dataclass(frozen=True, slots=True)
class _Plan:
    """How one server process ends. ``operations``: how many begin before, unless it is killed earlier."""

    operations: int
    kill_point: KillPoint | None
    startup_kill_point: KillPoint | None  # during the start
    kill_delay_s: float  # the delay of the signal after the last operation
    graceful: bool
    power_failure: bool
    late: bool  # the power fails after the next process has served what only the cache had, without writing

    @classmethod
    def draw(cls, rng: random.Random) -> _Plan:
        def kill_point(max_count: int | None = None) -> KillPoint:
            (call, part), default_max = rng.choice(list(_MAX_CALLS.items()))
            return KillPoint(
                call, part, rng.randint(1, max_count or default_max), rng.choice(KILL_MOMENTS), rng.random()
            )

        return cls(
            operations=0 if rng.random() < 0.15 else rng.choice([10, 60, 60, 120]) + rng.randrange(40),
            kill_point=kill_point() if rng.random() < 0.6 else None,
            startup_kill_point=kill_point(3) if rng.random() < 0.2 else None,
            kill_delay_s=rng.choice([0.0, 0.003, 0.01]),
            graceful=rng.random() < 0.1,
            power_failure=rng.random() < 0.6,
            late=rng.random() < 0.25,
        )


class Campaign:
    def __init__(self, folder: Path, seed: int, variant: str, report: Callable[[str], None]) -> None:
        self._data_dir, self._records_dir = folder / "data", folder / "records"
        self._rng = random.Random(seed)
        self._seed, self._report = seed, report
        self._server = Process(self._data_dir, self._records_dir, variant)
        self._ledger = Ledger()
        self._numbers = [0]
        self._round = 0
        self.figures = Figures(seed)

    async def run(self, operations: int, sectors: int = 0) -> Figures:
        """Runs that many operations, or up to ten times more until ``sectors`` were taken back. Raises Violation."""
        began = time.monotonic()
        try:
            await self._run_first_process()
            while self._ledger.operations < operations * (1 if self.figures.sectors >= sectors else 10):
                await self._run_process(_Plan.draw(self._rng))
            await self._run_last_process()
        finally:
            self._server.kill()
            self.figures.operations = self._ledger.operations
            self.figures.seconds = time.monotonic() - began
        return self.figures

    async def _run_first_process(self) -> None:
        await self._start()
        client = Client(self._server.port)
        await client.request("PUT", f"/{BUCKETS[0]}")
        client.close()
        self._ledger.buckets.add(BUCKETS[0])
        self._server.kill()
        await self._end(power_failure=True)

    def _rng_for(self, what: str) -> random.Random:
        """Returns random numbers for one purpose. How many it uses depends on the timing, but the plan does not."""
        return random.Random(f"{self._seed} {self._round} {what}")

    async def _run_process(self, plan: _Plan) -> None:
        self._round += 1
        await self._start(plan.startup_kill_point, plan.kill_point)
        oldest = self._oldest_journal_file()
        if await self._check() and plan.operations:
            await self._run_clients(plan)
        if plan.graceful:
            self._server.terminate()
        else:
            self._server.kill()
        self.figures.compacted += max(0, self._oldest_journal_file() - oldest)
        await self._end(power_failure=plan.power_failure and not plan.late)
        if plan.late:
            await self._start()
            await self._check()
            self._server.kill()
            await self._end(power_failure=True)

    async def _run_last_process(self) -> None:
        await self._start()
        if not await self._check():
            raise Violation("the server ended without a signal")
        await check_journal_size(self._ledger, self._data_dir, JOURNAL_FILE_BYTES)
        self._server.terminate()
        if await self._end(power_failure=False) != 0:
            raise Violation("the server did not end with exit code 0 after SIGTERM")

    # --- the steps of a process ---

    async def _start(self, *kill_points: KillPoint | None) -> None:
        """Starts the server.

        If it is killed during the start, tries again with the next of ``kill_points``, then without.
        """
        for kill_point in [*(kill_point for kill_point in kill_points if kill_point), None]:
            if await asyncio.to_thread(self._server.start, kill_point):
                return
            await self._end(power_failure=self._rng_for("start").random() < 0.5)
        raise Violation("the server did not start")

    async def _check(self) -> bool:
        """Checks everything. Returns False if the server was killed in the meantime."""
        try:
            await check(self._ledger, self._server.port, self._data_dir, self._rng_for("check"))
        except (NoResponse, NotSent):
            await self._wait_for_kill()
            return False
        return True

    async def _wait_for_kill(self) -> None:
        for _ in range(1500):
            if not self._server.runs:
                return
            await next_poll(0.02)
        raise Violation("a running server did not respond")

    async def _run_clients(self, plan: _Plan) -> None:
        until = self._ledger.operations + plan.operations
        clients = [
            RandomClient(self._ledger, self._server.port, self._rng_for(f"client {number}"), self._numbers)
            for number in range(CLIENTS)
        ]
        tasks = [asyncio.create_task(_run_client(client)) for client in clients]
        while self._server.runs and self._ledger.operations < until and not any(task.done() for task in tasks):
            await next_poll(0.002)
        await delay(plan.kill_delay_s)
        if plan.graceful:
            self._server.terminate()
        else:
            self._server.kill()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        await self._wait_for_kill()

    async def _end(self, *, power_failure: bool) -> int:
        """Waits for the end of the process. Returns its exit code."""
        code, stderr = await asyncio.to_thread(self._server.ended)
        if stderr or code not in {0, -9}:
            raise Violation(f"the server ended with exit code {code} and printed: {stderr[-3000:]}")
        self.figures.processes += 1
        ending = self._server.ending(code)
        self.figures.ends[ending] += 1
        if power_failure:
            sectors, names = fail_power(self._data_dir, self._records_dir, self._rng_for("power"))
            self.figures.power_failures += 1
            self.figures.sectors += sectors
            self.figures.names += names
        self._ledger.crash()
        self._report(
            f"process {self.figures.processes} ended {ending}"
            f"{' with a power failure' if power_failure else ''}, "
            f"{self._ledger.operations} operations so far"
        )
        return code

    def _oldest_journal_file(self) -> int:
        return min((int(path.stem, 16) for path in (self._data_dir / "journal").glob("*.journal")), default=0)


async def _run_client(client: RandomClient) -> None:
    try:
        while True:
            await client.run_operation()
    except (NoResponse, NotSent):
        return
    finally:
        client.close()


async def run(
    folder: Path,
    seed: int,
    operations: int,
    *,
    sectors: int = 0,
    variant: str = "",
    report: Callable[[str], None] = lambda _: None,
) -> Figures:
    """Runs random operations in an empty folder. Raises Violation."""
    campaign = Campaign(folder, seed, variant, report)
    try:
        return await campaign.run(operations, sectors)
    except Violation as error:
        raise Violation(f"{error}\n{campaign.figures}") from error


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--operations", type=int, default=10_000)
    parser.add_argument("--variant", choices=sorted(VARIANTS), default="", metavar="NAME", help="inject this fault")
    parser.add_argument("-v", "--verbose", action="store_true", help="print a line for each server process")
    given = parser.parse_args()
    again = f"python -m tests.system.torture.campaign --seed {given.seed} --operations {given.operations}"
    print(f"seed {given.seed}, {given.operations} operations", flush=True)
    folder = Path(tempfile.mkdtemp(prefix="threefold-torture-"))
    try:
        report = (lambda text: print(text, flush=True)) if given.verbose else (lambda _: None)
        figures = asyncio.run(run(folder, given.seed, given.operations, variant=given.variant, report=report))
    except BaseException as error:
        print(f"failed: {again}" + (f' --variant "{given.variant}"' if given.variant else ""), file=sys.stderr)
        print(f"the data folder is {folder}", file=sys.stderr)
        if not isinstance(error, Violation):
            raise
        print(error, file=sys.stderr)
        return 1
    shutil.rmtree(folder)
    print(figures)
    return 0


if __name__ == "__main__":
    sys.exit(main())
