"""Plays random lives of a protected system through the command line. It needs root."""

from __future__ import annotations

import argparse
import os
import random
import shutil
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.support.certificates import trust_one_authority
from tests.system.life.generator import generate
from tests.system.life.run import Outcome, play, shrink
from tests.system.life.software import Software, installed
from tests.system.life.steps import Step, parse, written


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, nargs="+", default=[random.SystemRandom().randrange(10**6)], help="of the first life")
    add("--count", type=int, default=1, help="of lives from each seed on")
    add("--disasters", type=int, default=2, help="in each life, at least")
    add("--changes", type=int, default=2, help="of the running system in each life, such as new keys")
    add("--steps", type=parse, action="append", help="play these, such as 'begin a; off a'; can be repeated")
    add("--jobs", type=int, default=2 * (os.cpu_count() or 1), help="lives at a time")
    add("--commit", default="", help="test the product of this commit instead of the working tree")
    add("--margin", type=float, default=25, help="the seconds beyond max_wait in which production must save")
    add("--go-on-after", nargs="+", default=[], metavar="CHECK", help="such a fault fails a life, but does not end it")
    add("--shrink", action="store_true", help="find a shorter life with the same kind of fault")
    add("--plan", action="store_true", help="only print the steps")
    return parser.parse_args()


def _passes(given: argparse.Namespace, software: Software, name: str, steps: list[Step]) -> bool:
    run = partial(play, software=software, margin_s=given.margin, passed_over=frozenset(given.go_on_after))

    def fails_like(first: Outcome, shorter: list[Step]) -> bool:
        again = run(shorter)
        shutil.rmtree(again.home, ignore_errors=True)
        return any(fault.check == first.faults[-1].check for fault in again.faults)

    try:
        outcome = run(steps)
        print(f"{name}: {outcome}", flush=True)
        if outcome.faults and given.shrink:
            print(f"{name} shrinks to: {written(shrink(outcome.steps, partial(fails_like, outcome)))}", flush=True)
    except Exception:  # noqa: BLE001 - the other lives still run
        print(f"{name}: failed\n{traceback.format_exc()}", flush=True)
        return False
    return not outcome.faults


def main() -> int:
    given = _options()
    seeds = [first + offset for first in given.seed for offset in range(given.count)]
    lives = {f"seed {seed}": generate(seed, given.disasters, given.changes) for seed in seeds}
    if given.steps:
        lives = {f"life {number}": steps for number, steps in enumerate(given.steps, 1)}
    if given.plan:
        print("\n".join(f"{name}: {written(steps)}" for name, steps in lives.items()))
        return 0
    os.environ.setdefault("TMPDIR", "/dev/shm")
    with installed(given.commit) as software, ThreadPoolExecutor(given.jobs) as pool:
        trust_one_authority(software.home)
        passed = sum(pool.map(partial(_passes, given, software), lives, lives.values()))
    print(f"{passed} of {len(lives)} lives passed")
    return 0 if passed == len(lives) else 1


if __name__ == "__main__":
    sys.exit(main())
