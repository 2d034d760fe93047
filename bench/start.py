"""`python -m bench.start [THREEFOLD]`: measures the processor time and the memory with which each command starts.

The first table has `--version` and every `--help`, whose limit is 0.4 s. The second has the import of the module that
does a command's work. Measure an installed package, whose bytecode is compiled: THREEFOLD is its command.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import typer

from threefold.cli.main import _VERBS, commands_of, make_app

_RUNS = 5
_HELP_LIMIT_S = 0.4
# A child's peak memory is at least that of its parent at the fork, so a small interpreter starts each command.
_MEASURE = """
import os, sys
quiet = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
_, status, usage = os.wait4(os.posix_spawnp(sys.argv[1], sys.argv[1:], os.environ, file_actions=quiet), 0)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024)
sys.exit(status != 0)
"""


def _help_lines(command: Any, *words: str) -> Iterator[tuple[str, ...]]:
    yield (*words, "--help")
    for name, each in getattr(command, "commands", {}).items():
        yield from _help_lines(each, *words, name)


def measure(command: Sequence[str], runs: int = _RUNS) -> tuple[float, float]:
    """Returns the medians of a command's processor time in seconds, and of its peak resident memory in MiB."""
    outputs = [subprocess.check_output([sys.executable, "-S", "-c", _MEASURE, *command]).split() for _ in range(runs)]
    seconds, mebibytes = (statistics.median(map(float, column)) for column in zip(*outputs, strict=True))
    return seconds, mebibytes


def _show(commands: Mapping[str, Sequence[str]]) -> float:
    """Prints a table with the slowest command last, and returns that command's seconds."""
    rows = sorted((*measure(command), name) for name, command in commands.items())
    for seconds, mebibytes, name in rows:
        print(f"{seconds:.3f} s {mebibytes:4.0f} MiB  {name}")
    print(flush=True)
    return rows[-1][0]


def main() -> None:
    program = Path(sys.argv[1]) if sys.argv[1:] else Path(sys.executable).with_name("threefold")
    lines = [("--version",), *_help_lines(typer.main.get_command(make_app()))]
    slowest_help_s = _show({f"threefold {' '.join(line)}": [str(program), *line] for line in lines})
    modules = {options.work.partition(":")[0] for verb in _VERBS for options in commands_of(verb).values()}
    python = str(program.resolve().with_name("python"))
    interpreter = python if os.access(python, os.X_OK) else sys.executable
    _show({f"import {module}": [interpreter, "-c", f"import {module}"] for module in modules})
    print(f"user and system time, and peak memory; medians of {_RUNS} runs; the limit of a help is {_HELP_LIMIT_S} s")
    sys.exit(slowest_help_s > _HELP_LIMIT_S)


if __name__ == "__main__":
    main()
