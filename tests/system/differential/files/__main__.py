"""Checks that random histories of files are recovered as `threefold status` has promised."""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
import traceback
from collections import Counter
from pathlib import Path

from tests.system.differential.files.administrator import STATUS_LAG_S
from tests.system.differential.files.history import generate
from tests.system.differential.files.run import run


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6), help="the first one")
    parser.add_argument("--count", type=int, default=1, help="of histories")
    parser.add_argument("--program", type=lambda text: Path(text).absolute(), help="the `threefold` of another build")
    parser.add_argument("--status-lag", type=float, default=STATUS_LAG_S, help="seconds for `status` to show a gap")
    parser.add_argument("--keep", action="store_true", help="keep the logs, the stores and the recovered folders")
    parser.add_argument("-v", "--verbose", action="store_true", help="print each step")
    return parser.parse_args()


def _passes(seed: int, given: argparse.Namespace, counts: Counter[str]) -> bool:
    began = time.monotonic()

    def report(text: str) -> None:
        if given.verbose or (given.keep and text.startswith("in ")):
            print(f"{time.monotonic() - began:6.1f} s  {text}", flush=True)

    playing = run(generate(seed), given.program, keep=given.keep, report=report, status_lag_s=given.status_lag)
    try:
        outcome = asyncio.run(playing)
    except Exception as error:  # noqa: BLE001 - the other histories still run
        traceback.print_exception(error, file=sys.stdout)
        return False
    counts += outcome.counts
    if outcome.faults:
        print(outcome)
    return not outcome.faults


def main() -> int:
    given = _arguments()
    counts: Counter[str] = Counter()
    for seed in range(given.seed, given.seed + given.count):
        verdict = "passed" if _passes(seed, given, counts) else "failed"
        counts[f"histories {verdict}"] += 1
        print(f"seed {seed}: {verdict}", flush=True)
    print(", ".join(f"{what}: {number}" for what, number in sorted(counts.items())))
    return 1 if counts["histories failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
