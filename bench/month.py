"""`python -m bench.month`: runs `threefold up` for a month in an hour, and shows whether anything keeps growing.

`up` protects an existing database and a folder. An application updates five rows a second, uploads one file a second,
and deletes the oldest one. Its primary reloads its settings once a day. Each short day (short_days.py) has a snapshot,
a prune and a new epoch, the first night a drill, and each week a scrub. The retention is one day. At the end, another
drill recovers what the prunes have left.

A day lasts until its work and its jobs are done, and its prune waits for its snapshot. So a busy machine has longer
days, but keeps no more objects than a quiet one.

Exits with 1 if a figure grows, or if a job fails.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import re
import shutil
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psycopg

from bench import short_days
from bench.month_figures import Sample, Trend, take_sample, trends
from threefold.host.init.create import free_ports
from threefold.host.process_table import JOBS
from threefold.host.up.supervised_child import Child, start, wait_until_ready
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.atomic_file import replace_file
from threefold.postgres.binaries import find_binaries
from threefold.postgres.server.process import Server
from threefold.protect.guard.guard_process import stop_guard
from threefold.settings.home import Home

MIN_DAYS: Final = 15  # the stores level off after about six
_PASSWORD: Final = "only for a benchmark"
_ROWS: Final = 1000
_FILES: Final = 20
_FILE_BYTES: Final = 20_000
_COMMITS_A_SECOND: Final = 5
_TIME_OF_DAY: Final = {"snapshot": 0.0, "drill": 0.1, "prune": 0.45, "scrub": 0.6}
_SCRUB_DAYS: Final = 7
_TIMEOUT_S: Final = 300  # for the start, and for the delay of a day
_JOB_LINE: Final = re.compile(r"(snapshot|prune|scrub|drill): (done|not due); next run")
_CLOCK: Final = SystemClock()


@dataclass(frozen=True, slots=True)
class Month:
    """The outcome of a run. ``jobs``: the days on which each job succeeded. ``problems``: failed jobs and restarts."""

    trends: list[Trend]
    jobs: Mapping[str, list[int]]
    problems: list[str]
    commits: int
    output_bytes: int


class _Output:
    """What `up` prints. ``day``: the present one, from 1. ``ended``: how often each job has ended without an error."""

    def __init__(self) -> None:
        self.jobs: dict[str, list[int]] = {}
        self.ended = Counter[str]()
        self.problems: list[str] = []
        self.bytes = 0
        self.is_running = False
        self.day = 0

    def add(self, _process: str, line: str) -> None:
        self.bytes += len(line) + 1
        self.is_running |= "Threefold is running" in line
        if job := _JOB_LINE.search(line):
            self.ended[job[1]] += 1
            if job[2] == "done":
                self.jobs.setdefault(job[1], []).append(self.day)
        elif "; next attempt " in line or "the next start of" in line:
            self.problems.append(f"day {self.day}: {line}")


@dataclass(frozen=True, slots=True)
class _Calendar:
    """Sets the times at which ``up`` runs its jobs, in the ``folder`` that short_days.py reads."""

    folder: Path
    day_s: float
    up: Child
    output: _Output

    async def run_in_order(self, names: Sequence[str]) -> None:
        """Run these jobs in a day that begins now. Each waits for its time, and for the end of the one before."""
        midnight = _CLOCK.now().timestamp()
        for name in names:
            await self._run(name, midnight + _TIME_OF_DAY[name] * self.day_s)

    async def _run(self, name: str, due: float) -> None:
        output = self.output
        runs, problems = output.ended[name], len(output.problems)

        def has_ended() -> bool:
            return output.ended[name] > runs or len(output.problems) > problems

        replace_file(self.folder / JOBS[name].verb, str(due), mode=None, durable=False)
        await wait_until_ready(has_ended, self.up, f"the end of its {name}", within=math.inf)


def _jobs_of(day: int) -> list[tuple[str, ...]]:
    daily: list[tuple[str, ...]] = [("snapshot", "prune"), ("drill",)]
    return [*daily, ("scrub",)] if day % _SCRUB_DAYS == 0 else daily


async def run_month(
    base: Path, days: int, day_s: float, ports: Callable[[int], int], on_sample: Callable[[int, Sample], None]
) -> Month:
    """``base``: an empty folder that PostgreSQL's user can enter. ``ports``: the first of so many free ports."""
    async with _primary(base, ports(1)) as dsn:
        home = await _init(base, dsn, day_s, ports)
        environment = {
            "PYTHONPATH": str(base / "site"),
            short_days.DAY_VARIABLE: str(day_s),
            short_days.CALENDAR_VARIABLE: str(base / "calendar"),
        }
        output, samples = _Output(), list[Sample]()
        up = await _threefold(["up", str(home.folder), "--admin", "postgres", "--verbose"], output.add, environment)
        calendar = _Calendar(base / "calendar", day_s, up, output)
        a_day = int(day_s * _COMMITS_A_SECOND)
        try:
            await wait_until_ready(lambda: output.is_running, up, "it ran", within=_TIMEOUT_S)
            for day in range(1, days + 1):
                output.day = day
                commits = range((day - 1) * a_day, day * a_day)
                async with asyncio.timeout(day_s + _TIMEOUT_S), asyncio.TaskGroup() as tasks:
                    tasks.create_task(_work(dsn, base / "uploads", commits))
                    for names in _jobs_of(day):
                        tasks.create_task(calendar.run_in_order(names))
                samples.append(await take_sample(home, up.pid))
                on_sample(day, samples[-1])
            await _command("drill", "run", "--config", str(home.config))
        finally:
            await up.stop(within=60, number=signal.SIGINT)
            await asyncio.to_thread(stop_guard, home.settings)  # it outlives `up`
    return Month(trends(samples), output.jobs, output.problems, days * a_day, output.bytes)


@asynccontextmanager
async def _primary(base: Path, port: int) -> AsyncIterator[str]:
    """Yields the superuser's connection string, without the password."""
    server = Server(find_binaries(None), base / "primary", port)
    await server.initdb(password=_PASSWORD, sync=False)
    try:
        await server.start()
        dsn = f"host=127.0.0.1 port={port} user=postgres dbname=postgres"
        async with await psycopg.AsyncConnection.connect(dsn, password=_PASSWORD) as session:
            await session.execute("CREATE TABLE notes (id int PRIMARY KEY, text text)")
            await session.execute("INSERT INTO notes SELECT n, md5(n::text) FROM generate_series(1, %s) n", [_ROWS])
        yield dsn
    finally:
        server.kill()


async def _init(base: Path, dsn: str, day_s: float, ports: Callable[[int], int]) -> Home:
    for name in ("site", "uploads", "calendar"):
        (base / name).mkdir()
    shutil.copy(short_days.__file__, base / "site/sitecustomize.py")
    for number in range(_FILES):
        _upload(base / "uploads", number)
    (phrase := base / "passphrase").touch(mode=0o600)
    phrase.write_text("a passphrase only for a benchmark")
    options = ["--files", f"uploads={base / 'uploads'}", "--passphrase-file", str(phrase), "--port", str(ports(8))]
    await _command("init", str(base / "dr"), "--database", dsn, "--max-wait", "30s", *options)
    config = base / "dr/threefold.toml"
    others = re.sub(r"(?ms)^\[retention\]$.*?(?=^\[|\Z)", "", config.read_text())
    periods = f'pitr = "{day_s:.0f}s"\ngrace = "{day_s / 2:.0f}s"\ndaily = 0\nweekly = 0\nmonthly = 0'
    config.write_text(f"{others}\n[retention]\n{periods}\nrepack_least_mib = 0\n")
    return Home.at(base / "dr")


async def _threefold(arguments: list[str], on_line: Callable[[str, str], None], more: Mapping[str, str]) -> Child:
    environment = {"PGPASSWORD": _PASSWORD, "THREEFOLD_METRICS_LISTEN": "off", "COLUMNS": "1000", **more}
    return await start(arguments[0], ["threefold", *arguments], on_line, environment=environment)


async def _command(*arguments: str) -> None:
    child = await _threefold(list(arguments), lambda *_: None, {})
    if await child.ended():
        raise RuntimeError(f"threefold {arguments[0]} failed: {child.last_error}")


def _upload(folder: Path, number: int) -> None:
    (folder / f"file-{number}").write_bytes(os.urandom(_FILE_BYTES))
    (folder / f"file-{number - _FILES}").unlink(missing_ok=True)


async def _work(dsn: str, uploads: Path, commits: range) -> None:
    """Do the application's work of one day. The database and the folder keep their sizes: all growth is Threefold's."""
    due = _CLOCK.monotonic()
    async with await psycopg.AsyncConnection.connect(dsn, password=_PASSWORD, autocommit=True) as session:
        await session.execute("SELECT pg_reload_conf()")
        for number in commits:
            if number % _COMMITS_A_SECOND == 0:
                _upload(uploads, _FILES + number // _COMMITS_A_SECOND)
            await session.execute("UPDATE notes SET text = md5(text) WHERE id = %s", [number % _ROWS + 1])
            due += 1 / _COMMITS_A_SECOND
            await _CLOCK.sleep(max(due - _CLOCK.monotonic(), 0))


def _show_day(day: int, sample: Sample) -> None:
    totals = {unit: sum(value for (of, _), value in sample.items() if of == unit) for unit, _ in sorted(sample)}
    units = ("MB of memory", "open files", "objects", "kB stored")
    print(f"day {day:2}: " + ", ".join(f"{totals[unit]:.0f} {unit}" for unit in units), flush=True)


def show(month: Month, days: int) -> None:
    print(f"\n{'the median of each third':34}{'first':>9}{'second':>9}{'last':>9}{'a day':>8}")
    for each in month.trends:
        verdict = "  GROWS" if each.grows else "  permanent" if each.is_permanent else ""
        thirds = "".join(f"{value:9.1f}" for value in each.thirds)
        print(f"{each.unit:13}{each.name:21}{thirds}{each.a_day:+8.2f}{verdict}")
    print(f"\n{month.commits} commits; " + ", ".join(f"{len(runs)} x {name}" for name, runs in month.jobs.items()))
    print(f"`up` printed {month.output_bytes / days / 1e3:.1f} kB a day. The drill after the last day passed.")
    print(*month.problems, sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.month", description="Run `threefold up` with short days.")
    parser.add_argument("--days", type=int, default=30, help=f"at least {MIN_DAYS}")
    parser.add_argument("--minutes", type=float, default=60, help="the duration of all days")
    options = parser.parse_args()
    if options.days < MIN_DAYS:
        parser.error(f"--days must be at least {MIN_DAYS}")
    with tempfile.TemporaryDirectory(prefix="threefold-month-") as folder:
        Path(folder).chmod(0o755)  # PostgreSQL may run as another user
        day_s = options.minutes * 60 / options.days
        month = asyncio.run(run_month(Path(folder), options.days, day_s, lambda _: free_ports(1)[0], _show_day))
    show(month, options.days)
    sys.exit(bool(month.problems) or any(each.grows for each in month.trends))


if __name__ == "__main__":
    main()
