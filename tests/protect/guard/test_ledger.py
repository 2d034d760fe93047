"""A ledger under random faults: a commit that the recovery lacks has returned inside a period that it names."""

from __future__ import annotations

import json
import random
import signal
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.invariant import check_invariant
from tests.support.sites.guarded import Guarded, guarded
from tests.support.sites.uploads import Uploads
from tests.support.waiting import delay

FAULTS = ("two stores", "all stores", "kill protect", "freeze protect", "kill agent", "freeze agent", "guard", "none")


class Ledger(dict):
    """The confirmed uploads, and when each returned."""

    def __init__(self) -> None:
        super().__init__()
        self.returned: dict[str, datetime] = {}

    def __setitem__(self, path: str, digest: str) -> None:
        super().__setitem__(path, digest)
        self.returned[path] = datetime.now(UTC)


async def _begin(system: Guarded, fault: str) -> None:
    how, _, which = fault.partition(" ")
    if which == "stores":
        for store in list(system.here.stores.values())[how == "two" :]:
            store.stop()
    elif which:
        getattr(system, which).signal(signal.SIGKILL if how == "kill" else signal.SIGSTOP)
    elif fault == "guard":
        system.guard.kill()
        system.begin_guard()


async def _repair(system: Guarded) -> None:
    for store in system.here.stores.values():
        store.resume()
    for process in (system.protect, system.agent):
        process.signal(signal.SIGCONT)
    if system.protect.code is not None:
        system.protect = system.here.begin_protecting("--wait")
    if system.agent.code is not None:
        system.start_agent()


def _last_announcement(system: Guarded) -> datetime | None:
    """When work began to go on, after the last time at which the stores had caught up."""
    lines = [line for each in system.guards for line in each.output.splitlines()]
    events = sorted((json.loads(line) for line in lines if line.startswith("{")), key=lambda each: each["timestamp"])
    ended = {each["since"] for each in events if each["event"] == "the unprotected period has ended"}
    caught_up = max((each["timestamp"] for each in events if each.get("since") in ended), default="")
    begun = [each for each in events if each["event"] == "work goes on unprotected" and each["timestamp"] > caught_up]
    return datetime.fromisoformat(begun[0]["timestamp"]) if begun else None


@pytest.mark.parametrize(
    "seed", [pytest.param(1, marks=pytest.mark.slow), *(pytest.param(n, marks=pytest.mark.soak) for n in range(2, 12))]
)
async def test_a_recovery_lacks_only_commits_of_a_period_that_it_names(seed: int) -> None:
    rng = random.Random(seed)
    async with guarded() as system:
        here, uploads = system.here, Uploads()
        ledger = uploads.confirmed = Ledger()
        async with uploads.running(here.primary, system.uploads):
            for last in (False, False, False, True):
                for fault in rng.sample(FAULTS, 2):
                    await _begin(system, fault)
                    await delay(rng.uniform(0, 4))
                await uploads.progress(rng.randint(5, 60))
                if not last:
                    await _repair(system)
                    await (system.protected_again() if rng.random() < 0.6 else delay(rng.uniform(0, 5)))
            here.destroy_primary()
            system.lose_processes()
        await _repair_stores(system)
        system.uploads.rename(here.home / "lost")
        notes, announced = (await here.recover())["notes"], _last_announcement(system)
        if announced is not None:
            assert any("may be missing" in each for each in notes), notes
            for path in [path for path, at in ledger.returned.items() if at >= announced - timedelta(milliseconds=1)]:
                del ledger[path]
        check_invariant(bool(ledger), "no upload was confirmed outside a period")
        await uploads.check(here.primary, system.uploads)


async def _repair_stores(system: Guarded) -> None:
    for store in system.here.stores.values():
        store.resume()
