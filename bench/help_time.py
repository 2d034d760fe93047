"""`python -m bench.help_time [THREEFOLD]`: the processor time of `--version` and of every `--help`.

The limit is 0.4 s. Measure an installed package, whose bytecode is compiled: THREEFOLD is its command.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

from threefold.cli.main import make_app

_RUNS = 5
_LIMIT_S = 0.4


def _help_lines(command: Any, *words: str) -> Iterator[tuple[str, ...]]:
    yield (*words, "--help")
    for name, each in getattr(command, "commands", {}).items():
        yield from _help_lines(each, *words, name)


def _processor_s(*command: str) -> float:
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(child.pid, 0)
    assert status == 0, command
    return usage.ru_utime + usage.ru_stime


def main() -> None:
    program = sys.argv[1] if sys.argv[1:] else str(Path(sys.executable).with_name("threefold"))
    lines = [("--version",), *_help_lines(typer.main.get_command(make_app()))]
    times = {line: statistics.median(_processor_s(program, *line) for _ in range(_RUNS)) for line in lines}
    for line in sorted(times, key=times.__getitem__):
        print(f"{times[line]:.3f} s  threefold {' '.join(line)}")
    print(f"user and system time, median of {_RUNS} runs; the limit is {_LIMIT_S} s")
    sys.exit(max(times.values()) > _LIMIT_S)


if __name__ == "__main__":
    main()
