"""`python -m bench.incident`: the figures of several runs of `threefold demo --incident`."""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
from typing import Any

from bench.machine import machine


def one_round() -> dict[str, float]:
    command = [sys.executable, "-m", "threefold", "demo", "--incident", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"the demo failed: {done.stdout[-2000:]}{done.stderr}")
    return figures_of(json.loads(done.stdout.splitlines()[-1]))


def figures_of(day: dict[str, Any]) -> dict[str, float]:
    waits = day["waits"]
    return {
        **{f"{period}: {name}": value for period, each in waits.items() for name, value in each.items()},
        **{
            f"{period}: ratio of medians": waits[period]["median_ms"] / waits["before"]["median_ms"] for period in waits
        },
        **{f"seconds: {name}": value for name, value in day["seconds"].items()},
        "drill: recovery seconds": day["drill"]["recovery_seconds"],
        "drill: seconds": day["drill"]["seconds"],
        "drill: requests": sum(each["requests"] for each in day["drill"]["cost"]["stores"]),
        "drill: MB read": sum(each["bytes_read"] for each in day["drill"]["cost"]["stores"]) / 1e6,
        "messages": sum(day["outreach"]["waves"].values()),
        "views": day["views"],
        "failed views": day["failed_views"],
        "confirmed": day["verdict"]["promised"],
        "lost": len(day["verdict"]["lost"]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.incident", description="Measure the day of a disaster.")
    parser.add_argument("--rounds", type=int, default=3, help="a round takes under three minutes")
    parser.add_argument("--json", action="store_true", help="print only one JSON object to stdout")
    options = parser.parse_args()
    at, rounds = machine(), []
    for number in range(options.rounds):
        print(f"... round {number + 1}", file=sys.stderr, flush=True)
        rounds.append(one_round())
    if options.json:
        print(json.dumps({"machine": at, "rounds": rounds}))
        return
    print(f"{at['date']}; {at['cores']} x {at['cpu']}, {at['memory_gb']} GB; load before: {at['load_before']}\n")
    print("| | median | highest | sum |\n|---|--:|--:|--:|")
    for name in rounds[0]:
        values = [each[name] for each in rounds]
        print(f"| {name} | {statistics.median(values):.1f} | {max(values):.1f} | {sum(values):.0f} |")


if __name__ == "__main__":
    main()
