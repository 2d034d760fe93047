"""Checks that random histories of an administrator are recovered exactly: `make histories`."""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
import traceback
from collections import Counter
from pathlib import Path

from tests.system.differential.run import run
from threefold.postgres.binaries import MAJORS


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6), help="the first one")
    parser.add_argument("--count", type=int, default=1, help="of histories")
    parser.add_argument("--major", type=int, choices=MAJORS, help="of PostgreSQL; default: one by the seed")
    parser.add_argument("--program", type=lambda text: Path(text).absolute(), help="the `threefold` of another build")
    parser.add_argument("--trial", type=int, action="append", default=[], help="run only this trial; can be repeated")
    parser.add_argument("--keep", action="store_true", help="keep the logs, the stores and the wrong folders")
    parser.add_argument("-v", "--verbose", action="store_true", help="print each step")
    given = parser.parse_args()
    counts: Counter[str] = Counter()
    began = time.monotonic()

    def report(text: str) -> None:
        if given.verbose or (given.keep and text.startswith("in ")):
            print(f"{time.monotonic() - began:6.1f} s  {text}", flush=True)

    for seed in range(given.seed, given.seed + given.count):
        major = given.major or MAJORS[seed % len(MAJORS)]
        try:
            counts += asyncio.run(
                run(seed, major, program=given.program, only=given.trial, keep=given.keep, report=report)
            )
            verdict = "passed"
        except Exception as error:  # noqa: BLE001 - the other histories still run
            traceback.print_exception(error, limit=0 if isinstance(error, AssertionError) else None, file=sys.stdout)
            verdict = "failed"
        counts[f"histories {verdict}"] += 1
        print(f"seed {seed} on PostgreSQL {major}: {verdict}", flush=True)
    print(", ".join(f"{what}: {number}" for what, number in sorted(counts.items())))
    return 1 if counts["histories failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
