"""Runs new seeds until stopped. Prints the rate, and how to reproduce the first seed that fails.

python -m tests.system.simulation.soak                      new seeds until stopped
python -m tests.system.simulation.soak --seed 2536 -v       one seed again, with all events
python -m tests.system.simulation.soak --world contended    a world with a focus (focused_worlds.py)
python -m tests.system.simulation.soak --world guard        the guard that limits the wait (guard_run.py)
python -m tests.system.simulation.soak --world production   which machine is production (production/run.py)
python -m tests.system.simulation.soak --variant NAME       with a deliberate fault in the protocol, to be detected
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
import signal
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from tests.system.simulation.checker import Violation
from tests.system.simulation.focused_worlds import WORLDS
from tests.system.simulation.guard_run import GuardRun
from tests.system.simulation.production.run import ProductionRun
from tests.system.simulation.run import Run
from tests.system.simulation.variants import VARIANTS
from threefold.kernel.errors import ThreefoldError

BATCH = 100


def run_seed(world: str, seed: int, *, verbose: bool = False) -> Run | GuardRun | ProductionRun:
    """Runs one seed. Each world with a focus has seeds of its own. Raises Violation."""
    if world == "guard":
        return GuardRun(seed, verbose=verbose).execute()
    if world == "production":
        return ProductionRun(seed, verbose=verbose).execute()
    name: object = seed if world == "any" else f"{world}-{seed}"
    return Run(name, WORLDS[world], verbose=verbose).execute()


def command(world: str, seed: int, variant: str = "") -> str:
    """Returns the command that reproduces a run."""
    focus = "" if world == "any" else f" --world {world}"
    fault = f' --variant "{variant}"' if variant else ""
    return f"python -m tests.system.simulation.soak{focus}{fault} --seed {seed} -v"


def apply_variant(variant: str) -> AbstractContextManager[Any]:
    """A context with the unchanged protocol, or with a deliberate fault."""
    return VARIANTS[variant].fault() if variant else nullcontext()


def check_seed(task: tuple[str, int] | tuple[str, int, str]) -> tuple[int, int, int, str]:
    """Runs a task of world, seed and optional variant. Returns the seed, acknowledgements, leaders and the error."""
    world, seed, *variant = task
    try:
        with apply_variant(*variant or [""]):
            run = run_seed(world, seed)
    except (ThreefoldError, ArithmeticError, AssertionError, LookupError, TypeError, ValueError) as error:
        return seed, 0, 0, f"{type(error).__name__}: {error}"
    return seed, run.checker.acks, run.leader_count, ""


def main() -> int:
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--seed", type=int, help="run only this seed")
    options.add_argument("-v", "--verbose", action="store_true", help="print all events (with --seed)")
    options.add_argument("--world", choices=sorted([*WORLDS, "guard", "production"]), default="any")
    options.add_argument("--variant", choices=sorted(VARIANTS), default="", metavar="NAME", help="inject this fault")
    options.add_argument("--from", dest="first", type=int, default=int(time.time()) % 1_000_000_000)
    options.add_argument("--jobs", type=int, default=multiprocessing.cpu_count())
    options.add_argument("--every", type=int, default=BATCH, help="print the progress after this many seeds")
    options.add_argument("--minutes", type=float, default=math.inf, help="stop after this time")
    chosen = options.parse_args()
    if chosen.seed is not None:
        try:
            with apply_variant(chosen.variant):
                run = run_seed(chosen.world, chosen.seed, verbose=chosen.verbose)
        except Violation:
            traceback.print_exc()
            return 1
        print(f"seed {chosen.seed}: {run.checker.acks} acknowledgements, {run.leader_count} leaders, no violation")
        return 0
    begun, seeds, acks, leader_count = time.monotonic(), 0, 0, 0
    # Ctrl-C also reaches the workers, but only this process handles it, between two seeds. An exception inside the
    # executor could leave it waiting for itself.
    stopped: list[int] = []
    signal.signal(signal.SIGINT, lambda number, _: stopped.append(number))
    workers = ProcessPoolExecutor(chosen.jobs, initializer=signal.signal, initargs=(signal.SIGINT, signal.SIG_IGN))
    try:
        while True:
            batch = range(chosen.first + seeds, chosen.first + seeds + chosen.every)
            # In order, so that the reported seed does not depend on the speed of the workers.
            for seed, acked, led, failure in workers.map(
                check_seed, [(chosen.world, s, chosen.variant) for s in batch]
            ):
                if failure:
                    print(f"seed {seed}: {failure}\nreproduce: {command(chosen.world, seed, chosen.variant)}")
                    return 1
                seeds, acks, leader_count = seeds + 1, acks + acked, leader_count + led
                if stopped or time.monotonic() - begun > 60 * chosen.minutes:
                    print(f"stopped after {seeds} seeds without a violation")
                    return 0
            rate = seeds / (time.monotonic() - begun)
            print(f"{seeds} seeds, {acks} acknowledgements, {leader_count} leaders, {rate:.1f} seeds/s", flush=True)
    finally:
        workers.shutdown(cancel_futures=True)


if __name__ == "__main__":
    sys.exit(main())
