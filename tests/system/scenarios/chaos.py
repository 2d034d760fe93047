"""Random faults on a testbed with two sites, in rounds. The ledger of the clients shows whether anything was lost.

    python -m tests.system.scenarios.chaos --seed 7 --rounds 100

Each round has a new testbed, so it can be repeated alone: round n of seed s is round 1 of seed s + n - 1. Two to four
faults begin at random moments and overlap: a process is killed or stopped, a host loses its power, links are cut (also
in one direction), lose packets, delay them or flap, or a clock is wrong. Then all links are repaired, and every process
that has ended is started again. Only the fail-over decides which site is active.

Invariants: no acknowledged change is lost, duplicated or moved, two sites never acknowledge at the same time, and
clients can commit again. After a fail-over, the old primary may be started unchanged, which must be harmless, or it is
rebuilt from the stores and made active again.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil

from tests.support.waiting import delay
from tests.system.scenarios.netns import missing_requirement
from tests.system.scenarios.network import HOSTS, STORES
from tests.system.scenarios.testbed import TwoSiteTestbed, running_testbed

_SITES = ("primary", "recovery")
_ALL = tuple(host for host in HOSTS if host != "observer")


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that begins ``after`` some seconds and lasts ``seconds``."""

    description: str
    after: float
    seconds: float
    begin: Callable[[TwoSiteTestbed], Awaitable[None] | None]
    end: Callable[[TwoSiteTestbed], Awaitable[None] | None]
    clock_at: str = ""  # the host whose clock it shifts

    def __str__(self) -> str:
        return f"{self.after:.1f}-{self.after + self.seconds:.1f} s {self.description}"


@dataclass(frozen=True, slots=True)
class Plan:
    faults: tuple[Fault, ...]
    afterwards: str  # after a fail-over: "leave" the old primary, "return": start it, or "failback"
    rest: float  # seconds between the last fault and the repair


def plan(seed: int) -> Plan:
    """Returns the plan of a round."""
    rng = random.Random(f"sites {seed}")
    kinds = [_kill_primary, _stall_primary, _lose_power, _isolate, _cut_sites, _cut_one_way, _degrade_links, _flap]
    kinds += [_kill_process, _stall_process, _kill_store, _stall_store, _cut_store, _change_clock]
    weights = [5, 2, 4, 4, 3, 2, 2, 1, 3, 3, 2, 2, 2, 1]
    faults = [kind(rng) for kind in rng.choices(kinds, weights, k=rng.randint(2, 4))]
    afterwards = rng.choice(("leave", "return", "failback", "failback"))
    faults.sort(key=lambda fault: fault.after)
    return Plan(tuple(faults), afterwards, rest=rng.choice((0.0, rng.uniform(5, 15), rng.uniform(10, 20))))


# --- faults ---


def _random_times(rng: random.Random, longest: float = 14.0) -> dict[str, float]:
    """Short faults, which need no reaction, and long ones, which must lead to a switch."""
    return {
        "after": rng.uniform(0, 6),
        "seconds": rng.choice((rng.uniform(0.2, 3), rng.uniform(3, longest))),
    }


def _kill_primary(rng: random.Random) -> Fault:
    # It is started again only after the repair.
    return Fault(
        "the primary's PostgreSQL killed", rng.uniform(0, 6), 0, lambda testbed: testbed.primary.kill(), _nothing
    )


def _stall_primary(rng: random.Random) -> Fault:
    def stopped(number: int) -> Callable[[TwoSiteTestbed], None]:
        return lambda testbed: _signal(_tree(testbed.primary.pid), number)

    when = _random_times(rng, 20)
    return Fault("PostgreSQL of the primary stalls", **when, begin=stopped(signal.SIGSTOP), end=stopped(signal.SIGCONT))


def _lose_power(rng: random.Random) -> Fault:
    host = rng.choice(("primary", "primary", "recovery"))

    def off(testbed: TwoSiteTestbed) -> None:
        testbed.net.isolate(host)
        testbed.net.namespaces[host].kill()

    # The links return at the end of the fault, the processes only after the repair.
    return Fault(f"host {host} without power", **_random_times(rng), begin=off, end=_repair_host(host))


def _isolate(rng: random.Random) -> Fault:
    host = rng.choice(("primary", "primary", "recovery", "third"))
    return Fault(
        f"{host} isolated",
        **_random_times(rng),
        begin=lambda testbed: testbed.net.isolate(host),
        end=_repair_host(host),
    )


def _cut_sites(rng: random.Random) -> Fault:
    return _links("no link between the sites", _random_times(rng), "primary", "recovery", cut=True)


def _cut_one_way(rng: random.Random) -> Fault:
    source, target = rng.sample(_SITES, 2)
    to_all = rng.random() < 0.5
    to: Any = [host for host in _ALL if host != source] if to_all else target
    description = f"no packet from {source} arrives {'anywhere' if to_all else f'at {target}'}"
    return _links(description, _random_times(rng), source, to, one_way=True, cut=True)


def _degrade_links(rng: random.Random) -> Fault:
    how = rng.choice(({"loss": 0.05}, {"loss": 0.3}, {"delay": 0.1, "jitter": 0.1}, {"delay": 0.5}, {"rate": 200_000}))
    return _links(f"every link with {how}", _random_times(rng), _ALL, _ALL, **how)


def _flap(rng: random.Random) -> Fault:
    host, other = rng.sample(_ALL, 2)
    flap = (rng.uniform(0.3, 2), rng.uniform(0.3, 2))
    return _links(f"flapping link {host}-{other}", _random_times(rng), host, other, flap=flap)


def _links(
    description: str, when: dict[str, float], one: Any, other: Any, *, one_way: bool = False, **how: Any
) -> Fault:
    return Fault(
        description,
        **when,
        begin=lambda testbed: testbed.net.links(one, other, one_way=one_way, **how),
        end=lambda testbed: testbed.net.links(one, other, one_way=one_way),
    )


def _kill_process(rng: random.Random) -> Fault:
    part = rng.choice(("protect", "protect", "agent-recovery", "agent-recovery", "sentinel-primary", "sentinel-third"))

    def end(testbed: TwoSiteTestbed) -> None:
        if testbed.processes[part].code is not None:
            testbed.restart(part)

    return Fault(f"{part} killed", **_random_times(rng, 8), begin=lambda testbed: testbed.kill(part), end=end)


def _stall_process(rng: random.Random) -> Fault:
    part = rng.choice(("protect", "protect", "agent-recovery", "sentinel-third"))
    return Fault(
        f"{part} stalls",
        **_random_times(rng, 20),
        begin=lambda testbed: testbed.processes[part].signal(signal.SIGSTOP),
        end=lambda testbed: testbed.processes[part].signal(signal.SIGCONT),
    )


def _kill_store(rng: random.Random) -> Fault:
    store = rng.choice(STORES)

    def end(testbed: TwoSiteTestbed) -> None:
        if testbed.processes[store].code is not None:
            testbed.restart(store)

    return Fault(f"{store} killed", **_random_times(rng, 10), begin=lambda testbed: testbed.kill(store), end=end)


def _stall_store(rng: random.Random) -> Fault:
    store = rng.choice(STORES)
    return Fault(
        f"{store} stalls",
        **_random_times(rng),
        begin=lambda testbed: testbed.processes[store].signal(signal.SIGSTOP),
        end=lambda testbed: testbed.processes[store].signal(signal.SIGCONT),
    )


def _cut_store(rng: random.Random) -> Fault:
    store, host = rng.choice(STORES), rng.choice((*_SITES, "third"))
    return _links(f"no link between {store} and {host}", _random_times(rng), store, host, cut=True)


def _change_clock(rng: random.Random) -> Fault:
    host, seconds = rng.choice(_ALL), rng.choice((3600, -3600, 400, -400))
    return Fault(
        f"the clock of {host} is off by {seconds} s",
        **_random_times(rng),
        begin=lambda testbed: testbed.clocks[host].set_offset(seconds),
        end=lambda testbed: testbed.clocks[host].set_offset(0),
        clock_at=host,
    )


def _nothing(_: TwoSiteTestbed) -> None:
    return


def _repair_host(host: str) -> Callable[[TwoSiteTestbed], None]:
    return lambda testbed: testbed.net.links(host, [other for other in _ALL if other != host])


def _tree(pid: int | None) -> Iterable[psutil.Process]:
    if pid is None:
        return []
    with suppress(psutil.NoSuchProcess):
        return [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
    return []


def _signal(processes: Iterable[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


# --- a round ---


async def run_round(seed: int, report: Callable[[str], None]) -> int:
    """Runs one round. Returns the number of acknowledged changes, which were all kept. Raises AssertionError."""
    chosen = plan(seed)
    report("; ".join([*map(str, chosen.faults), f"repaired after {chosen.rest:.0f} s"]))
    async with running_testbed(clocks_at=[fault.clock_at for fault in chosen.faults if fault.clock_at]) as testbed:
        try:
            await asyncio.gather(*(_apply(testbed, fault) for fault in chosen.faults))
            await delay(chosen.rest)
            testbed.net.repair_links()
            before = testbed.active_site()
            await _start_all(testbed)
            await testbed.wait_for_acks(20)
            active = testbed.active_site()
            if active != "primary":
                report(f"  switched to {active}" + ("" if before == active else " after the repair"))
                active = await _handle_old_primary(testbed, chosen.afterwards, report)
            ledger = await testbed.check_ledger(active)
        except BaseException:
            report(testbed.observations.summary())
            raise
        return len(ledger.acked)


async def _apply(testbed: TwoSiteTestbed, fault: Fault) -> None:
    await delay(fault.after)
    for action, wait in ((fault.begin, fault.seconds), (fault.end, 0)):
        done = action(testbed)
        if done is not None:
            await done
        await delay(wait)


async def _start_all(testbed: TwoSiteTestbed) -> None:
    """Starts every process that has ended, as a supervisor would. It does not select the active site."""
    for part, process in list(testbed.processes.items()):
        process.signal(signal.SIGCONT)
        if process.code is not None and not part.startswith("snapshot"):
            testbed.restart(part)
    _signal(_tree(testbed.primary.pid), signal.SIGCONT)
    await testbed.wait_for_switch_end()
    if testbed.active_site() == "primary" and testbed.primary.pid is None:
        testbed.start_primary()


async def _handle_old_primary(testbed: TwoSiteTestbed, what: str, report: Callable[[str], None]) -> str:
    """Handles the old primary. Returns the site that is active in the end."""
    number = len(testbed.observations.switches())
    await testbed.wait_for_protection(number)
    if what == "leave":
        return "recovery"
    if testbed.primary.pid is None and what == "return":
        testbed.start_primary()
    if what == "return":
        await delay(6)
        await testbed.wait_for_acks(20, site="recovery")
        return "recovery"
    began = time.monotonic()
    testbed.start_agent("primary", "--rebuild")
    await testbed.until(lambda: testbed.observations.standby_ready("primary"), "a standby at the old primary's site")
    rebuilt = time.monotonic()
    await testbed.run_command("primary", "failback")
    await testbed.wait_for_acks(20, site="primary")
    gap = testbed.ledger().longest_gap(rebuilt)
    report(f"  rebuilt in {rebuilt - began:.1f} s, switched back with a pause of {gap:.1f} s")
    return "primary"


async def run(seed: int, rounds: int, report: Callable[[str], None]) -> int:
    acked = 0
    for number in range(rounds):
        began = time.monotonic()
        report(f"round {number + 1}, seed {seed + number}:")
        try:
            kept = await run_round(seed + number, report)
        except BaseException:
            report(f"failed: make chaos SEED={seed + number} ROUNDS=1")
            raise
        acked += kept
        report(f"  {kept} acknowledged changes, 0 lost; {time.monotonic() - began:.0f} s")
    return acked


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--keep-going", action="store_true", help="continue after a failed round")
    given = parser.parse_args()
    if missing := missing_requirement():
        sys.exit(f"error: {missing}\nhint: run it without network namespaces: make chaos WORLD=machine")
    print(f"seed {given.seed}, {given.rounds} rounds", flush=True)
    failed: list[int] = []
    acked = 0
    for number in range(given.rounds):
        try:
            acked += asyncio.run(run(given.seed + number, 1, lambda text: print(text, flush=True)))
        except Exception as error:
            if not given.keep_going:
                raise
            failed.append(given.seed + number)
            print(f"  {type(error).__name__}: {error}", flush=True)
    print(f"{acked} acknowledged changes, 0 lost" if not failed else f"failed rounds: {failed}")
    sys.exit(bool(failed))


if __name__ == "__main__":
    os.environ.setdefault("PYTHONUNBUFFERED", "1")
    main()
