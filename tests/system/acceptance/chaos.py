"""Kills processes at random moments, in rounds, on one machine. The ledger shows whether a confirmed change was lost.

    python -m tests.system.acceptance.chaos --seed 7 --rounds 50

In each round, clients write while a process is killed: the primary, the DRaaS server, a storage server (which may also
lose its disk or only stall), or two at the same time. After some rounds, the primary's folder and one store's disk are
lost together. The recovery is killed as well and repeated, and its result is compared with the ledger. The next rounds
continue on the same log.

Threefold does not promise to survive the loss of two copies, so a disk is lost only while the other two stores are
complete. A seed gives the same plan, but the timing differs, so a failure may need several runs to reproduce.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
from collections.abc import Awaitable, Callable

from tests.support.sites.protect_process import NAMES, CommitClients, Process, Site, commit_clients, site
from tests.support.waiting import delay


class Chaos:
    def __init__(
        self, here: Site, clients: CommitClients, protecting: Process, seed: int, report: Callable[[str], None]
    ) -> None:
        self._here = here
        self._clients = clients
        self._protecting = protecting
        self._rng = random.Random(seed)
        self._report = report

    async def round(self, number: int, *, disaster: bool) -> None:
        await delay(self._rng.uniform(0.1, 1.0))
        acts: list[Callable[[], Awaitable[None]]] = [
            self._kill_primary,
            self._kill_protect,
            self._kill_store,
            self._wipe_store,
            self._hang_store,
            self._kill_primary_and_protect,
            self._kill_protect_and_store,
            self._kill_two_stores,
        ]
        act = self._disaster if disaster else self._rng.choice(acts)
        self._report(
            f"round {number}: {act.__name__.strip('_').replace('_', ' ')}, {len(self._clients.acked)} acknowledged"
        )
        await act()
        await self._clients.progress(20, within=120)

    # --- faults ---

    async def _kill_primary(self) -> None:
        self._here.primary.server.kill()
        await self._here.primary.server.start()

    async def _kill_protect(self) -> None:
        self._protecting.kill()
        self._protecting = self._here.begin_protecting()

    async def _kill_store(self, name: str = "") -> None:
        store = self._here.stores[name or self._rng.choice(NAMES)]
        store.kill()
        await delay(self._rng.uniform(0, 1.5))
        store.start()
        await store.ready()

    async def _wipe_store(self) -> None:
        await self._here.whole(120)
        store = self._here.stores[self._rng.choice(NAMES)]
        store.kill()
        store.wipe()
        store.start()
        await store.ready()
        if self._rng.random() < 0.5:
            await self._kill_protect()

    async def _hang_store(self) -> None:
        store = self._here.stores[self._rng.choice(NAMES)]
        store.stop()
        await delay(self._rng.uniform(0.5, 7))
        store.resume()

    async def _kill_primary_and_protect(self) -> None:
        self._protecting.kill()
        await self._kill_primary()
        self._protecting = self._here.begin_protecting()

    async def _kill_protect_and_store(self) -> None:
        self._protecting.kill()
        await self._kill_store()
        self._protecting = self._here.begin_protecting()

    async def _kill_two_stores(self) -> None:
        first, second = self._rng.sample(NAMES, 2)
        await asyncio.gather(self._kill_store(first), self._kill_store(second))

    async def _disaster(self) -> None:
        here, clients = self._here, self._clients
        leader = await here.whole(120)
        await clients.progress(20)
        lost = here.stores[self._rng.choice(NAMES)]
        if self._rng.random() < 0.5:
            self._protecting.kill()
        lost.kill()
        here.destroy_primary()
        lost.wipe()
        self._protecting.kill()
        clients.pause()
        if self._rng.random() < 0.5:  # the lost store returns with an empty disk, or not at all
            lost.start()
            await lost.ready()
        result = await here.recover(kill_after=self._rng.uniform(0.5, 4))
        await clients.check_commits()
        seconds = sum(result["seconds"].values())
        self._report(f"  {lost.name} and the primary lost; {len(clients.acked)} acknowledged, 0 lost, {seconds:.1f} s")
        if lost.process is None or lost.process.code is not None:
            lost.start()
            await lost.ready()
        self._protecting = await here.protect(within=120)
        await here.sync()
        clients.resume()
        again = await here.whole(120)
        assert again.epoch > leader.epoch
        await here.done("snapshot")


async def run(
    seed: int, rounds: int, *, major: int = 18, every: int = 4, report: Callable[[str], None] = lambda _: None
) -> int:
    """Runs the rounds. Returns the number of acknowledged changes, which were all kept."""
    async with site(major, settings={"wal_keep_size": "64MB"}) as here:
        protecting = await here.protect()
        async with commit_clients(here) as clients:
            chaos = Chaos(here, clients, protecting, seed, report)
            await clients.progress(30)
            await here.done("snapshot")
            for number in range(1, rounds + 1):
                await chaos.round(number, disaster=number % every == 0 or number == rounds)
            return len(clients.acked)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--major", type=int, default=18, help="of PostgreSQL")
    given = parser.parse_args()
    print(f"seed {given.seed}, {given.rounds} rounds, PostgreSQL {given.major}", flush=True)
    try:
        acked = asyncio.run(
            run(given.seed, given.rounds, major=given.major, report=lambda text: print(text, flush=True))
        )
    except BaseException:
        print(f"failed: make chaos SEED={given.seed} ROUNDS={given.rounds}", file=sys.stderr, flush=True)
        raise
    print(f"{acked} acknowledged changes, 0 lost")


if __name__ == "__main__":
    main()
